"""A whole job as a user runs it: stock torchrun agents, the real trainer, and the events of the run folder."""

import os
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from support.agents import Agents
from support.paced import ASKED
from support.training import digests, fault
from support.warm import Process

from elaswave.base.clock import Deadline
from elaswave.faults.checker import check, violations
from elaswave.reports.history import History
from elaswave.reports.runs import read_history
from elaswave.run.event_files import Follower

Event = dict[str, Any]
ROOT = Path(__file__).parents[2]
TIMEOUT_S = 150.0
ASK_S = 0.2
"""Between two steps that a test asks for."""
STEPS = 40
MICRO_BATCHES = 8
CONFIG = f"""
[model]
layers = 1
width = 16
heads = 2
sequence_length = 8
[training]
steps = {STEPS}
train_batch_size = {MICRO_BATCHES}
micro_batch_size = 1
[optimizer]
name = "support.paced:AdamW"
warmup_steps = 2
[planner]
relieve = false
[elasticity]
collective_timeout_s = 30
wait_for_workers_s = 120
suspicion_s = 1.0
heartbeat_s = 0.1
"""


def left_in_shared_memory(run_folder: Path) -> list[Path]:
    """Return our files in /dev/shm, but for the semaphores of other runs' workers, as other tests run meanwhile."""
    pids = {str(event.get("pid")) for event in Follower(run_folder).stream()}
    files = Path("/dev/shm").glob("*elaswave*")
    return [file for file in files if not file.name.startswith("sem.") or file.name.split("-")[2] in pids]


