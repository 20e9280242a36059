"""Scripts of transformers, Accelerate and Lightning that lose a worker end with the bits of one process."""

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.torchrun_job import TrainJob
from support.training import ROOT, MiniJob, Starter, fault, says_little

from elaswave.launch.agent.started_script import StartedScript

SCRIPTS = {
    "transformers": ("transformers_script.py", 7),
    "accelerate": ("accelerate_script.py", 8),
    "lightning": ("lightning_script.py trainer", 12),
    "fabric": ("lightning_script.py fabric", 8),
}
"""What is run, and the step in which a worker is killed."""


@pytest.fixture(scope="module")
def warm() -> Iterator[Starter]:
    """A process that has imported the frameworks, as that takes them longer than the scripts do."""
    frameworks = "transformers.models.gpt2.modeling_gpt2", "transformers.trainer", "lightning.pytorch"
    optional = ["deepspeed"] if find_spec("deepspeed") else []  # accelerate imports it where it is installed
    process = Starter(*frameworks, *optional)
    yield process
    process.close()


def words(name: str, folder: Path) -> list[str]:
    """A script and its arguments."""
    script, *arguments = SCRIPTS[name][0].split()
    return [str(ROOT / "tests/support/scripts" / script), *arguments, str(folder)]


def unedited(given: list[str], folder: Path) -> list[str]:
    """The same with a script that doesn't import elaswave, where it does so only for the class of the framework."""
    path = Path(given[0])
    text = re.sub(r"from elaswave\.integrations\.(transformers|accelerate) ", r"from \1 ", path.read_text())
    (folder / path.name).write_text(text)
    return [str(folder / path.name), *given[1:]]


def run(warm: Starter, name: str, folder: Path, **variables: str) -> str:
    """What a script prints in one process."""
    log = folder.with_suffix(".log")
    assert warm.start(words(name, folder), variables, log).wait(250) == 0, log.read_text()
    return log.read_text()


@pytest.fixture(scope="module")
def alone(warm: Starter, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], tuple[str, Path]]:
    """What a script prints and leaves in one process, with the steps of two workers."""

    @cache
    def found(name: str) -> tuple[str, Path]:
        folder = tmp_path_factory.mktemp(name) / "alone"
        return run(warm, name, folder, ELASWAVE_WORKERS="2"), folder

    return found


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.smoke
def test_a_script_that_loses_a_worker_has_the_bits_of_one_process(name, warm, alone, tmp_path: Path):
    (expected, folder), step = alone(name), SCRIPTS[name][1]
    script = unedited(words(name, tmp_path / "killed"), tmp_path)
    variables = {"ELASWAVE_WORKERS": "2", "COMPLETE_AT": str(step + 1)}
    faults = fault([0], "forward", step) + (fault([1], "snapshot", 15) if name == "accelerate" else "")
    with closing(StartedScript(script)) as started:  # as an agent does, so that an unedited script becomes elastic
        variables |= started.variables()
        with MiniJob(warm, tmp_path / "run", workers=2, script=script, variables=variables, faults=faults) as job:
            assert len(job.wait().faults) == faults.count("kill")
    shown = (tmp_path / "run" / "workers.log").read_text()
    assert "Traceback" not in shown, shown
    assert says_little(expected), expected
    assert ("starts as an elastic job" in shown) is (name in ("transformers", "accelerate"))
    assert bits(shown) == 2 * bits(expected), shown  # the newcomer's, too
    assert metrics(shown) == metrics(expected), shown
    assert shown.count("best of") == expected.count("best of")  # one worker prints
    assert shown.count("data prepared") == expected.count("data prepared")  # one prepares, and no newcomer
    assert names(tmp_path / "killed") == names(folder)
    assert passes(shown) < passes(expected) or name != "accelerate"  # its evaluations are shared out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "first"),
    [("accelerate", "step"), ("transformers", "evaluation"), ("fabric", "step"), ("lightning", "evaluation")],
)
def test_what_a_lost_main_process_has_not_written_its_successor_writes(name, first, warm: Starter, tmp_path: Path):
    """Two of three workers are lost. The loops of Accelerate and Fabric count by `enumerate`, and end by `break`."""
    script, variables = [str(ROOT / "tests/support/scripts/main_lost_script.py"), name], {"ELASWAVE_WORKERS": "3"}
    log = tmp_path / "alone.log"
    assert warm.start([*script, str(tmp_path / "alone")], variables, log).wait(250) == 0, log.read_text()
    script += [str(tmp_path / "killed"), first, "end"]
    with MiniJob(warm, tmp_path / "run", workers=3, script=script, variables=variables, replace=False) as job:
        while job.running:
            assert job.ended(60), job.log()
        assert sorted(job.statuses) == [-9, -9, 0], job.log()
    assert (tmp_path / "alone" / "end").is_file()
    assert contents(tmp_path / "killed") == contents(tmp_path / "alone")


