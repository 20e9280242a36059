"""The engine for loops that a script writes itself, in which every worker has the whole state."""
