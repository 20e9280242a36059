"""Packs whole rows into samples: each sample takes the longest rows that still fit (first fit decreasing).

All samples with the same lengths are made at once, so the time hardly grows with the number of rows.
"""

from bisect import bisect_right

import numpy as np


def pack(lengths: np.ndarray, capacity: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the rows' numbers in their packed order, and where each sample ends in that order.

    Each length is from 1 to `capacity`, and there is at least one.
    """
    distinct, counts = np.unique(lengths, return_counts=True)
    sizes = distinct.tolist()  # of which rows are left
    waiting = dict(zip(sizes, np.split(np.argsort(lengths, kind="stable"), np.cumsum(counts)[:-1]), strict=True))
    blocks = []  # each is (samples, rows in each)
    while sizes:
        taken = {}  # how many rows of each length a sample gets
        room = capacity
        fitting = len(sizes)
        while fitting := bisect_right(sizes, room, hi=fitting):
            fitting -= 1
            size = sizes[fitting]
            taken[size] = min(room // size, len(waiting[size]))
            room -= taken[size] * size
        repeats = min(len(waiting[size]) // count for size, count in taken.items())
        blocks.append(np.hstack([waiting[size][: repeats * n].reshape(repeats, n) for size, n in taken.items()]))
        for size, count in taken.items():
            waiting[size] = waiting[size][repeats * count :]
            if not len(waiting[size]):
                del sizes[bisect_right(sizes, size) - 1]
    rows_per_sample = np.concatenate([np.full(*block.shape) for block in blocks])
    return np.concatenate([block.ravel() for block in blocks]), np.cumsum(rows_per_sample)