class TrainJob(Agents):
    """Agents, what they print, and the events of their workers.

    Args:
        folder: for config, output and run folders.
        environment: variables for all agents.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str] | None = None, config: str = CONFIG) -> None:
        self._hurry = folder / "hurry"
        self._asked = folder / f"hurry{ASKED}"
        defaults = {"PACED_UNTIL": str(self._hurry), "ELASWAVE_SPARE_DELAY_S": "0.1", "ELASWAVE_GRACE_S": "0.2"}
        super().__init__(folder, {**defaults, **(environment or {})})
        folder.mkdir(exist_ok=True)
        self.config = folder / "config.toml"
        self.config.write_text(config)
        self.events: list[Event] = []
        self._follower = Follower(folder / "runs" / "latest")

    # -- agents -----------------------------------------------------------------------------------------------

    def command(self, *overrides: str) -> list[str]:
        """What every worker runs."""
        return ["-m", "elaswave.train", "--config", str(self.config), *overrides]

    def wait_output(self, agent: Process, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the agent or one of its workers has shown `text`."""
        self._until(lambda: text in self.output(agent), timeout_s, f"{text!r} on the terminal")

    def ended(self, agent: Process, timeout_s: float = TIMEOUT_S) -> int:
        """Exit status of an agent."""
        self._until(lambda: agent.poll() is not None, timeout_s, "the end of an agent")
        return agent.returncode

    def hurry(self) -> None:
        """From now on steps take no longer than they must."""
        self._hurry.touch()

    # -- events -----------------------------------------------------------------------------------------------

    def poll(self) -> int:
        """Take in new events; returns the number of all."""
        for event in self._follower.poll():
            self.events.append(event)
            if event["kind"] == "joined":
                self.watch(event["pid"])
        return len(self.events)

    def _until(self, done: Callable[[], Any], timeout_s: float, what: str, *, step: bool = False) -> Any:
        """`step`: what is waited for comes with a step, so that none takes longer than it must."""
        asked = Deadline(0.0)

        def look() -> Any:
            nonlocal asked
            if step and asked.passed():
                self._asked.touch()
                asked = Deadline(ASK_S)
            self.poll()
            return done()

        return self.wait_until(look, timeout_s, what)

    def wait(self, kind: str, since: int = 0, timeout_s: float = TIMEOUT_S, **fields: Any) -> Event:
        """The first event after number `since`, past or to come, of a kind and with these fields."""

        def find() -> Event | None:
            for event in self.events[since:]:
                if event["kind"] == kind and all(event.get(name) == value for name, value in fields.items()):
                    return event
            return None

        return self._until(find, timeout_s, f"{kind} {fields}", step=kind == "step_committed")

    def wait_members(self, pids: Sequence[int], since: int = 0) -> Event:
        """Wait for a view of exactly these processes."""
        wanted = sorted(pids)

        def find() -> Event | None:
            for event in self.events[since:]:
                if event["kind"] == "view" and sorted(pid for _, _, pid in event["members"]) == wanted:
                    return event
            return None

        return self._until(find, TIMEOUT_S, f"a view of {wanted}")

    def wait_size(self, size: int, since: int = 0) -> dict[int, int]:
        """Wait for a view with so many members; returns rank -> pid."""

        def find() -> Event | None:
            return next((e for e in self.events[since:] if e["kind"] == "view" and len(e["members"]) == size), None)

        return {rank: pid for rank, _, pid in self._until(find, TIMEOUT_S, f"a view of {size}")["members"]}

    def wait_running(self, epoch: int, size: int, since: int = 0) -> int:
        """Wait until as many workers have committed a step in a view of at least this epoch; returns the step."""

        def find() -> int:
            found: dict[int, set[str]] = {}
            for event in self.events[since:]:
                if event["kind"] == "step_committed" and event["epoch"] >= epoch:
                    found.setdefault(event["step"], set()).add(event["worker_id"])
            return next((step for step, workers in sorted(found.items()) if len(workers) >= size), 0)

        return self._until(find, TIMEOUT_S, f"a step of {size} in view {epoch}", step=True)

    def wait_checkpoints(self, count: int) -> None:
        """A slow disk leaves out some that are due, so steps go on until there are so many."""

        def are_written() -> bool:
            return sum(event["kind"] == "checkpoint" for event in self.events) >= count

        self._until(are_written, TIMEOUT_S, f"{count} checkpoints", step=True)

    def micro_batches(self) -> list[tuple[int, ...]]:
        """What each worker computed for each step."""
        return [commit.micro_batches for commit in self.history().commits]

    @property
    def run_folder(self) -> Path:
        return self._follower.run_folder.resolve()

    def history(self) -> History:
        return read_history(self._follower.run_folder)

    def finish(self, reference: Mapping[int, str], statuses: Sequence[int | None]) -> None:
        """Run to the end: exit statuses, bits, samples, and nothing left over."""
        self.hurry()
        for agent, status in zip(self.agents, statuses, strict=True):
            assert self.ended(agent) == status, self.story()
        check_run(self, reference)
        self.check_clean()
        assert "Traceback" not in "".join(self.output(agent) for agent in self.agents), self.story()

    def check_clean(self) -> None:
        """No process of the job, no shared memory and no socket is left."""
        assert not self.left_over()
        assert not left_in_shared_memory(self._follower.run_folder)
        assert not listeners(self.port)

    # -- processes --------------------------------------------------------------------------------------------

    def parent(self, pid: int) -> int:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])

    def agent_of(self, pid: int) -> Process:
        return next(agent for agent in self.agents if agent.pid == self.parent(pid))

    def replace_one(self, workers: int = 3) -> None:
        """Kill rank 1, and see it replaced while the others keep their processes."""
        pids = self.wait_size(workers)
        self.wait_running(1, workers)
        since = self.poll()
        os.kill(pids.pop(1), signal.SIGKILL)
        self.wait_members(list(pids.values()), since)
        again = self.wait_size(workers, since)
        assert again.items() > pids.items()
        view = self.wait_members(list(again.values()), since)
        self.wait_running(view["epoch"], workers, since)

    def workers_of(self, pids: Mapping[int, int], agent: int) -> list[int]:
        """Those of the workers in rank -> pid that this agent has started."""
        return [pid for pid in pids.values() if self.parent(pid) == self.agents[agent].pid]

    def story(self) -> str:
        """What is known, for whoever reads a failure."""
        told = [event for event in self.events if event["kind"] not in ("span", "step_committed", "run")]
        steps = max((event["step"] for event in self.events if event["kind"] == "step_committed"), default=0)
        return "\n".join(str(event) for event in told[-40:]) + f"\nstep {steps}\n{self.outputs(4000)}"


def listeners(port: int) -> list[str]:
    """Lines of the kernel's table about TCP sockets that listen on this port."""
    lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    return [line for line in lines if line.split()[1].endswith(f":{port:04X}") and line.split()[3] == "0A"]


def run_to_end(
    folder: Path, workers: int, command, environment, *, faults=(), status=0, meanwhile=None, timeout_s=200, **options
) -> str:
    """The output of a job on one node; `faults`: arguments of `fault`; `meanwhile` gets the job and its agent.

    A `status` of None accepts any failure. `options` are those of `torchrun`.
    """
    with closing(TrainJob(folder)) as job:
        if faults:
            (folder / "faults.toml").write_text("".join(fault(*entry) for entry in faults))
            environment = environment | {"ELASWAVE_FAULTS": str(folder / "faults.toml")}
        agent = job.torchrun(workers, command=command, environment=environment, **options)
        if meanwhile:
            meanwhile(job, agent)
        ended = job.ended(agent, timeout_s)
        assert ended != 0 if status is None else ended == status, job.story()
        assert not faults or len(job.history().faults) == len(faults), job.story()
        return job.output(agent)


def check_run(job: TrainJob, reference: Mapping[int, str]) -> History:
    """Every step of the job has the bits of the fault-free one, and the run keeps all other promises, too."""
    history = job.history()
    assert digests(history) == reference, job.story()
    broken = violations(check(job.run_folder, reference=reference))
    assert not broken, "\n".join(broken) + "\n" + job.story()
    return history
