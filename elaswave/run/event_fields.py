"""The events of a run by kind: their fields, what they mean, and which of them the report shows by itself.

These classes are the only description of the fields:

- writers give them to `Recorder.emit(Ballot, step=...)`, where the type checker finds missing, unknown and wrong ones;
- the report reads events as objects of these classes;
- the checker of runs (`faults.checker`) has its own reader, and takes the types from here;
- docs/events.md is generated.

A field with a default may be absent. The classes named `...Fields` are parts of an event that not every writer has.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from statistics import fmean, median
from typing import Annotated, Any, ClassVar, Literal, TypedDict, dataclass_transform, get_type_hints

from elaswave.base.formatting import duration, size
from elaswave.run.events import Kind, Severity, severity_of
from elaswave.run.work_assignment import WorkAssignment

EVENT_CLASSES: dict[Kind, type] = {}
"""The class of each kind of event."""


def recorded(*, init: Literal[False] = False) -> Any:
    """Declare a field that the recorder adds. The type checker goes by `init`, so it doesn't ask writers for it."""
    return field()


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(recorded,))
def shared_fields[T](plain: type[T]) -> type[T]:
    """Make a frozen dataclass of fields that several kinds of events have."""
    return dataclass(frozen=True, slots=True, kw_only=True)(plain)


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(recorded,))
def event[T](kind: Kind) -> Callable[[type[T]], type[T]]:
    """Return a decorator that makes a frozen dataclass of an event's fields, and registers it for `kind`."""

    def make(plain: type[T]) -> type[T]:
        """Turn the class into a frozen dataclass, note its required fields, and register it for its kind of event."""
        event_class: Any = shared_fields(plain)
        optional = {item.name for item in fields(event_class) if item.default is not MISSING}
        event_class.__required_keys__ = frozenset(plain.__annotations__) - optional
        event_class.kind = kind
        EVENT_CLASSES[kind] = event_class
        return event_class

    return make


@dataclass(frozen=True, slots=True)
class Column:
    """Shows a field of `step_committed` in the report, as a column of its table of workers."""

    title: str
    text: Callable[[float], str]  # formats the value of a worker
    summary: Callable[[Sequence[float]], float] = median  # makes it from the values of all steps


@shared_fields
class Event:
    """What every event has: its time in wall seconds, and its writer, which is a worker or the service of a node."""

    kind: ClassVar[Kind]
    t: float = recorded()
    rank: int | None = recorded()
    worker_id: str = recorded()
    pid: int | None = recorded()


@shared_fields
class ByWorker(Event):
    """An event that only workers write."""

    rank: int = recorded()
    worker_id: str = recorded()


@event(Kind.RUN)
class Run(Event):
    """A job has started; written by one worker."""

    config: dict[str, Any]
    name: str
    workers: int
    command: str | None = None
    """The command line that starts the same run, without the values of arguments such as `--token`."""


@event(Kind.NODE)
class Node(Event):
    """An agent has started its node's service."""

    node_id: str
    pid: int | None
    address: Sequence[Any]
    started_ticks: int
    listeners: Sequence[int]
    host: str | None = None


@event(Kind.ENDED)
class Ended(Event):
    """All agents of `elaswave run` or `elaswave launch` have ended."""

    status: int
    """Exit status of the job; 128 plus the signal's number if a signal stopped it."""
    missed_faults: Sequence[str] | None = None
    """A sentence for each fault of the scenario that never happened; the run has failed then."""
    trace: Mapping[str, float] | None = None
    """Results of all runs on a spot trace, in the last of them; keys with `fixed_` describe a fixed-size job."""


@event(Kind.JOINED)
class Joined(Event):
    """A worker has become a member of the job. One that comes to a running job has no state yet."""

    epoch: int
    """The view number, as in all events; not an epoch of the data."""
    step: int
    """The last step that the worker has committed."""
    node_id: str
    started_ticks: int
    """Start time of the process in clock ticks since boot; identifies a process together with its id."""
    memory: int
    """Inode of its shared memory, 0 for none."""
    listeners: Sequence[int]
    """Inodes of its listening sockets."""


@event(Kind.LEFT)
class Left(Event):
    """A worker has left as planned."""

    step: int
    reason: str


@event(Kind.STOPPED)
class Stopped(Event):
    """The job has stopped on request, after a step; written by one worker."""

    step: int
    message: str


