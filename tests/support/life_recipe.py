"""Runs the recipe of docs/checkpoints.md for a model's life as it is written: `life_recipe.py BIN`.

It runs once without faults, and once with a kill, a stop and a requeue in each stage. It exits with 0 if both release
the same weights.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from support.huggingface import SHAPE
from support.models.corpora import write_tokenizer

ROOT = Path(__file__).parents[2]
STAGES = ("pre", "mid", "long", "sft")
FAULTS = """
fault = [
    { what = "kill", ranks = [1], step = 2, phase = "backward" },
    { what = "hold", ranks = [0], step = 6, phase = "forward", for_s = 3 },  # so the stop comes before the last step
]
"""
WITH_FAULTS = """
elaswave() {
    if [ "$1" = launch ]; then
        : > stopped.log
        "$(type -P elaswave)" "$@" --faults faults.toml >> stopped.log 2>&1 &
        job=$!
        grep -q "checkpoint of step 4" <(tail -n +1 -s 0.1 -f --pid "$job" stopped.log)
        kill -TERM "$job"
        wait "$job" || true
        cat stopped.log
    fi
    command elaswave "$@"
}
"""


def run_recipe(folder: Path, programs: Path, has_faults: bool) -> str:
    """Run all commands in a new folder, and return their output."""
    section = (ROOT / "docs/checkpoints.md").read_text().partition("## A next stage")[2]
    config, commands = re.findall(r"```(?:toml|sh)\n(.*?)```", section, re.DOTALL)[:2]
    (folder / "tiny").mkdir(parents=True)
    write_tokenizer(folder / "tiny")
    model = SHAPE | {"model_type": "llama", "vocab_size": 258, "eos_token_id": 256}
    (folder / "tiny/config.json").write_text(json.dumps(model))
    (folder / "life.toml").write_text(config)
    (folder / "faults.toml").write_text(FAULTS)
    for seed, name in enumerate(("web", "math")):
        np.save(folder / f"{name}.npy", np.random.default_rng(seed).integers(256, size=20_000, dtype=np.uint16))
    chats = ([{"role": "user", "content": str(n)}, {"role": "assistant", "content": str(2 * n)}] for n in range(64))
    (folder / "chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    done = subprocess.run(
        ["bash", "-ec", WITH_FAULTS * has_faults + commands],
        cwd=folder,
        env=os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=1200,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def check_recipe(folder: Path, programs: Path) -> None:
    places = folder / "healthy", folder / "hurt"
    with ThreadPoolExecutor() as threads:
        _, output = threads.map(run_recipe, places, 2 * [programs], (False, True))
    assert [output.count(f"resumes from {stage}/") for stage in STAGES] == [1] * len(STAGES), output
    assert len(re.findall(r"stopped after step [4-7] ", output)) >= len(STAGES), output
    events = "".join(file.read_text() for file in places[1].glob("runs/2*/events/*.jsonl"))
    assert len(re.findall(r'"what": ?"kill"', events)) == len(STAGES)
    for file in ("base/model.safetensors", "release/model.safetensors", "release/config.json"):
        assert len({(place / file).read_bytes() for place in places}) == 1, file
    assert json.loads((places[1] / "release/config.json").read_text())["rope_parameters"]["rope_type"] == "yarn"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        check_recipe(Path(temporary), Path(sys.argv[1]).absolute())
    sys.stdout.write("right: with kills, stops and requeues, the life ends with the weights that it has without\n")
