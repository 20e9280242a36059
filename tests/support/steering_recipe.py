"""Runs the recipe of docs/steering.md as it is written, on data with a bad sample: `steering_recipe.py BIN [SEED]`.

It runs once without faults and once with kills that the seed draws, and exits with 0 if all digests are the same.
"""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[2]
PHASES = ("forward", "backward", "reduce", "vote", "step", "gather", "commit")
RUNS = ((2, range(2, 20)), (4, range(22, 48)), (2, range(22, 31)))
"""The workers of each run of the recipe, and the steps in which one may be killed."""
WITH_FAULTS = """
n=0
elaswave() {
    if [ "$1" != launch ]; then command elaswave "$@"; return; fi
    n=$((n + 1))
    command elaswave "$@" --faults "kills$n.toml" --elasticity.min_workers "$4"
}
"""


def run_recipe(folder: Path, programs: Path, seed: int | None = None) -> list[dict[int, tuple[str, str | None]]]:
    """Return for each run the digest of each step, and why it was skipped. With a `seed`, workers are killed."""
    config, commands = re.findall(r"```(?:toml|sh)\n(.*?)```", (ROOT / "docs/steering.md").read_text(), re.DOTALL)[:2]
    folder.mkdir()
    shutil.copy(ROOT / "tests/support/models/spoiled.py", folder)
    (folder / "run.toml").write_text(config.replace("model = { ", 'model = { name = "spoiled:Model", '))
    for number, name in enumerate(("web", "code", "math")):
        tokens = np.random.default_rng(number).integers(255, size=64 * 100 + 1, dtype=np.uint16)
        tokens[99] = 255 if name == "web" else 0
        np.save(folder / f"{name}.npy", tokens)
    draw = random.Random(seed)
    for number, (workers, steps) in enumerate(RUNS, 1):
        kills = [(draw.randrange(workers), step, draw.choice(PHASES)) for step in draw.sample(steps[::2], 2)]
        entries = (f'[[fault]]\nranks = [{rank}]\nstep = {step}\nphase = "{phase}"\n' for rank, step, phase in kills)
        (folder / f"kills{number}.toml").write_text("".join(entries))
    done = subprocess.run(
        ["bash", "-ec", WITH_FAULTS * (seed is not None) + commands],
        cwd=folder,
        env=os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=400,
    )
    assert done.returncode == 0, done.stdout
    assert re.search(r"ok: every sample was trained once \(12 steps.*, after 1 earlier run\)", done.stdout), done.stdout
    return [_steps_of(run) for run in sorted(folder.glob("runs/*-run"))]


def _steps_of(run: Path) -> dict[int, tuple[str, str | None]]:
    lines = [line for file in run.glob("events/*.jsonl") for line in file.read_text().splitlines()]
    commits = [json.loads(line) for line in lines if '"step_committed"' in line]
    return {commit["step"]: (commit["digest"], commit.get("skipped")) for commit in commits}


def check_recipe(folder: Path, programs: Path, seed: int) -> None:
    with ThreadPoolExecutor() as threads:
        healthy, killed = threads.map(run_recipe, (folder / "healthy", folder / "killed"), 2 * [programs], (None, seed))
    first, trunk, cooldown = healthy
    assert [(min(steps), max(steps)) for steps in healthy] == [(1, 20), (21, 49), (21, 32)]
    assert "not finite" in [skipped for _, skipped in first.values()]
    assert cooldown[32] != trunk[32]
    assert killed == healthy


if __name__ == "__main__":
    drawn = int(sys.argv[2]) if sys.argv[2:] else random.randrange(10**6)
    sys.stdout.write(f"seed {drawn}\n")
    with tempfile.TemporaryDirectory() as temporary:
        check_recipe(Path(temporary), Path(sys.argv[1]).absolute(), drawn)
    sys.stdout.write("right: with kills, the recipe has the digests that it has without\n")
