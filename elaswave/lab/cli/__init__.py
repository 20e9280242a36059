"""The commands that the lab adds."""
