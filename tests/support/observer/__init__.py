"""The observers: unedited scripts that record all that they can see, under torchrun and under ElasWave.

`of_*.py` are the scripts, and `watch.py` and `calls.py` their common parts. `job.py` runs one, `compare.py` groups the
differences of two runs, and `known.toml` lists the groups that may occur.
"""
