"""A sealed process runs the script's code without its effects on files and the terminal.

A spare or a new worker repeats what the other workers have done before: their `rmtree("out")`, their
`open("log.csv", "w")`, their `torch.save` of weights that it doesn't have yet. It is sealed until it takes part.

Imports no torch, as a script may set variables before it does so.
"""

from elaswave.seal.descriptors import move_to_ends
from elaswave.seal.process import begin, end, is_sealed, show_output, tell, tighten

__all__ = ["begin", "end", "is_sealed", "move_to_ends", "show_output", "tell", "tighten"]
