"""Copies all tensors of a toolkit's checkpoint into a file that torch alone can load. It runs in its environment."""

import sys

import torch
from torch.utils._pytree import keystr, tree_leaves_with_path

if __name__ == "__main__":
    source, target = sys.argv[1:]
    leaves = tree_leaves_with_path(torch.load(source, weights_only=False))
    tensors = {keystr(path): leaf for path, leaf in leaves if isinstance(leaf, torch.Tensor)}
    assert tensors, f"{source} has no tensors"
    torch.save(tensors, target)
