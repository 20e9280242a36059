"""Continual learning ends with the bits of one process in every kind of job, whenever a worker is killed."""

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from unittest import mock

import pytest
from support.lazy import needs
from support.scripts import continual_script
from support.scripts.continual_script import MEASURED_STEPS, MEASURING, TASK_STEPS
from support.training import Starter, fault, run_unedited

pytestmark = needs("transformers", "transformers")
RESULT = re.compile(r"weights \w+ springs .*")
TRAINERS = ("trainer", "fsdp", "zero2")
KINDS = ("loop", "copies", "sharded", *TRAINERS)

Alone = Callable[[str, str], str]


@pytest.fixture(scope="module")
def warm() -> Iterator[Starter]:
    modules = "transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "elaswave.engines.sharded.engine"
    optional = ["deepspeed"] if find_spec("deepspeed") else []  # accelerate imports it where it is installed
    with closing(Starter(*modules, *optional)) as starter:
        yield starter


def run(warm: Starter, folder: Path, words: list[str], workers: int, faults: str = "", **variables: str) -> set[str]:
    """What the workers print at the end of a job in which all that were to die have died."""
    script = [continual_script.__file__, *words]
    variables |= {"ELASWAVE_WORKERS": "3", "OUTPUT": str(folder / "out")}
    marks = folder / "marks"
    marks.mkdir(parents=True)
    if faults:
        variables["REPLACED"] = str(marks)
    output, num_killed = run_unedited(warm, folder, script, variables, workers=workers, faults=faults)
    assert num_killed == faults.count("[[fault]]") + len([*marks.iterdir()]), output
    assert RESULT.search(output), output
    return set(RESULT.findall(output))


@pytest.fixture(scope="module")
def alone(warm: Starter, tmp_path_factory: pytest.TempPathFactory) -> Alone:
    @cache
    def result_of(kind: str, method: str) -> str:
        if kind in ("copies", "sharded"):
            return result_of("loop", method)
        (result,) = run(warm, tmp_path_factory.mktemp("alone"), [kind, method], 1)
        return result

    return result_of


@pytest.mark.slow
@pytest.mark.draw(3, always=["copies-binary", "sharded-classp"])
@pytest.mark.parametrize(
    ("kind", "method"),
    [
        *product([*KINDS, "pipeline"], ["classp", "elastic_sgd", "binary"]),
        *product(["copies", "sharded", "fsdp"], ["adagrad", "averaging", "by_column"]),
        ("pipeline", "adagrad"),
        ("zero2", "by_column"),
    ],
)
def test_an_optimizer_keeps_its_memory_through_kills_at_the_ends_of_tasks(warm, alone: Alone, tmp_path, kind, method):
    faults = fault([1], "backward", TASK_STEPS) + fault([0], "commit", 2 * TASK_STEPS)
    assert run(warm, tmp_path, [kind, method], 3, faults) == {alone(kind, method)}


@pytest.mark.slow
@pytest.mark.draw(1, always=["sharded-frozen", "fsdp-frozen"])
@pytest.mark.parametrize(("kind", "method"), [*product(KINDS, MEASURING)])
def test_ewc_survives_kills_before_within_and_at_the_end_of_a_measurement(warm, alone: Alone, tmp_path, kind, method):
    if kind in TRAINERS:  # these measure first, and die twice by themselves
        faults = fault([1], "backward", 2) + fault([0], "commit", MEASURED_STEPS)
    else:
        faults = fault([2], "backward", TASK_STEPS) + fault([1], "backward", TASK_STEPS + 2)
        faults += fault([0], "commit", 2 * (TASK_STEPS + MEASURED_STEPS))
    assert "springs 0" not in alone(kind, method)
    assert run(warm, tmp_path, [kind, method], 3, faults) == {alone(kind, method)}
    assert len([*(tmp_path / "marks").iterdir()]) == 2 * (kind in TRAINERS)


@pytest.mark.parametrize("kind", [pytest.param("loop", marks=pytest.mark.slow), "sharded"])
def test_a_checkpoint_from_the_midst_of_a_measurement_resumes_on_other_workers(warm, alone: Alone, tmp_path, kind):
    step = 2 * TASK_STEPS + MEASURED_STEPS + 1  # the first of the second measurement
    saving = [f"--checkpoint.folder={tmp_path / 'saved'}", f"--checkpoint.every_steps={step}"]
    assert run(warm, tmp_path / "first", [kind, "frozen", *saving], 1) == {alone(kind, "frozen")}
    resuming = f"--checkpoint.resume={tmp_path / 'saved' / f'step-{step:08}'}"
    assert run(warm, tmp_path / "resumed", [kind, "frozen", resuming], 2) == {alone(kind, "frozen")}


@pytest.mark.slow  # `test_ewc_trainer.py` resumes in one process
@pytest.mark.draw(1)
@pytest.mark.parametrize(("kind", "method"), [*product(TRAINERS, ["ewc"]), ("fsdp", "classp")])
def test_a_trainers_checkpoint_has_the_memory_of_all_tasks(warm, alone: Alone, tmp_path: Path, kind, method):
    assert run(warm, tmp_path / "first", [kind, method], 3) == {alone(kind, method)}
    checkpoint = tmp_path / "first/out" / ("2/checkpoint-2" if method == "ewc" else f"checkpoint-{TASK_STEPS}")
    with mock.patch("support.training.violations", return_value=[]):  # the checker would miss the first steps
        resumed = run(warm, tmp_path / "resumed", [kind, method], 2, RESUME=str(checkpoint))
    assert resumed == {alone(kind, method)}