@event(Kind.VIEW)
class ViewChange(Event):
    """The membership has changed; written by the coordinator before it publishes the view."""

    epoch: int
    members: Sequence[tuple[int, str, int]]
    """Rank, worker id and process id of each member."""
    reason: str
    paused: bool
    """Whether the job has too few workers to run."""
    node_id: str
    term: int
    """How often the coordinator has changed."""
    follows: int
    """Number of the previous view, 0 for the first."""
    silent_s: Mapping[str, float] | None = None
    """For workers that were lost with their node, by worker id: the seconds since that node's last sign of life."""

    def worker_ids(self) -> frozenset[str]:
        return frozenset(worker_id for _, worker_id, _ in self.members)


@event(Kind.SPAN)
class Span(Event):
    """The duration of a part of a step or a recovery; see `run.detailed_steps`."""

    name: str
    """`forward`, `backward`, `reduce`, `vote`, `step`, `gather`, `commit`, `snapshot`; or a phase of a recovery."""
    t0: float
    t1: float
    step: int | None = None
    epoch: int | None = None
    micro_batch: int | None = None
    layer: int | None = None
    """The first computed layer."""
    weights: int = 0
    """1 if gradients of weights were computed separately from those of inputs."""


class PassFields(TypedDict, total=False):
    """Fields of `Span` that tell apart the forward and backward passes of a step."""

    micro_batch: int
    layer: int
    weights: int


@event(Kind.BALLOT)
class Ballot(Event):
    """What a worker is about to contribute to a step's all-reduce."""

    step: int
    epoch: int
    losses: Sequence[int]
    """Micro-batches whose loss the worker has computed."""
    gradients: Sequence[tuple[int, int, int]]
    """The gradients that it has computed, each as micro-batch, first layer, and last layer plus one."""
    samples: Sequence[tuple[int, int, int]] | None = None
    """A pipeline's samples of these losses: a source's index in `place`, and its counts before and after them."""
    of: int | None = None
    """The step's micro-batches, if they are fewer than usual."""


@event(Kind.STEP_COMMITTED)
class Commit(ByWorker):
    """A worker has committed a step."""

    step: int
    epoch: int
    voted: int
    """Number of the view whose workers voted for the step."""
    loss: float | None
    auxiliary: Mapping[str, float] | None = None
    """The parts of `loss` that are `router_loss`, `z_loss` or `adapter_loss`."""
    norm: float | None = None
    """Norm of the gradient, before clipping."""
    digest: str | None
    """Digest of the state, the same on all workers."""
    tokens: int = 0
    """Number of targets in the whole step's loss."""
    samples: int | None = None
    """Samples of a pipeline's training so far, with those before a resume."""
    total_tokens: int | None = None
    """Tokens of these samples."""
    micro_batches: Sequence[int]
    """Micro-batches whose loss this worker has computed."""
    of: int | None = None
    """The step's micro-batches, if they are fewer than usual."""
    step_s: Annotated[float | None, Column("median step", duration)]
    counted: int | None = None
    """Number of micro-batches in the all-reduce, according to the vote."""
    skipped: str = ""
    """Why the step has changed nothing: `not finite` or `named`. It has no loss then, and no micro-batch counts."""
    rechecked: int = 0
    """Number of micro-batches that a second worker has recomputed, with the same result."""
    copied_bytes: Annotated[int | None, Column("copied per step", size)] = None
    """Bytes sent to neighbours for snapshots since the previous step."""
    snapshot_s: Annotated[float | None, Column("wait for snapshots", duration)] = None
    """Seconds from the end of the script's step until the next one could begin, with a sharded model. On a GPU that
    includes the kernels that were still queued."""
    snapshot_bytes: Annotated[int | None, Column("snapshot memory", size, max)] = None
    """Host memory of this worker's snapshot buffers, with a sharded model."""
    last: int | None = None
    """Number of the last step, if it differs from that in `run`."""
    loop: int | None = None
    """Number of the script's loop, from the second on, and always with Accelerate and Fabric; `last` ends that loop."""
    loaded: bool = False
    """The script has loaded the state before this step from a checkpoint of its own."""
    lr: float | None = None
    mhz: int | None = None
    """Clock of the worker's device, after it was set."""
    step_nominal_s: float | None = None
    """Modelled duration of the step, had all clocks been nominal."""
    energy_j: float | None = None
    energy_nominal_j: float | None = None
    """Modelled energy of the step at the device's nominal clock."""
    device: str = ""
    """The worker's device, such as `cuda:3`; absent if it computes on the CPU."""
    device_bytes: int = 0
    device_total: int = 0
    """Memory of the device; 0 if torch doesn't report it."""
    device_busy: Annotated[int | None, Column("device busy", "{:.0f} %".format, fmean)] = None
    """Recent utilization of the device in percent, by all processes."""
    collectives: str = ""
    """The collective backend, unless it was the built-in transport."""


