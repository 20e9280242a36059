"""A sealed process runs the script's code without its effects on files and the terminal.

A spare or a new worker repeats what the other workers have done before: their `rmtree("out")`, their
`open("log.csv", "w")`, their `torch.save` of weights that it doesn't have yet. It is sealed until it takes part.

Imports no torch, as a script may set variables before it does so.
"""

from elaswave.launch.seal.descriptors import move_to_ends, open_descriptors, replace_descriptor
from elaswave.launch.seal.process import begin, begin_copy, end, is_sealed, print_line, show_output, tighten

__all__ = [
    "begin",
    "begin_copy",
    "end",
    "is_sealed",
    "move_to_ends",
    "open_descriptors",
    "print_line",
    "replace_descriptor",
    "show_output",
    "tighten",
]
