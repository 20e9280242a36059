"""Runs an observer under torchrun and under ElasWave, and returns the groups of their differences.

The observers, `of_*.py`, are unedited scripts that record all that they can see; `watch.py` and `calls.py` are their
common parts. `compare.py` groups the differences of two runs, and `known.toml` lists the groups that may occur.
"""

import json
import shutil
from contextlib import closing
from pathlib import Path

from support import warm
from support.observer import compare, known
from support.observer.compare import Run
from support.torchrun_job import TrainJob
from support.training import fault

HERE = Path(__file__).parent
COMPARISONS = {"state": compare.compare_states, "calls": compare.compare_calls}
KILLED_IN_STEP = 2
TIMEOUT_S = 600
LONG_LEASE = "--rdzv-conf=suspicion_s=20"  # a busy machine must not make a healthy worker seem lost


def observe(folder: Path, observer: str, part: str) -> tuple[compare.Groups, int]:
    """Return the groups, and the number of attributes or calls that were compared.

    An `observer` is a framework with options, such as `trainer-fsdp`. With `three` there are three workers. With
    `kill`, ElasWave's rank 1 is killed and replaced in the first epoch, and only the second one is observed.
    """
    stock = _run(folder / "stock", observer, part, {"plan": {}, "with_state": [], "skipped": []})
    ours = _run(folder / "elaswave", observer, part, compare.plan_of(stock))
    return COMPARISONS[part](stock, ours)


def _run(folder: Path, observer: str, part: str, given: dict) -> Run:
    """Run one job; the folder's name says whether under `stock` torchrun. `given` is for `recorder`."""
    framework, *options = observer.split("-")
    size = 3 if "three" in options else 2
    has_kill = "kill" in options and folder.name != "stock"
    command = [str(HERE / f"of_{framework}.py"), part, *options, folder.name]
    variables = {"HF_HUB_OFFLINE": "1", "ELASWAVE_FALLBACK": "0", "ELASWAVE_FORK_SERVER": "1"}
    variables |= {"ACCELERATE_TORCH_DEVICE": "cpu"} if "fsdp" in options else {"ACCELERATE_USE_CPU": "1"}
    _prepare(folder, given)
    if has_kill:
        (folder / "faults.toml").write_text(fault([1], "forward", KILLED_IN_STEP))
        variables["ELASWAVE_FAULTS"] = str(folder / "faults.toml")
    with closing(TrainJob(folder, variables)) as job:
        if folder.name == "stock":
            agent = job.stock_torchrun(size, command)
        else:
            launch = {"launcher": warm.TORCHRUN_FRAMEWORKS, "restarts": int(has_kill), "options": [LONG_LEASE]}
            agent = job.torchrun(size, command=command, **launch)
        status = job.ended(agent, TIMEOUT_S)
        output = job.output(agent)
    finished = Run(folder, size)
    last_records = [records[-1:] for records in finished.records]
    assert status == 0, f"{last_records!s:.500}\n{output[-4000:]}"
    assert last_records == [[{"finished": True}]] * size, f"{last_records!s:.500}\n{output[-4000:]}"
    assert ("died: SIGKILL" in output) == has_kill, output
    for line in known.lines_for(known.PATH.read_text(), observer, part) if folder.name != "stock" else ():
        assert line in output, output
    return finished


def _prepare(folder: Path, given: dict) -> None:
    """Install two modules, as ElasWave tells libraries from the script by their folder."""
    for name in ("marks", "output", "site-packages"):
        (folder / name).mkdir(parents=True)
    shutil.copy(HERE / "reader.py", folder / "site-packages" / "library_reader.py")
    shutil.copy(HERE / "recorder.py", folder / "site-packages")
    (folder / "given.json").write_text(json.dumps(given))