class SizeFields(TypedDict, total=False):
    """Field of `Ballot` and `Commit` if a step is smaller than usual."""

    of: int


class RecheckFields(TypedDict, total=False):
    """Field of `Commit` if the step was checked."""

    rechecked: int


class SnapshotFields(TypedDict, total=False):
    """Fields of `Commit` if the model is sharded."""

    snapshot_s: float
    snapshot_bytes: int


class CommitFields(TypedDict, total=False):
    """Fields of `Commit` that only some jobs have, such as those with clocks or with a collective backend."""

    auxiliary: Mapping[str, float]
    last: int
    loop: int
    loaded: bool
    skipped: str
    mhz: int
    step_nominal_s: float
    energy_j: float
    energy_nominal_j: float
    collectives: str


COLUMNS: dict[str, Column] = {
    name: part
    for name, hint in get_type_hints(Commit, include_extras=True).items()
    for part in getattr(hint, "__metadata__", ())
    if isinstance(part, Column)
}
"""The report's columns for each worker, by the field of `step_committed` that they show."""


@event(Kind.RECOVERY)
class Recovered(ByWorker):
    """A worker has entered a view, and resumes training. Written again in the same view after corrupted state was
    restored, or layers have moved because of a straggler."""

    epoch: int
    step: int
    lost: Sequence[int]
    lowest_rank: int
    workers: int | None = None
    last: int | None = None
    cause: str
    phases_s: Mapping[str, float]
    plan: str
    """The reason for this plan."""
    recomputed: int = 0
    """Number of micro-batches to recompute, of which this worker has the first part."""
    recomputed_share: float = 0.0
    """The recomputed share of a step's work, over all workers."""
    bytes_moved: int = 0
    choice: str | None
    """The decision whether to wait for a standby, null if none is expected."""
    stage: int | None = None
    """Pipeline stage, -1 for none."""
    layers: Sequence[tuple[int, int]] = ()
    """Layers that this worker holds, as ranges: first layer, and last layer plus one."""
    micro_batches: int | None = None
    """Number of micro-batches per step of which this worker computes a part."""
    memory: int
    """Inode of the worker's shared memory, as in `joined`; a survivor keeps it."""
    keeps: Sequence[int] = ()
    """Ranks whose snapshots this worker holds."""


class RecoveryFields(TypedDict, total=False):
    """Fields of `Recovered` that depend on what is trained."""

    recomputed: int
    recomputed_share: float
    bytes_moved: int
    keeps: Sequence[int]
    stage: int
    layers: Sequence[tuple[int, int]]
    micro_batches: int


@event(Kind.CLOCKS)
class ClocksApplied(ByWorker):
    """A worker knows which of the planned clocks were applied."""

    epoch: int
    step: int
    asked_mhz: int
    mhz: int
    settled: bool
    """All workers have their planned clocks."""
    simulated: bool
    reason: str


@event(Kind.FAULT)
class FaultInjected(Event):
    """A fault is about to be injected."""

    what: str
    """Kind of the fault, as in a scenario; `heal` ends the fault described in `more`."""
    target_rank: int | None
    target_pid: int | None
    step: int | None
    phase: str | None = None
    name: str | None = None
    more: dict[str, Any] | None = None
    """Further settings of the fault in its scenario."""
    where: str | None = None
    """Where a bit was flipped, in words; the next five fields give the exact place."""
    shard: int | None = None
    version: int | None = None
    tensor: str | None = None
    element: int | None = None
    bit: int | None = None
    ahead_s: float | None = None
    """Seconds by which this worker's later events are ahead, in old runs."""


class HarmFields(TypedDict, total=False):
    """Fields of `FaultInjected` that a worker knows of what it does to itself."""

    where: str
    shard: int | None
    version: int | None
    tensor: str
    element: int
    bit: int


