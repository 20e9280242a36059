"""How workers enter a loop, get its state, and go on together after a failure. Begin with `boundaries`."""
