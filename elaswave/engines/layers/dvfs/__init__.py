"""Clocks of devices: slower where others are waited for.

`build` opens the configured back end; the clocks are restored when a process dies.
"""