@event(Kind.COSTS)
class Costs(Event):
    """The compute times of the layers, as agreed by all workers."""

    step: int
    epoch: int
    layers: Sequence[Sequence[float | None]]
    """Each layer's seconds per unit of work: forward, backward for inputs, backward for weights; null if unknown."""
    message: float | None
    """Seconds per unit of work for a message between two stages; null if unknown."""


@event(Kind.SLOW)
class Slow(Event):
    """A worker was found to be a straggler, or is none any more."""

    step: int
    epoch: int
    target_rank: int
    factor: float
    """The worker's compute time relative to that of its peers."""
    slow: bool
    message: str
    micro_batches: Sequence[int] | None = None
    """Number of the worker's micro-batches before and after; absent if a standby replaces it. The same for `layers`."""
    layers: Sequence[int] | None = None


@event(Kind.REPLANNED)
class Replanned(Event):
    """A pipeline has committed a step with other shares of layers or micro-batches; written by one worker."""

    step: int
    epoch: int
    shares: Sequence[WorkAssignment]
    """Rank, stage, layers as in `recovery`, and number of micro-batches of each worker."""
    message: str = ""
    """Absent where the event repeats a plan made for a straggler, which it does every 1,000 steps."""
    severity: Severity | None


@event(Kind.SCALES)
class Scales(Event):
    """All workers repeat a step with new scales, as gradients exceeded the fixed-point range of their accumulators."""

    step: int
    epoch: int
    parameters: Sequence[str]
    changes: int
    """Number of changes since the start of the job."""
    message: str


@event(Kind.SERVER)
class Server(Event):
    """A generation server has failed or is back, or all have failed; each worker reports for itself."""

    step: int
    what: str
    """`lost`, `back` or `awaited`."""
    url: str
    """URL of the server; empty if all servers are awaited."""
    message: str


@event(Kind.WRONG)
class Wrong(Event):
    """Possible silent data corruption: workers had different results for the same computation."""

    step: int
    what: str
    """What differed: `gradients`, `weights`, `sums`, or `burn-in`: the round that a worker computes before it joins."""
    cause: str
    """The cause found. `processor`, `new worker`: the worker leaves. `once`: the step is recomputed. `undecided`: the
    job ends. `script`, `kernel`, `machine`: the checks stop."""
    target_rank: int
    """Rank of the deviating worker, which the next three fields describe, too."""
    target_worker_id: str
    host: str
    device: str
    batch: int | None = None
    parameter: str | None = None
    operation: str | None = None
    """The torch operation at which the difference begins."""
    message: str
    severity: Severity | None


@event(Kind.WENT_BACK)
class WentBack(Event):
    """A rollback: all workers restart from a checkpoint, and repeat steps. Their earlier commits are void."""

    step: int
    to: int
    """The step of the checkpoint from which the workers resume; 0 for the script's start."""
    epoch: int
    """Number of the last view of the workers that end."""
    message: str
    severity: Severity | None
    has_lost_state: bool = False
    """The cause is a failure that the snapshots did not cover, not silent data corruption."""


@event(Kind.REVIEWED)
class Reviewed(Event):
    """The result of a rollback: which steps a faulty worker has corrupted."""

    first_wrong: int | None = None
    """The first repeated step that has given other weights."""
    doubtful_from: int | None = None
    """The first step that may still be corrupted; absent if none."""
    message: str
    severity: Severity | None


@event(Kind.REST)
class Rest(Event):
    """Crash-loop backoff: a new worker has to wait, as its predecessors failed soon after they joined."""

    worker_id: str
    node_id: str
    rest_s: float
    message: str


@event(Kind.DEATH)
class Death(Event):
    """A node has detected the death of a worker."""

    worker_id: str
    rank: int | None
    pid: int | None
    evidence: str
    """How its process has ended, such as `SIGKILL` or `exit code 1`, its error, or why it counts as dead."""
    silent_s: float = 0.0
    """For a worker that hung or was stopped: how long it had made no progress."""


class SilenceFields(TypedDict, total=False):
    """Field of `Death` for a worker that still lived."""

    silent_s: float


