"""A sample of every message of the control plane, and the entries and views of nodes that are named by letters."""

from elaswave.base.topology import View, ViewMember
from elaswave.control.protocol.messages import (
    Activate,
    AskPreview,
    Await,
    Bye,
    Claim,
    Coming,
    Depart,
    Failed,
    Fate,
    Holders,
    Interrupt,
    IsMain,
    Join,
    LeaveSoon,
    NewView,
    NodeEntry,
    NodeHello,
    NodeWelcome,
    NoSuccessor,
    Preview,
    Pulse,
    Redirect,
    Report,
    Resend,
    Roster,
    Spares,
    Standby,
    StopJob,
    Succession,
    Suspect,
    Turn,
    Turned,
    Vacancy,
    WorkerHello,
    WorkerRecord,
    WorkerWelcome,
)

WORKER, NODE = "a" * 12, "b" * 12
MEMBER = ViewMember(rank=0, worker_id=WORKER, node_id=NODE, host_id="h", pid=7, address={"port": 1, "host": "x"})
VIEW = View(epoch=1, members=(MEMBER,), reason="r", departed=frozenset({"x", "y"}))
REPORT = Report(
    workers=(
        WorkerRecord(
            worker_id=WORKER,
            pid=1,
            local_rank=0,
            join=Join(address={"at": [1, 2]}, config_digest="c", versions={"torch": "2.13"}),
            replaces="",
            member=True,
        ),
    ),
    fates={WORKER: Fate.LOST},
    evidence={WORKER: "x"},
    expected_workers=1,
)
ROSTER = Roster(
    lineage="l",
    primary="p",
    nodes=(NodeEntry(node_id=NODE, host_id="h", pid=1, started_ticks=2, address=("h", 3), index=0),),
    claims=0,
    vacancies=(Vacancy(rank=1, worker_id="w", node_id="n"),),
    term=2,
    electorate=frozenset({WORKER}),
)
HELLO = NodeHello(
    version=1,
    node=NodeEntry(node_id=NODE, host_id="h", pid=1, started_ticks=2, address=("", 3)),
    report=REPORT,
    roster=ROSTER,
    view=VIEW,
)
MESSAGES = (
    HELLO,
    NodeWelcome(index=1, started="20260131-235959"),
    Redirect(hint=("h", 1)),
    Redirect(hint=None),
    REPORT,
    Resend(),
    StopJob(),
    ROSTER,
    Claim(node_id=NODE, address=("h", 1), lineage="l", epoch=3),
    Pulse(step=3, stage="forward"),
    Suspect(worker_id=WORKER, why="it hung up"),
    Interrupt(epoch=3, why="no memory"),
    Await(worker_id=WORKER, why="reduce", waited_s=1.5, by="c" * 12),
    Bye(),
    Turned(turn=Turn.FENCED, reason="cut off", worker_id=WORKER),
    Turned(turn=Turn.REFUSED, reason="no"),
    NewView(view=VIEW),
    NewView(base_epoch=1, gone=("x",), new=(MEMBER,), view=View(epoch=2, members=(), reason="r")),
    WorkerHello(version=1, worker_id=WORKER, local_rank=None, spare=True),
    WorkerWelcome(node_id=NODE, host_id="h", heartbeat_s=0.2),
    Join(address={"a": 1}, config_digest="c", versions={"torch": "2"}),
    Activate(local_rank=0),
    Spares(ready=1),
    Coming(epoch=2, ranks=(1, 3)),
    Standby(),
    IsMain(),
    NoSuccessor(),
    Holders(worker_ids=(WORKER,), failures_max=2),
    Succession(view=None),
    AskPreview(),
    Preview(view=VIEW, open_ranks=(0, 2)),
    LeaveSoon(),
    Depart(replace=True),
    Depart(fate=Fate.FINISHED),
    Failed(worker_id=WORKER, error="OSError: no such file", step=3, epoch=1),
)


def entry(name, **fields):
    defaults = {"host_id": name, "pid": 1, "address": (name, 7000), "index": "abcde".index(name)}
    return NodeEntry(node_id=name, **defaults | fields)


def view(epoch, names="abc", **fields):
    """One worker on each of these nodes."""
    members = [
        ViewMember(rank=entry(name).index, worker_id=f"w{name}", node_id=name, host_id=name, pid=1) for name in names
    ]
    return View(epoch=epoch, members=tuple(members), reason="", **fields)
