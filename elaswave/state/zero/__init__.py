"""Optimizer state that is sharded over workers, with copies on neighbours, and its transfer into another layout."""
