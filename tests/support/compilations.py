"""A worker that has imported this notes when torch begins to compile: a forward graph, or later its backward graph."""

import json
import os
import time
from pathlib import Path

from torch._dynamo import callback_handler

from elaswave.run.run_folder import current_run_folder

FILE = "compilations.jsonl"


def noted_in(folder: Path) -> list[dict]:
    return [json.loads(line) for line in (folder / FILE).read_text().splitlines()]


def _note(arguments) -> None:
    if (folder := current_run_folder()) is not None:
        with (folder / FILE).open("a") as file:
            print(json.dumps({"pid": os.getpid(), "t": time.time(), "of": arguments.callback_trigger.name}), file=file)


callback_handler.register_start_callback(_note)
