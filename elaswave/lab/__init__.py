"""Benchmarks, the simulator and research code. The lab imports the product; the product never imports the lab.

`catalogue` lists what it adds to the commands and to the names that configs know: models and data of `images`, and
other systems' `policies`.
"""
