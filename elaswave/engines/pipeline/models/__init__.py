"""Built-in models, and causal language models of transformers, as lists of layers.

`shape` has their sizes without torch, for the planner.
"""
