"""Every example loses a worker while it trains, and ends as in one process: the same bits, the same last line."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.training import ROOT, MiniJob, Starter, digests, fault

from elaswave.faults.resource_leaks import find_leaks
from elaswave.faults.run_record import read_record

EXAMPLES = ROOT / "examples"
SMALL = {
    "plain.py": (["--epochs=1"], ([1], "forward", 9)),
    "images.py": (["--images=200", "--epochs=3"], ([0], "forward", 3)),
    "language.py": (["--steps=8"], ([2], "reduce", 4)),
    "sharded.py": (["--steps=6"], ([1], "forward", 3)),
    "gan.py": (["--steps=12"], ([1], "forward", 5)),
    "finetune.py": (["--tones=200", "--chords=60", "--epochs=4"], ([1], "forward", 22)),
    "tasks.py": (["--tasks=2", "--epochs=1"], ([0], "forward", 33)),
    "tasks.py ewc": (["--method=ewc", "--lr=0.01", "--tasks=2", "--epochs=1"], ([1], "reduce", 32)),
    "tasks.py adamw": (["--method=adamw+ewc", "--shard", "--tasks=2", "--epochs=1"], ([1], "backward", 35)),
    "facts.py": (["--texts=32", "--steps=4", "--strength=100"], ([2], "forward", 2), ([0], "forward", 5)),
}
"""Script -> arguments with which it takes seconds, and who is killed where, at which step."""


def test_every_example_is_run_and_listed():
    scripts = {path.name for path in EXAMPLES.glob("*.py")}
    tested_apart = {"rollouts.py", "rollout_server.py", "stages.py"}
    assert scripts == {name.split()[0] for name in SMALL} | tested_apart
    listed = (EXAMPLES / "README.md").read_text()
    assert [name for name in sorted(scripts) if f"]({name})" not in listed] == []


def lines(job: MiniJob) -> list[str]:
    """What the workers have printed, without progress."""
    text = (job.folder / "workers.log").read_text()
    return [line for line in text.splitlines() if not line.startswith("[")]


@pytest.mark.slow
@pytest.mark.parametrize("name", SMALL)
def test_an_example_that_loses_a_worker_ends_as_in_one_process(name: str, starter: Starter, tmp_path: Path):
    arguments, *kills = SMALL[name]
    script = [str(EXAMPLES / name.split()[0]), *arguments]
    if name == "images.py":
        script.append(f"--save={tmp_path / 'best.pt'}")
    if name == "facts.py":
        from support.frameworks.tiny_gpt2 import save_tiny_gpt2

        script.append(f"--model={save_tiny_gpt2(tmp_path / 'model')}")
    faults = "".join(fault(*kill) for kill in kills)
    with MiniJob(starter, tmp_path / "one", workers=1, script=script) as job:
        reference, last = digests(job.wait()), lines(job)[-1]
    with MiniJob(starter, tmp_path / "three", workers=3, script=script, faults=faults) as job:
        history = job.wait()
        assert len(history.faults) == len(kills)
        assert digests(history) == reference
        assert last in lines(job), job.log()
        assert list(find_leaks(read_record(job.folder))) == []


@pytest.mark.slow
def test_the_example_with_a_server_learns_from_aged_answers_and_loses_a_worker(starter: Starter, tmp_path: Path):
    """Its answers are random: the job would end if the two computations of a batch did not get the same ones."""
    words = [sys.executable, str(EXAMPLES / "rollout_server.py"), "--port=0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as server:
        try:
            script = [str(EXAMPLES / "rollouts.py"), f"--server={server.stdout.readline().split()[-1]}", "--steps=30"]
            with MiniJob(starter, tmp_path, workers=2, script=script, faults=fault([0], "reduce", 15)) as job:
                assert len(job.wait().faults) == 1
                reward, age = re.findall(r"step 30: reward (\S+), age of the answers (\S+)", job.log())[0]
        finally:
            server.kill()
    assert float(reward) > 0.3  # chance gives 0.1
    assert 0 <= float(age) <= 4
