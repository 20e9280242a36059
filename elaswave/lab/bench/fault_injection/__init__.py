"""The parts of `elaswave bench consistency`: jobs with injected faults, compared with one worker without any.

Begin with `campaign`. It draws faults from `schedules`, and `schedule_runner` carries them out.
"""
