"""Scripts that don't import elaswave, as their workers see them.

`hooks` lets `integrations/unedited/` make the script of a framework elastic. Any other script keeps its own processes,
as under torchrun, and `launch/restarts/` watches it. `marks` tells the agent which of the two it is.
"""
