"""A worker's life in a job, whatever it trains: joining, entering views, agreeing, leaving.

`step` and `recovery` read from top to bottom, for all engines; `engine` has what they ask of one.
"""
