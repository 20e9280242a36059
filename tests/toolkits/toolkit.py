"""How a toolkit is installed, and what its job must show."""

import shutil
from dataclasses import dataclass
from pathlib import Path

import torch
from toolkits.environments import install
from toolkits.jobs import KILL, JobFailure, call_command, same_digests

from elaswave.faults.run_record import read_record
from elaswave.run.events import Kind

HERE = Path(__file__).parent
WORKERS = 2
STEPS = 12
KILLED_STEP = 6  # every recipe has saved a checkpoint after step 4
TIMEOUT_S = 900
VARIABLES = {
    "ACCELERATE_USE_CPU": "true",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "WANDB_MODE": "disabled",
    "ELASWAVE_FALLBACK": "0",
    # Otherwise the survivor may finish these few steps before a replacement has started.
    "ELASWAVE_SETTINGS": f"--elasticity.min_workers={WORKERS}",
}


@dataclass(frozen=True, kw_only=True)
class Toolkit:
    name: str  # in the manual
    package: str
    release: str
    inputs: str  # the function of inputs.py that makes them
    command: str  # {recipes} is the folder of the scripts
    result: str  # the file with the trained weights
    from_pip: tuple[str, ...] = ()

    def install(self, parent: Path) -> Path:
        """Make an environment in which the toolkit's own pins decide the releases."""
        return install(parent, self.package, [f"{self.package}=={self.release}", *self.from_pip])

    def check(self, environment: Path, folder: Path) -> None:
        """Train with and without a kill of the main worker, and compare the steps and the saved weights."""
        inputs, undisturbed, killed = (folder / name for name in ("inputs", "undisturbed", "killed"))
        inputs.mkdir(parents=True)
        self._succeed(environment, inputs, ["python", str(HERE / "inputs.py"), self.inputs])
        faults = folder / "kill.toml"
        faults.write_text(KILL.format(KILLED_STEP))
        self.train(environment, shutil.copytree(inputs, undisturbed), ELASWAVE_SPARES="0")
        self.train(environment, shutil.copytree(inputs, killed), ELASWAVE_FAULTS=str(faults))
        _was_replaced(killed / "runs/latest")
        same_digests(killed / "runs/latest", undisturbed / "runs/latest")
        weights = [torch.load(run / self.result) for run in (killed, undisturbed)]
        try:
            torch.testing.assert_close(*weights, rtol=0, atol=0)
        except AssertionError as difference:
            raise JobFailure(f"other saved weights than without the kill: {difference}; see {killed}") from None

    def train(self, environment: Path, folder: Path, **variables: str) -> None:
        words = [word.format(recipes=HERE / "recipes") for word in self.command.split()]
        self._succeed(environment, folder, words, **variables)

    def _succeed(self, environment: Path, folder: Path, words: list[str], **variables: str) -> None:
        caches = {"HF_HOME": str(folder / "cache")}
        variables = {**VARIABLES, **caches, **variables}
        status, output = call_command(environment, folder, words, TIMEOUT_S, variables)
        if status or "Traceback" in output:
            raise JobFailure(f"{f'status {status}' if status else 'a traceback'}; see {folder / 'output.log'}")


def _was_replaced(run: Path) -> None:
    if not run.exists():
        raise JobFailure(f"has trained without ElasWave: there is no {run}")
    record = read_record(run)
    if len(record.all(Kind.FAULT)) != 1:
        raise JobFailure(f"the kill has not happened; see {run}")
    first, last = ({event["worker_id"] for event in record.commits if event["step"] == step} for step in (1, STEPS))
    if len(last) != WORKERS or len(last - first) != 1:
        raise JobFailure(f"the survivor and a replacement have not both trained step {STEPS}; see {run}")
