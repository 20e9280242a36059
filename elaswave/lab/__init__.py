"""Benchmarks, the simulator, and research: imports the product, and nothing of the product imports it.

`catalogue` lists what it adds to the commands and to the names that configs know: models and data of `images`, and
other systems' `policies`.
"""
