"""Work of the main worker before a training has begun, and after it has ended.

Workers form a group only while they train. Here the main worker leaves its result in the run folder, where the others
wait for it, and where spares and restarted workers find it later.
"""

import json
import time
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.base.files import write_file
from elaswave.base.user_code import name_of
from elaswave.core.interim import InterimMembership, interim_membership
from elaswave.core.member import Member
from elaswave.errors import ElasWaveError, LaunchError, PeerLost
from elaswave.launch.worker.node_client import NodeClient
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import as_successor

FOLDER = "on_main"  # in the run folder
POLL_S = 0.02
ANOTHER_HAS_FAILED = "another worker has failed in job.on_main"


def try_write(write: Callable[[Path], None], path: Path) -> str:
    """Call `write` for a path, and return why it has failed; empty if it hasn't."""
    try:
        write(path)
    except (OSError, RuntimeError) as error:  # torch raises the latter when a disk is full
        return f"{path} was not written: {error}"
    return ""


class OutsideTraining:
    """Runs `job.on_main` and `job.save` outside of a training, and shares their results through the run folder."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._calls = Counter[str]()

    def on_main(self, work: Callable[[], Any]) -> Any:
        """Run `work` on the main worker, and return its result on all; see `Job.on_main`."""
        line = getattr(getattr(work, "__code__", None), "co_firstlineno", 0)  # all lambdas have the same name
        return self._run(f"job.on_main for {name_of(work)}, line {line}", work)

    def save(self, path: Path, write: Callable[[Path], None]) -> None:
        """Let the main worker write a file; a worker that names another path writes that one. Raises OSError."""

        def attempt() -> tuple[str, str]:
            return str(path), try_write(write, path)

        path_of_main, problem = self._run("job.save", attempt)
        if not problem and path_of_main != str(path):
            _, problem = attempt()
        if problem:
            raise OSError(problem)

    def _run(self, call: str, work: Callable[[], Any]) -> Any:
        """Return the main worker's result of `work`: compute and write it on that worker, or else wait for its file.

        Raises LaunchError if the file doesn't come in time.
        """
        member = self._member
        if member.run_folder is None or not isinstance(member.client, NodeClient):
            return json.loads(json.dumps(work()))  # as other workers would get it
        self._calls[call] += 1
        path = member.run_folder / FOLDER / f"{zlib.crc32(call.encode(errors='replace')):08x}-{self._calls[call]}.json"
        if as_successor.is_on_its_way():
            main_tasks.pass_point(call)
        deadline = Deadline(member.config.elasticity.collective_timeout_s)
        while True:
            is_main = self._is_main(path.exists)  # first, as a main worker leaves the job only after it has written
            if is_main and not (path.exists() or as_successor.is_main):
                main_tasks.pass_point(call)  # a successor of the main worker does it, if one is coming
            if path.exists():
                return value_of_main(json.loads(path.read_text(encoding="utf-8")))
            if is_main:
                with main_tasks.standing_in():
                    return _work_and_write_result(work, path)
            if deadline.passed():
                raise LaunchError(
                    f"the main worker has not done {call} within {deadline.timeout_s:g} s "
                    "(elasticity.collective_timeout_s). Every worker must call it, and outside of a training all hosts "
                    f"must share the run folder {member.run_folder}"
                )
            self._wait()

    @property
    def _membership(self) -> InterimMembership | None:
        """The membership that this process has in the job between trainings; None if no training has ended yet."""
        return interim_membership() if self._member.has_finished else self._member.interim_membership

    def _is_main(self, is_done: Callable[[], bool]) -> bool:
        """Return whether this worker does the main worker's work now.

        A main worker that fails before the first training is started again; later it has successors. After a
        pipeline's loop, other workers wait in here until the work `is_done`, or the main worker has failed.
        """
        member = self._member
        if (is_main := member.body.answer_is_main(is_done)) is not None:
            return is_main
        if (membership := self._membership) is not None:
            return main_tasks.takes_lead(membership) if membership.has_state else as_successor.is_main
        if member.engine.is_main is not None:
            return member.engine.is_main
        return member.starts_as_main if member.view is None else member.index == 0

    def _wait(self) -> None:
        """Pause for one polling interval in a wait for the main worker, and receive membership changes if connected."""
        if (membership := self._membership) is not None and membership.has_state:
            with suppress(PeerLost):
                membership.communicator.poll(POLL_S)  # receives views
        else:
            time.sleep(POLL_S)


def _work_and_write_result(work: Callable[[], Any], path: Path) -> Any:
    """Call `work`, and write its result or error as JSON to the file that the other workers wait for.

    Returns the result as they will read it.
    """
    path.parent.mkdir(exist_ok=True)
    try:
        text = json.dumps([work(), ""])
    except ElasWaveError:
        raise
    except Exception as error:
        write_file(path, json.dumps([None, f"{type(error).__name__}: {error}"]))
        raise
    write_file(path, text)
    return json.loads(text)[0]


def value_of_main(result: Sequence[Any]) -> Any:
    """Return the value in the result of the main worker's work, or raise RuntimeError if that work has failed."""
    value, why = result
    if why:
        raise RuntimeError(f"{ANOTHER_HAS_FAILED}: {why}")
    return value
