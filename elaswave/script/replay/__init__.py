"""A new worker, or a resumed run, lives through the steps that others have done.

It runs all of the script's code, but gets from the `journal` what the job has told the script, and each number that a
tensor has given it. So it has the hooks, schedulers, iterators and counters that the others have: the code that made
them has run. `replay` is the face for the loop.
"""
