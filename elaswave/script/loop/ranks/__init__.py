"""The ranks that a framework's script sees, and what happens when one has no worker. Begin with `missing_rank`."""
