"""Decides whom a primary refuses: nodes beyond the limit, incompatible workers, and workers that come too late."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from elaswave.base.topology import View
from elaswave.control.detector import Standing
from elaswave.control.primary.membership import Send, counted
from elaswave.control.primary.roll import Node, Roll, Tenure
from elaswave.control.protocol import messages as msg

# Whether two workers can train together (pure): a digest covers everything that affects the result. Besides it each
# worker sends versions, such as `torch`, and some inputs of the digest: settings by their dotted keys, and `data set`,
# `script text`, `argument NAME`, `parameter NAME` and `all parameters`.

DATA = "data set"
SCRIPT = "script text"
PARAMETERS = "all parameters"
DEVICE = "device"
DENORMALS = "denormals"  # told by a worker whose processor can't flush them
CUT = "and more"  # sent by a worker that has left out names for lack of space
SHOWN_MAX = 3  # differences named in the error; many have the same cause
_GROUPS = "optimizer.groups."
_RATES = "optimizer.rates."
_CLASS = "optimizer.class"
_OPTIONS = {"lr": "learning rate", "weight_decay": "weight decay"}


def mismatch(reference: msg.Join, join: msg.Join, worker_id: str, *, formed: bool = True) -> str | None:
    """Why a worker can't train with `reference`, and the remedy; `formed`: that is a member, not the first newcomer."""
    ours = reference.versions
    theirs = join.versions
    there = "in the job" if formed else "on the first worker"
    names = _differing(ours, theirs)
    if DEVICE in names and DEVICE in ours and DEVICE in theirs:
        return (
            f"worker {worker_id} computes on {theirs[DEVICE]}, the job on {ours[DEVICE]}: their results differ "
            "in some bits; use the same kind of device everywhere, such as training.device = 'cpu'"
        )
    if DENORMALS in names:
        one, other = ("can't", "can") if DENORMALS in theirs else ("can", "can't")
        return (
            f"the processor of worker {worker_id} {one} flush denormals to zero, those {there} {other}: they "
            "give other bits; use the same kind everywhere, or training.denormals = 'keep'"
        )
    for name in (name for name in names if "." not in name and " " not in name):
        return (
            f"worker {worker_id} runs {name} {theirs.get(name, '(unknown)')}, the job runs {name} "
            f"{ours.get(name, '(unknown)')}; install the same {name} on all hosts"
        )
    if reference.config_digest == join.config_digest:
        return None
    if names == [DATA]:
        others = "the job's workers" if formed else "others"
        return (
            f"the data set has other samples on this worker than on {others}. It may be split by rank, drawn at random "
            "without a seed, or read from another file. Pass the whole data set, the same on every worker: elaswave "
            "distributes it"
        )
    causes = _causes(names)
    shown = [_difference(name, ours.get(name), theirs.get(name), there) for name in causes[:SHOWN_MAX]]
    if len(causes) > SHOWN_MAX:
        shown.append(f"{len(causes) - SHOWN_MAX} more differences")
    if not shown:
        shown.append(f"it has another configuration ({join.config_digest[:12]}, not {reference.config_digest[:12]})")
    return f"this worker cannot train with the others: {'; '.join(shown)}. {_remedy(causes, formed=formed)}"


def _differing(ours: Mapping[str, str], theirs: Mapping[str, str]) -> list[str]:
    known = ours.keys() & theirs.keys() if CUT in ours or CUT in theirs else ours.keys() | theirs.keys()
    return sorted((name for name in known if ours.get(name) != theirs.get(name)), key=lambda n: (_place(n), n))


def _place(name: str) -> int:
    """Sort key: the user's own settings come before values that follow from them."""
    follows = (_CLASS, _GROUPS, _RATES, "parameter ", PARAMETERS, SCRIPT, DATA)
    place = next((number for number, start in enumerate(follows) if name.startswith(start)), -1)
    return place + 2 if place >= 0 else int(name.startswith("argument "))


def _causes(names: Sequence[str]) -> list[str]:
    started = [name.split(" ")[0].split(".")[0] for name in names]
    chosen = any(name.startswith("optimizer.") and not name.startswith((_CLASS, _GROUPS, _RATES)) for name in names)
    return [
        name
        for name in names
        if not (chosen and name.startswith((_CLASS, _GROUPS, _RATES)))
        and not (name.startswith(_RATES) and any(other.startswith(_GROUPS) for other in names))
        and not (name == PARAMETERS and "parameter" in started)
    ]


