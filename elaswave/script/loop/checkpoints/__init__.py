"""The state of a loop, and when it is saved and resumed. Begin with `state`, `checkpointing` and `resume`."""
