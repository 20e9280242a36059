"""One step or evaluation: its batches are assigned to workers, computed by the script, and reduced. Begin with `step`."""
