"""Checks whether two workers can train together, and if not, says what differs.

A digest covers everything that affects the result. Besides it each worker sends versions, such as `torch`, and some
inputs of the digest: settings by their dotted keys, and `data set`, `script text`, `argument NAME`, `parameter NAME`
and `all parameters`.
"""

from collections.abc import Mapping, Sequence

from elaswave.base.topology import is_loopback
from elaswave.control.protocol import messages as msg

DATA = "data set"
SCRIPT = "script text"
PARAMETERS = "all parameters"
DEVICE = "device"
DENORMALS = "denormals"  # told by a worker whose processor can't flush them
CUT = "and more"  # sent by a worker that has left out names for lack of space
RESTARTING = "processes"  # in the address of a node that joins in place of its processes, as they aren't elastic
SHOWN_MAX = 3  # differences named in the error; many have the same cause
_GROUPS = "optimizer.groups."
_RATES = "optimizer.rates."
_CLASS = "optimizer.class"
_OPTIONS = {"lr": "learning rate", "weight_decay": "weight decay"}


def mismatch(reference: msg.Join, join: msg.Join, worker_id: str, *, formed: bool = True) -> str | None:
    """Return why a worker can't train with `reference`, and the remedy; None if it can.

    `formed` says that `reference` is a member of the job, not just the first newcomer.
    """
    if (RESTARTING in reference.address) != (RESTARTING in join.address):
        return "the script is elastic on some hosts only; the output of the others says why it isn't there"
    if loopback := _loopback_between_hosts(reference.address, join.address):
        return (
            f"worker {worker_id} is on another host than the job's first one, and one of the two listens at "
            f"{loopback}, which only its own host can reach. On all hosts, leave out elasticity.bind or give the "
            "address of an interface, and name a host in --rdzv-endpoint that all can reach"
        )
    expected = reference.versions
    actual = join.versions
    in_reference = "in the job" if formed else "on the first worker"
    names = _differing(expected, actual)
    if DEVICE in names and DEVICE in expected and DEVICE in actual:
        return (
            f"worker {worker_id} computes on {actual[DEVICE]}, the job on {expected[DEVICE]}: their results differ "
            "in some bits; use the same kind of device everywhere, such as training.device = 'cpu'"
        )
    if DENORMALS in names:
        worker_can, others_can = ("can't", "can") if DENORMALS in actual else ("can", "can't")
        return (
            f"the processor of worker {worker_id} {worker_can} flush denormals to zero, those {in_reference} "
            f"{others_can}: results would differ; use the same kind everywhere, or training.denormals = 'keep'"
        )
    libraries = [name for name in names if "." not in name and " " not in name]  # as `torch`, unlike all settings
    if libraries:
        name = libraries[0]
        return (
            f"worker {worker_id} runs {name} {actual.get(name, '(unknown)')}, the job runs {name} "
            f"{expected.get(name, '(unknown)')}; install the same {name} on all hosts"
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
    shown = [_difference(name, expected.get(name), actual.get(name), in_reference) for name in causes[:SHOWN_MAX]]
    if len(causes) > SHOWN_MAX:
        shown.append(f"{len(causes) - SHOWN_MAX} more differences")
    if not shown:
        shown.append(f"it has another configuration ({join.config_digest[:12]}, not {reference.config_digest[:12]})")
    return f"this worker cannot train with the others: {'; '.join(shown)}. {_remedy(causes, formed=formed)}"


def _loopback_between_hosts(first: Mapping[str, object], second: Mapping[str, object]) -> str:
    """Return the loopback address at which one of two workers on different hosts listens; empty if there is none."""
    if first.get("host_id") != second.get("host_id"):
        for address in (first, second):
            match address.get("tcp"):
                case [str(host), *_] if is_loopback(host):
                    return host
    return ""


def _differing(expected: Mapping[str, str], actual: Mapping[str, str]) -> list[str]:
    """Return the names whose values differ, likely causes first. If a side was cut short, compare only shared names."""
    comparable = (
        expected.keys() & actual.keys() if CUT in expected or CUT in actual else expected.keys() | actual.keys()
    )
    return sorted(
        (name for name in comparable if expected.get(name) != actual.get(name)), key=lambda n: (_cause_order(n), n)
    )


def _cause_order(name: str) -> int:
    """Return a sort key that puts the user's own settings before the values that follow from them."""
    later = ("argument ", _CLASS, _GROUPS, _RATES, "parameter ", PARAMETERS, SCRIPT, DATA)
    return next((order for order, start in enumerate(later, start=1) if name.startswith(start)), 0)


def _causes(names: Sequence[str]) -> list[str]:
    """Return the differences, without those that follow from another one."""
    built_optimizer = (_CLASS, _GROUPS, _RATES)
    consequences = list[str]()
    if any(name.startswith("optimizer.") and not name.startswith(built_optimizer) for name in names):
        consequences += built_optimizer
    if any(name.startswith(_GROUPS) for name in names):
        consequences.append(_RATES)
    if any(name.startswith("parameter ") for name in names):
        consequences.append(PARAMETERS)
    return [name for name in names if not name.startswith(tuple(consequences))]


def _difference(name: str, expected: str | None, actual: str | None, in_reference: str) -> str:
    """Describe one difference between a refused worker (`actual`) and the others (`expected`) for the user.

    `in_reference` is the phrase for the others, such as "in the job".
    """
    if name == DATA:
        return "its data set has other samples"
    if name == SCRIPT:
        return "its script has another text (was it edited since the start?)"
    if name == PARAMETERS:
        return "its model has other parameters"
    kind, _, rest = name.partition(" ")
    if kind == "parameter":
        return f"parameter {rest} of the model {_shape(actual)} here, {_shape(expected)} {in_reference}"
    if kind == "argument":
        return f"{name} is {actual or 'not given'} here, {expected or 'not given'} {in_reference}"
    return f"{_setting(name)} is {actual or 'its default'} here, {expected or 'its default'} {in_reference}"


def _shape(shape: str | None) -> str:
    return f"has the shape {shape}" if shape else "is missing"


def _setting(name: str) -> str:
    """Return the words by which a message names a setting, such as "the learning rate of parameter group 0"."""
    if name.startswith(_GROUPS):
        group, _, option = name.removeprefix(_GROUPS).partition(".")
        return f"the {_OPTIONS.get(option, option)} of parameter group {group}"
    if name.startswith(_RATES):
        return f"the learning rate of step {name.removeprefix(_RATES)}"
    return "the optimizer" if name == _CLASS else name


def _remedy(names: Sequence[str], *, formed: bool) -> str:
    """Return the advice for a worker that is refused as these settings differ; `formed`: the job has begun."""
    remedies = ["Start every worker with the same script, arguments and settings"]
    if formed:
        remedies.append("to start a separate job, use another port in --rdzv-endpoint")
    if any(name.startswith("argument ") for name in names):
        remedies.append("list arguments that may differ in ELASWAVE_MAY_DIFFER, on every node")
    elif SCRIPT not in names:
        remedies.append("give a seed to whatever the script draws at random before it trains")
    return "; ".join(remedies)
