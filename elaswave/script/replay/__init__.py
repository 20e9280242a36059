"""A new worker, or a resumed run, replays steps that others have done.

It runs the script's code, but gets from the `journal` what the job has told the script, and each number that a tensor
has given it. So it has the hooks, schedulers and iterators that the others have: the code that made them has run.

Most steps change nothing but values. Healthy workers find these by `inspection`, and a replay skips them. If that goes
wrong, as `verification` or an error shows, `fallback` starts again with another mode. `replay` is the loop's interface.
"""
