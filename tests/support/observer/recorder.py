"""Writes what an observer sees. It is installed as a library, so that ElasWave neither copies nor undoes its state."""

import json
import os
from collections import Counter
from pathlib import Path

_given = json.loads(Path("given.json").read_text())
plan = _given["plan"]  # by path of an object, the attributes that the stock run has found there; empty in that run
with_state = set(_given["with_state"])  # the notes that have one in the stock run
skipped = set(map(tuple, _given["skipped"]))  # cells, or their beginnings, which are not to be called
rank = -1
size = 0
visited = set()
counts = Counter()  # of notes, by hook
is_reading = False


def start():
    global rank, size
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])


def write(**record):
    """Open the file each time, as a replacement's writes go elsewhere while it replays."""
    with open(f"rank-{rank}.jsonl", "a") as file:
        file.write(json.dumps(record) + "\n")
