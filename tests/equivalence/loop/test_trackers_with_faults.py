"""Experiment trackers keep one run when the worker that logs is lost: W&B offline, MLflow and TensorBoard in files."""

import importlib.util
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from support.training import ROOT, Starter, fault, history_of
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

SCRIPT = ROOT / "tests/support/scripts/trackers_script.py"
QUIET = {
    "DO_NOT_TRACK": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_X_DISABLE_STATS": "true",  # a process for them would outlive a killed worker by seconds
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_MODE": "offline",
    "WANDB_SILENT": "true",
}
"""Nothing leaves this machine."""


@pytest.fixture(scope="module")
def warm() -> Iterator[Starter]:
    frameworks = "transformers.models.bert.modeling_bert", "transformers.trainer", "lightning.pytorch"
    process = Starter(*frameworks, "deepspeed", "wandb", "mlflow", "torch.utils.tensorboard", **QUIET)
    yield process
    process.close()


@pytest.fixture(scope="module")
def logs_of(warm: Starter, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Where a job has left the logs of all trackers, whose first worker was killed in step 3."""

    @cache
    def found(kind: str) -> Path:
        folder = tmp_path_factory.mktemp(kind)
        logs = folder / "logs"
        logs.mkdir()
        settings = {
            "ELASWAVE_WORKERS": "2",
            "WANDB_DIR": str(logs),
            "MLFLOW_TRACKING_URI": (logs / "mlruns").as_uri(),
            "TENSORBOARD_LOGGING_DIR": str(logs),
        }
        there = ",".join(name for name in SEEN if importlib.util.find_spec(name))
        options = {"workers": 2, "script": [str(SCRIPT), kind, there, str(logs)], "variables": settings}
        assert len(history_of(warm, folder / "run", faults=fault([0], "forward", 3), **options).faults) == 1
        shown = (folder / "run" / "workers.log").read_text()
        assert "Traceback" not in shown, shown
        return logs

    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "transformers", "accelerate", "lightning"])
@pytest.mark.parametrize("tracker", ["wandb", "mlflow", "tensorboard"])
def test_one_run_goes_on_when_the_worker_that_logs_is_lost(kind, tracker, logs_of):
    if importlib.util.find_spec(tracker) is None:
        pytest.skip(f"{tracker} is not installed")
    SEEN[tracker](logs_of(kind))


def of_wandb(logs: Path) -> None:
    """Two processes have written, and both to the same run."""
    found = [path.name for path in logs.glob("wandb/offline-run-*/*.wandb")]
    assert len(found) == 2
    assert set(found) == {"run-run.wandb"}  # the name of the run folder


def of_mlflow(logs: Path) -> None:
    """One run has the loss of every step once."""
    (metric,) = logs.rglob("metrics/loss")
    steps = [int(line.split()[2]) for line in metric.read_text().splitlines()]
    assert len(steps) == len(set(steps)) == 6


def of_tensorboard(logs: Path) -> None:
    """Each worker has a file, and the last one has what the first one had not written yet when it was killed."""
    files, steps = list(logs.rglob("events.out.tfevents.*")), set()
    assert len(files) >= 2
    for path in files:
        found = EventAccumulator(str(path)).Reload()
        steps |= {one.step for tag in found.Tags()["scalars"] if "loss" in tag for one in found.Scalars(tag)}
    assert {max(steps) - 2, max(steps) - 1, max(steps)} <= steps


SEEN = {"wandb": of_wandb, "mlflow": of_mlflow, "tensorboard": of_tensorboard}