@pytest.mark.slow
def test_a_script_that_torchrun_has_started_loses_a_worker(alone, job: TrainJob, tmp_path: Path):
    """The frameworks must not see how they were launched; and a spare chooses the GPU of the worker it replaces."""
    (tmp_path / "faults.toml").write_text(fault([1], "forward", 8))
    more = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "1", "COMPLETE_AT": "9"}
    more["PYTHONPATH"] = f"{ROOT / 'tests/support/gpus'}:{ROOT}:{ROOT / 'tests'}"
    command = unedited(words("accelerate", tmp_path / "killed"), tmp_path)
    script = Path(command[0])
    script.write_text(f"import elaswave.auto\n{script.read_text()}")
    agent = job.torchrun(2, command=command, environment=more)
    assert job.ended(agent, timeout_s=200) == 0, job.story()
    shown = job.output(agent)
    assert len(job.history().faults) == 1, job.story()
    assert "accelerate_script.py starts as an elastic job" in shown
    assert bits(shown) == 2 * bits(alone("accelerate")[0]), job.story()
    assert sorted(re.findall(r"computes on GPU (\S+)", shown)) == ["0", "1"]  # the second is the spare


MOVES = """
import os, sys, torch, transformers
if "RESUME" in os.environ:
    from elaswave.integrations.transformers import Trainer
else:
    from transformers import Trainer
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
rows = [dict(input_ids=torch.arange(4), labels=torch.arange(4))] * 32
arguments = transformers.TrainingArguments(sys.argv[1], max_steps=int(sys.argv[2]), save_steps=1, use_cpu=True)
Trainer(model, arguments, train_dataset=rows).train("RESUME" in os.environ)
"""


def test_a_checkpoint_of_the_stock_trainer_resumes_and_is_saved_again(warm: Starter, tmp_path: Path):
    (tmp_path / "moves.py").write_text(MOVES)
    for steps, variables in (("1", {}), ("2", {"RESUME": "1"})):
        process = warm.start([str(tmp_path / "moves.py"), str(tmp_path), steps], variables, tmp_path / "log")
        assert process.wait(250) == 0, (tmp_path / "log").read_text()
    states = [(tmp_path / f"checkpoint-{step}/trainer_state.json").read_text() for step in (1, 2)]
    assert ["exponents" in state for state in states] == [False, True]


def bits(shown: str) -> list[str]:
    return re.findall(r"bits (\w+)", shown)


def metrics(shown: str) -> set[str]:
    """Lines about evaluations."""
    return set(re.findall(r"^.*(?:evaluated|right|best) .*$", shown, re.MULTILINE))


def passes(shown: str) -> int:
    """Forward passes of one worker in evaluations."""
    return max(map(int, re.findall(r"(\d+) forward passes", shown)), default=0)


def names(folder: Path) -> set[str]:
    """Files that a script has left, but for the name that a job gives to its logs."""
    found = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
    return {re.sub(r"lightning_logs/[^/]+", "lightning_logs/*", name) for name in found}


def contents(folder: Path) -> dict[str, bytes]:
    """The files of a script, but for its pickled arguments, which name the folder."""
    files = [path for path in folder.rglob("*") if path.is_file() and path.name != "training_args.bin"]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}
