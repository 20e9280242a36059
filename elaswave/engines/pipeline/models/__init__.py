"""Built-in models, and causal language models of transformers, as lists of layers.

Begin with `build`, which makes the model that a config names: from `gpt`, or from `huggingface` by `cutting`.
`shape` has the sizes of the built-in ones without torch, for the planner.
"""
