"""A model as a list of layers: `spec` has what a model tells, `layers` builds them, and `transforms` prepares them."""
