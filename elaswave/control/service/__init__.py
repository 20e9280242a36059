"""A node's control thread with its sockets and processes.

`node` runs it; it carries out what `control.node` decides.
"""
