"""One step or evaluation: its batches are assigned, computed by the script, and reduced. Begin with `step`."""
