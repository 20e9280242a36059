"""The layers on one worker: forward, backward, and the sums of their gradients.

Begin with `executor`, which runs a worker's list of passes and exchanges activations. `stage` computes each pass, with
the `weights`, into the `gradients`. `layers` builds a model's layers, and `parameter_table` lists their parameters.
"""
