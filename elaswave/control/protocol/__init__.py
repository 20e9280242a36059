"""The messages of the control plane: authenticated, limited in size, and checked field by field.

`messages` defines them, `codec` checks their fields, and `wire` reads and writes them.
"""