@event(Kind.SPARE)
class Spare(Event):
    """A standby is ready, was activated, or has ended."""

    worker_id: str
    pid: int | None
    node_id: str = recorded()
    what: str
    """`ready`, `activated` or `ended`."""
    local_rank: int | None = None
    """The local rank that it takes over; null unless it was activated."""


@event(Kind.WAITING)
class Waiting(Event):
    """The survivors begin to wait for replacements, or have waited. One records the beginning, and each the end."""

    step: int
    message: str
    severity: Severity | None
    waited_s: float | None = None
    """Seconds waited; null at the beginning of a wait."""


@event(Kind.REPLAYED)
class Replayed(Event):
    """A new worker or a resumed run has caught up."""

    step: int
    replayed: int
    """Number of replayed steps; it has skipped the others."""


@event(Kind.VARIABLES)
class Variables(Event):
    """A new worker or a resumed run has compared the script's variables with the others', or the checkpoint's."""

    restored: Sequence[str]
    """Paths of the values that differed, and are now the same."""
    different: Sequence[str]
    """Paths of the values that still differ."""


@event(Kind.METRICS)
class Metrics(Event):
    """Numbers logged by the script, each under its own name. A name such as `t` or `step` gets the prefix `logged/`."""

    step: int


@event(Kind.HELD_OUT)
class HeldOut(Event):
    """The model was evaluated on a set of held-out samples; written by one worker, perhaps again after a failure."""

    step: int
    """The last committed step; 0 before the training."""
    name: str
    """Name of the set: the file or the source of its task."""
    loss: float | None
    """Mean loss over all targets, without auxiliary losses; null if it is not finite."""
    accuracy: float | None = None
    """Share of the targets that got the highest score, from 0 to 1; absent unless the model scores classes."""
    perplexity: float | None = None
    """e to the power of the loss; absent unless the model is `gpt` or `transformers`."""
    samples: int


@event(Kind.CHECKPOINT)
class Checkpoint(Event):
    """A checkpoint is complete."""

    step: int
    path: str
    bytes: int


@event(Kind.MILESTONE_COMMAND)
class MilestoneCommand(Event):
    """`checkpoint.on_milestone` has ended for a milestone."""

    step: int
    path: str
    problem: str
    """Empty after a success."""


@event(Kind.RESUMED)
class Resumed(Event):
    """A worker begins from the checkpoint of an earlier run."""

    step: int
    path: str


@event(Kind.STAGES)
class Stages(Event):
    """The model has earlier stages."""

    earlier: Sequence[tuple[str, int, Sequence[str]]]
    """Each one's checkpoint, step, and what was kept beside the weights."""
    message: str
    severity: Severity | None


@event(Kind.PLACE)
class Placed(Event):
    """A pipeline begins at a place in its data; written by one worker."""

    step: int
    """The step before its first."""
    sources: Sequence[tuple[str, str, int, str, int]]
    """Each source's name, digest, size and key of its order, and the samples that were read of it; none in a plan."""
    narrowed: Sequence[tuple[int, int, str, int, int]] | None = None
    """Sources that lose files: index, first step, digest, size, and that epoch's last count."""
    checkpoint: str
    """The checkpoint that has this place, and in the next field the run that wrote it; empty in a new training."""
    run: str
    message: str
    severity: Severity | None


UNSAVED = "unsaved"
GROUP_FAILED = "group_failed"


@event(Kind.ERROR)
class Error(Event):
    """An error or a warning."""

    message: str
    severity: Severity | None
    """`error` or `warning`; other kinds of events also have `info`."""
    ended: bool | None = None
    """The node has left the job with this error."""
    is_warning: bool | None = None
    """True if the severity is `warning`."""
    reason: str | None = None
    """Kind of the error: `unsaved` for a checkpoint that was not written, `group_failed` for NCCL or gloo."""
    damaged: str | None = None
    """The corrupted state: `own shard`, `copy of shard` or `weights`; the next three fields give the exact place."""
    shard: int | None = None
    unit: int | None = None
    step: int | None = None


def message_line(event: Mapping[str, Any]) -> str:
    """Return the line that tells the user of an event with a severity."""
    who = "" if event.get("rank") is None else f"rank {event['rank']}: "
    prefixes = {Severity.INFO: "", Severity.WARNING: "warning: ", Severity.ERROR: f"error: {who}"}
    return f"{prefixes[severity_of(event)]}{event.get('message', '')}"
