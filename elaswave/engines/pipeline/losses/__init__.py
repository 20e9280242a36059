"""How the loss of a step is computed from micro-batches; begin with `loss`."""
