"""A framework's evaluation, shared among the workers."""
