"""Follows all objects of a script, so that they can be set back, and made equal in another process.

`nodes` reads and writes one object, and `pages` compares many at once in C. The `tracker` finds what has changed, and
keeps the earlier contents for its snapshots. `transfer` encodes the changes since the baseline, with the objects that
are new.
"""