def _difference(name: str, ours: str | None, theirs: str | None, there: str) -> str:
    if name == DATA:
        return "its data set has other samples"
    if name == SCRIPT:
        return "its script has another text (was it edited since the start?)"
    if name == PARAMETERS:
        return "its model has other parameters"
    kind, _, rest = name.partition(" ")
    if kind == "parameter":
        return f"parameter {rest} of the model {_shape(theirs)} here, {_shape(ours)} {there}"
    if kind == "argument":
        return f"{name} is {theirs or 'not given'} here, {ours or 'not given'} {there}"
    return f"{_setting(name)} is {theirs or 'its default'} here, {ours or 'its default'} {there}"


def _shape(shape: str | None) -> str:
    return f"has the shape {shape}" if shape else "is missing"


def _setting(name: str) -> str:
    if name.startswith(_GROUPS):
        group, _, option = name.removeprefix(_GROUPS).partition(".")
        return f"the {_OPTIONS.get(option, option)} of parameter group {group}"
    if name.startswith(_RATES):
        return f"the learning rate of step {name.removeprefix(_RATES)}"
    return "the optimizer" if name == _CLASS else name


def _remedy(names: Sequence[str], *, formed: bool) -> str:
    remedies = ["Start every worker with the same script, arguments and settings"]
    if formed:
        remedies.append("to start a separate job, use another port in --rdzv-endpoint")
    if any(name.startswith("argument ") for name in names):
        remedies.append("list arguments that may differ in ELASWAVE_MAY_DIFFER, on every node")
    elif SCRIPT not in names:
        remedies.append("give a seed to whatever the script draws at random before it trains")
    return "; ".join(remedies)


NEWCOMERS_MAX = 1024  # limit of new nodes whose first request is remembered


def _holders(now: float, hello: msg.NodeHello, roll: Roll) -> list[Node]:
    """Nodes that count towards the limit: not those that are leaving, nor an earlier node of the newcomer's process.

    If all are leaving, they do count: the job is being stopped, and the newcomer belongs to another one.
    """

    process = (hello.node.host_id, hello.node.pid, hello.node.started_ticks)
    there = [
        node
        for node in roll.nodes.values()
        if roll.standing(now, node) not in (Standing.GONE, Standing.UNKNOWN)
        and (node.entry.host_id, node.entry.pid, node.entry.started_ticks) != process
    ]
    return [node for node in there if not node.connected or node.report.expected_workers] or there


def _refusal(hello: msg.NodeHello, terms: msg.Terms, nodes: int, primary: msg.NodeEntry) -> str:
    host, port = primary.address
    shown = f"[{host}]" if ":" in host else host
    free = port + 1 if port < 65535 else port - 1
    if nodes >= terms.max_nodes:
        why = f"it has {counted(nodes, 'node')}, and its --nnodes allows no more"
    else:
        why = f"it has {counted(nodes, 'node')}, and --nnodes of this node allows at most {hello.max_nodes}"
    return (
        f"another job runs at {shown}:{port}, and this node cannot join it: {why}. That job started "
        f"{_time(terms.started)}, its agent is process {primary.pid}, its run folder {terms.folder or 'is not known'}. "
        f"To start a separate job, use another port, such as --rdzv-endpoint={shown}:{free}. To start several nodes of "
        "one job, give all of them a range, such as --nnodes=1:8"
    )


def _time(stamp: str) -> str:
    if len(stamp) != len("20260131-235959"):
        return "earlier"
    day, time = stamp.split("-")
    return f"at {day[:4]}-{day[4:6]}-{day[6:]} {time[:2]}:{time[2:4]}:{time[4:]} UTC"


