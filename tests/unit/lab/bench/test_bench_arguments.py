"""Benches refuse what they cannot measure, before anything is started."""

import shlex

import pytest

from elaswave.errors import ConfigError
from elaswave.lab.cli.bench import run


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("nothing", "use one of .*communicator"),
        ("communicator --ranks 4 5", "--ranks = 5: use some of 4, 8, 16, 32"),
        ("continual --parts nothing", "--parts"),
        ("continual --parts language --page no/where.x", "--page"),
        ("migration --workers 2", "--workers"),
        ("migration --workers 7", "--workers"),
        ("migration --layers 2", "--layers"),
        ("migration --layers 5", "--layers"),
        ("migration --widths 128 100", "--widths"),
        ("migration --widths 128 128", "--widths"),
        ("migration --layer-ms -1", "--layer-ms"),
        ("mttr --contenders elaswave --workers 1", "--workers"),
        ("mttr --contenders elaswave --checkpoint-steps 0", "--checkpoint-steps"),
        ("mttr --contenders elaswave --config nowhere.toml", "nowhere.toml"),
        ("mttr --contenders elaswave --folder /", "--folder"),
        ("mttr --contenders elaswave --growth 5", "--growth"),
        ("mttr --contenders 'deepspeed pipeline restart' --workers 3", "--workers = 3: .*whole pipelines of 2 stages"),
        ("mttr --contenders 'deepspeed pipeline restart' --workers 6", "--workers = 6: .*8 micro-batches evenly"),
        ("overhead --workers 4 --stages 3", "--stages = 3: must divide the 4 workers"),
        ("overhead --workers 3", "--workers = 3: must divide the 8 micro-batches"),
        ("overhead --config nowhere.toml", "nowhere.toml"),
    ],
)
def test_what_cannot_be_measured_is_refused(words: str, told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        run(shlex.split(words))


@pytest.mark.parametrize(
    "words",
    [
        "consistency --runs -1",
        "continual --parts language --seeds 2",
        "continual --parts language --model-seeds 0",
        "continual --parts language --draws -1",
        "migration --repetitions 0",
        "migration --copies -1",
        "overhead --workers 1",
        "overhead --repetitions 0",
        "overhead --steps 0",
        "planner --repetitions 0",
        "snapshot --workers 2",
        "throughput --draws 0",
    ],
)
def test_numbers_that_are_too_small_are_refused(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(words.split())
    *_, option, _ = words.split()
    assert f"{option}: give at least" in capsys.readouterr().err
