"""Jobs of `trl_script.py` that lose workers and servers, and the process that says what they should have trained."""

import json
import re
import signal
import threading
from contextlib import ExitStack
from pathlib import Path

from support.frameworks.generation_servers import StandInServer
from support.training import ROOT, MiniJob, Starter

from elaswave.launch.agent.started_script import StartedScript


class RunWithFaults(ExitStack):
    """Its servers answer at random, and are started again whenever they die."""

    def __init__(self, starter: Starter, folder: Path, workers: int = 2, servers: int = 2, **arguments):
        super().__init__()
        self._starter, self.folder, self._workers, self._arguments = starter, folder, workers, arguments
        self.servers = [self.enter_context(StandInServer(folder / "answers")) for _ in range(servers)]
        self.marks = folder / "marks"
        self.marks.mkdir()
        (folder / "empty.py").touch()
        starter.start(
            [str(folder / "empty.py")], {}, folder / "empty.log"
        ).wait()  # a node doesn't wait for TRL's import
        self._over = threading.Event()
        self._supervisor = threading.Thread(target=self._supervise)
        self._supervisor.start()
        self.callback(self.stop_restarting)

    def _supervise(self):
        """As an operator: restart servers that have died, or that wait for the weights of a dead worker."""
        restarts = dict.fromkeys(self.servers, 0)
        while not self._over.wait(0.05):
            for server in self.servers:
                if server.process.poll() is not None:
                    server.start()
                elif server.count("awaits weights") > restarts[server]:
                    restarts[server] += 1
                    server.restart()

    def stop_restarting(self):
        self._over.set()
        self._supervisor.join()

    def words(self, name, servers=None):
        urls = ",".join(server.url for server in (self.servers if servers is None else servers))
        arguments = self._arguments | {"servers": urls, "output_dir": str(self.folder / f"{name}-out")}
        return [str(ROOT / "tests/support/scripts/trl_script.py"), json.dumps(arguments)]

    def _job(self, name, workers, servers, faults="", **variables):
        # A worker that checks a batch may ask for it, too, and the log doesn't tell whose answer was kept.
        variables["ELASWAVE_ELASTICITY"] = json.dumps({"recheck": 0})
        variables["ELASWAVE_WORKERS"] = str(self._workers)
        script = self.words(name, servers)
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
            "faulty", self._workers, self.servers, faults, DIE=die, COMPLETE_AT="1", MARKS=str(self.marks)
        )
        return history

    def rewards(self):
        """The steps in which a reward function has come to its end."""
        return sorted(map(int, (self.marks / "rewards").read_text().split()))

    def answers(self):
        return [line for server in self.servers for line in server.answers()]

    def check_against_one_process(self):
        """Its server refuses to answer with weights that have not answered for the same prompt in the faulty run."""
        noted = [self.enter_context(StandInServer(self.folder / "answers", "noted"))] if self.servers else []
        (expected,) = results_in(self._job("alone", 1, noted)[1])
        assert set(results_in(self.output)) == {expected}, self.output


def results_in(output):
    return re.findall(r"bits \w+ after \d+ steps, log \w+", output)
