"""The command line of `make toolkits`."""

import argparse
from collections.abc import Collection
from pathlib import Path


def read_arguments(target: str, description: str, known: Collection[str]) -> tuple[Path, set[str]]:
    """The folder of the environments, and the names that ONLY has picked."""
    parser = argparse.ArgumentParser(prog=target, description=description)
    parser.add_argument("--folder", type=Path, required=True, help="of the environments, which are used again")
    parser.add_argument("only", nargs="*", help=f"by default all: {' '.join(known)}")
    arguments = parser.parse_args()
    only = set(" ".join(arguments.only).replace(",", " ").split()) - {"*"}
    if unknown := only.difference(known):
        parser.error(f"ONLY has {', '.join(sorted(unknown))}; choose from: {' '.join(known)}")
    return arguments.folder.absolute(), only
