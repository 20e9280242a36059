"""A worker's life in a job, whatever it trains: joining, entering views, agreeing, leaving.

An engine says what is trained, through the interface in `engine`.
"""
