"""Jobs of `trl_script.py` that lose workers, and the process that says what they should have trained."""

import json
import re
import signal
from contextlib import ExitStack
from pathlib import Path

from support.training import ROOT, MiniJob, Starter

from elaswave.launch.agent.started_script import StartedScript


class RunWithFaults(ExitStack):
    def __init__(self, starter: Starter, folder: Path, workers: int = 2, **arguments):
        super().__init__()
        self._starter, self.folder, self._workers, self._arguments = starter, folder, workers, arguments
        self.marks = folder / "marks"
        self.marks.mkdir()
        (folder / "empty.py").touch()
        starter.start(
            [str(folder / "empty.py")], {}, folder / "empty.log"
        ).wait()  # a node doesn't wait for TRL's import

    def words(self, name):
        arguments = self._arguments | {"output_dir": str(self.folder / f"{name}-out")}
        return [str(ROOT / "tests/support/scripts/trl_script.py"), json.dumps(arguments)]

    def _job(self, name, workers, faults="", **variables):
        # A worker that checks a batch may score it, too, and tests count the rewards.
        variables["ELASWAVE_ELASTICITY"] = json.dumps({"recheck": 0})
        variables["ELASWAVE_WORKERS"] = str(self._workers)
        script = self.words(name)
        started = StartedScript(script)  # as an agent does, so that the unedited script becomes elastic
        self.callback(started.close)
        variables |= started.variables()
        with MiniJob(
            self._starter, self.folder / name, workers=workers, script=script, variables=variables, faults=faults
        ) as job:
            history = job.wait(120)
        self.kills = job.statuses.count(-signal.SIGKILL)
        assert not (job.folder / "once").exists()
        return history, (job.folder / "workers.log").read_text()

    def train(self, die="", faults=""):
        history, self.output = self._job(
            "faulty", self._workers, faults, DIE=die, COMPLETE_AT="1", MARKS=str(self.marks)
        )
        return history

    def rewards(self):
        """The steps in which a reward function has come to its end."""
        return sorted(map(int, (self.marks / "rewards").read_text().split()))

    def check_against_one_process(self):
        (expected,) = results_in(self._job("alone", 1)[1])
        assert set(results_in(self.output)) == {expected}, self.output


def results_in(output):
    return re.findall(r"bits \w+ after \d+ steps, log \w+", output)
