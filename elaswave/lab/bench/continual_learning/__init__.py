"""The experiments of `elaswave bench continual`, each a function of seeds and a size. Begin with `perceptrons`."""
