"""The workers' side of `elaswave doctor SCRIPT`, which runs a script under torchrun and under ElasWave, and compares.

`probe` measures the optimizers' steps, and `observers` record what a framework plans, logs and evaluates. `course`
injects the kill and ends the run, by `training_lines` and `written_files`. For a toolkit's command, `site_hook` and
`toolkit_start` find out which script it runs. The `trial_*` files of `cli/` start the runs, and judge them.
"""
