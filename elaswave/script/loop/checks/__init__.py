"""Checks that the workers agree, and that a script trains what its author means it to."""
