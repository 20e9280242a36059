"""The passes on one worker: forward, backward, and the sums of their gradients.

Begin with `executor`, which runs a worker's list of passes and exchanges activations. `stage` computes each pass: it
has `layer_calls` call the `held_layers`, after any `trials` that are due.
"""
