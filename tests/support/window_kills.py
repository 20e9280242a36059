"""Kills around the time in which a snapshot travels, for any script that imports this. The environment has:

MISHAPS   STEP:PLACE:RANKS ..., where workers kill themselves, once. At misses-PLACE they wait for a failure instead.
MARKS     a folder in which mishaps are noted; the file `pending` there gets the steps that have not waited
BY_CLOCK  unless it is set, no inspection and no new worker makes a step wait, up to the last mishap

Places are those that the script gives to `reach`, and: chunk, boundary, before-vote, behind-vote, before-commit,
behind-commit.
"""

import os
import signal
from pathlib import Path

from elaswave.core.views import WorkerViews
from elaswave.engines.sharded.snapshots import async_copy
from elaswave.engines.sharded.snapshots.overlap import SnapshotOverlap
from elaswave.script.loop.membership.admission import Admission
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.replay.inspection import SkippableStepFinder

if os.environ.get("GLOO_FOR_NCCL"):
    import support.gloo_for_nccl
if os.environ.get("NODE_SIZE"):
    import support.pretended_nodes  # noqa: F401

PLACES = {"has computed": "vote", "has ended": "commit", "continues after": "boundary"}
MISHAPS = [mishap.split(":") for mishap in os.environ.get("MISHAPS", "").split()]
engines = []


def is_due(place):
    loop = engines[-1].loop
    step = loop.status.present_step.number if loop.status.present_step else loop.member.step
    rank = str(loop.member.rank)
    if loop.replay.is_on or not any((int(at), where) == (step, place) and rank in who for at, where, who in MISHAPS):
        return False
    mark = Path(os.environ["MARKS"], f"{step}:{place}:{rank}")
    is_first_time = not mark.exists()
    mark.touch()
    return is_first_time


def reach(place):
    if engines and is_due(place):
        os.kill(os.getpid(), signal.SIGKILL)
    if engines and is_due(f"misses-{place}"):
        loop = engines[-1].loop
        loop.member.communicator.wait(lambda: False, what=lambda: "a failure", needs=lambda: loop.workers.group.peers)


def around(owner, method, before=lambda *_: None, behind=lambda *_: None):
    inner = getattr(owner, method)

    def outer(*arguments, **options):
        before(*arguments)
        result = inner(*arguments, **options)
        behind(*arguments)
        return result

    setattr(owner, method, outer)


def place_of(activity):
    return PLACES.get(" ".join(activity.split()[:2]))


def before_exchange(_, activity, *__):
    place = place_of(activity)
    reach(place if place == "boundary" else f"before-{place}")


def note_pending(overlap, *_):
    if overlap.pending is not None and "MARKS" in os.environ and engines[-1].loop.workers.is_first:
        with Path(os.environ["MARKS"], "pending").open("a") as file:
            file.write(f"{overlap.pending.number}\n")


def have_all_happened():
    marks = [Path(os.environ["MARKS"], f"{at}:{where}:{rank}") for at, where, who in MISHAPS for rank in who]
    return bool(marks) and all(map(Path.exists, marks))


def hold_back(owner, method, answer):
    inner = getattr(owner, method)

    def held(*arguments):
        loop = engines[-1].loop if engines else None
        last_step = max((int(step) for step, _, _ in MISHAPS), default=1000)
        is_held = loop and loop.member.has_committed_step and loop.member.step <= last_step
        is_held = is_held and not (loop.boundaries._awaits_main or have_all_happened())
        return answer if is_held else inner(*arguments)

    setattr(owner, method, held)


if "BY_CLOCK" not in os.environ:
    hold_back(SkippableStepFinder, "is_due", answer=False)
    hold_back(Admission, "are_all_ready", answer=False)
    hold_back(WorkerViews, "at_boundary", answer=None)
async_copy.CHUNK_BYTES_MIN = int(os.environ.get("CHUNK_BYTES", "256"))
around(SnapshotOverlap, "__init__", behind=lambda _, engine, *__: engines.append(engine))
around(SnapshotOverlap, "before_step", before=note_pending)
around(async_copy.AsyncCopy, "queue", behind=lambda *_: reach("chunk"))
around(ActiveWorkers, "exchange", before_exchange, lambda _, activity, *__: reach(f"behind-{place_of(activity)}"))