@dataclass(slots=True)
class Admission:
    min_nodes: int = 1  # how many nodes the job needs to form
    refused: set[str] = field(default_factory=set)  # ids of the workers that were refused, fenced or dismissed
    _reference: msg.Join | None = None
    _checked: set[str] = field(default_factory=set)
    _asks_since: dict[str, float] = field(default_factory=dict)  # when a new node has first asked to join

    def answer(self, now: float, hello: msg.NodeHello, tenure: Tenure, roll: Roll) -> msg.Turned | msg.Redirect | None:
        """The reply to a node that is not admitted, or not yet; None when it is.

        The upper end of `--nnodes` holds as the job's first node has it, and as the new node has it. A dead node may
        count as alive for a while, and its replacement must not be refused during that time. So a new node is refused
        only after all current nodes have sent a heartbeat since its first request; until then it asks again.
        """
        listed = hello.roster.nodes if hello.roster is not None else ()
        node_id = hello.node.node_id
        if hello.roster is not None and tenure.view is not None and hello.roster.lineage != tenure.kept.lineage:
            reason = f"node {node_id} belongs to another job of this name; stop it, or use another --rdzv-id"
            return msg.Turned(turn=msg.Turn.REFUSED, reason=reason)
        limit = min(tenure.kept.terms.max_nodes, hello.max_nodes)
        holders = _holders(now, hello, roll)
        if node_id in roll.nodes or any(entry.node_id == node_id for entry in listed) or len(holders) < limit:
            self._asks_since.pop(node_id, None)
            return None
        if len(self._asks_since) >= NEWCOMERS_MAX:
            del self._asks_since[next(iter(self._asks_since))]
        since = self._asks_since.setdefault(node_id, now)
        own = roll.nodes[roll.own_id].entry
        if sum(roll.heard_since(node, since) for node in holders) < limit:
            return msg.Redirect(hint=own.address)
        del self._asks_since[node_id]
        return msg.Turned(turn=msg.Turn.REFUSED, reason=_refusal(hello, tenure.kept.terms, len(holders), own))

    def check(self, roll: Roll, *, formed: bool) -> list[Send]:
        """Refuse workers that are incompatible with the members, or with the first worker while there are none.

        A node without members is refused as a whole, and marked as gone. If the job has not formed yet and can't
        without that node, all are refused, so that the user sees the error at once.
        """
        reported = roll.workers()
        if self._reference is None:
            ordered = sorted((worker for _, worker in reported), key=lambda worker: not worker.member)
            self._reference = ordered[0].join if ordered else None
        self._checked &= {worker.worker_id for _, worker in reported}  # keeps the set from growing for ever
        old = {node_id for node_id, worker in reported if worker.member}
        out = list[Send]()
        reasons = dict[str, str]()
        for node_id, worker in reported:
            if worker.member or worker.worker_id in self._checked or self._reference is None:
                continue
            self._checked.add(worker.worker_id)
            reason = mismatch(self._reference, worker.join, worker.worker_id, formed=formed)
            if reason is None:
                continue
            self.refused.add(worker.worker_id)
            if node_id in old:
                out.append(Send(node_id, msg.Turned(turn=msg.Turn.REFUSED, reason=reason, worker_id=worker.worker_id)))
            else:
                reasons.setdefault(node_id, reason)
        if reasons and not formed and _too_few(roll, reasons.keys(), self.min_nodes):
            reasons = dict.fromkeys((node_id for node_id, _ in roll.connected()), next(iter(reasons.values())))
        for node_id in reasons.keys() - {roll.own_id}:
            roll.gone(node_id)  # so that nothing waits for its workers
        return out + [
            Send(node_id, msg.Turned(turn=msg.Turn.REFUSED, reason=reason)) for node_id, reason in reasons.items()
        ]

    def turn_away(self, view: View, reported: list[tuple[str, msg.WorkerRecord]]) -> list[Send]:
        """Turn away members of older views that reconnect too late, and workers that join after the last step."""
        members = set(view.worker_ids())
        out = []
        for node_id, worker in reported:
            worker_id = worker.worker_id
            if worker_id in members or worker_id in self.refused or not (worker.member or view.finished):
                continue
            self.refused.add(worker_id)
            turn = msg.Turn.DISMISSED
            reason = "the job has done its last step"
            if worker.member:
                turn = msg.Turn.FENCED
                reason = f"view {view.epoch} does not contain worker {worker_id}"
            out.append(Send(node_id, msg.Turned(turn=turn, reason=reason, worker_id=worker_id)))
        return out


def _too_few(roll: Roll, refused: Collection[str], min_nodes: int) -> bool:
    there = [node_id for node_id, standing in roll.standings.items() if standing is Standing.LIVE]
    return len(there) >= min_nodes > len(set(there) - set(refused))
