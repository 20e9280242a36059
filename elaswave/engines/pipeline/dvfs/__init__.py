"""Sets the clocks of devices, lowering those of workers that wait for others.

`build` opens the configured back end; the clocks are restored when a process dies.
"""
