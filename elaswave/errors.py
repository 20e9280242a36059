"""Every error that elaswave raises on purpose."""

from collections.abc import Callable
from enum import Enum
from typing import Self, TypeGuard


class ElasWaveError(Exception):
    """Base class of all errors that ElasWave raises on purpose; its subclasses are in `elaswave.errors`."""


class ConfigError(ElasWaveError, ValueError):
    """A wrong setting or argument: its dotted path, such as ``training.micro_batch_size``, its value, and a remedy."""

    for_frameworks = ""  # the same for a script that doesn't use ElasWave's API, if the message speaks of that

    def __init__(self, key: str, value: object, remedy: str) -> None:
        shown = value.value if isinstance(value, Enum) else list(value) if isinstance(value, tuple) else value
        super().__init__(f"{key} = {shown!r}: {remedy}")
        self.key = key
        self.value = value
        self.remedy = remedy
        self.explanation = remedy  # all of the message behind the value

    def or_for_frameworks(self, message: str) -> Self:
        """Set the message that is shown to a script that doesn't use ElasWave's API, and return this error."""
        self.for_frameworks = message
        return self

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...], dict[str, object]]:
        """Make the error picklable, so that another process can raise it."""
        return type(self), (self.key, self.value, self.remedy), vars(self)


class _Refusal(ElasWaveError):
    """An error that must take effect even if an unedited script catches it."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        if on_refusal is not None:
            on_refusal(self)


class NotElastic(ConfigError, _Refusal):
    """The script is valid, but does something that is not elastic; `reason` says why, and `remedy` what to do.

    An unedited script that gets it in its first steps falls back: it begins again, and restarts after a failure.
    """

    def __init__(self, key: str, value: object, reason: str, remedy: str) -> None:
        super().__init__(key, value, with_remedy(reason, remedy))
        self.reason = reason
        self.remedy = remedy

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...], dict[str, object]]:
        return type(self), (self.key, self.value, self.reason, self.remedy), vars(self)


on_refusal: Callable[[ElasWaveError], None] | None = None  # set in the worker of an unedited script


class WorkersDiffer(ConfigError):
    """Workers that must have the same value have different ones, so they can't train together."""


class LaunchError(ElasWaveError):
    """The job could not start, or has failed: too few workers, or repeated failures in the same step."""


class Differs(LaunchError, _Refusal):
    """A new worker has diverged from the others: they continue without it, and it is not replaced."""


class Faulty(Differs):
    """This worker's processor silently corrupts data: the others continue, and its device is excluded."""


class ProtocolError(ElasWaveError):
    """A peer violated the protocol; its connection is closed."""


class AuthenticationError(ProtocolError):
    """A peer does not know the job's secret."""


class TlsError(AuthenticationError):
    """One side of a connection has no TLS, or no certificate that the other accepts."""


class RefusedError(_Refusal):
    """The primary refused this worker; restarting it would not help."""


class PeerLost(ElasWaveError):
    """A worker has failed. Every blocked operation raises this at once; `epoch` is the number of the next view."""

    def __init__(self, epoch: int) -> None:
        super().__init__(f"a worker has failed; view {epoch} replaces the current one")
        self.epoch = epoch


class Dismissed(ElasWaveError):
    """A spare or new worker is not needed, as the job has finished or this node leaves; it may exit with 0."""


class Overtaken(ElasWaveError):
    """The other workers have finished the training that this new one was about to join, and are in a later one."""


class Interrupted(SystemExit, KeyboardInterrupt):
    """Ctrl-C has stopped the job after a whole step. Unless the script catches it, its process ends quietly."""


class Fenced(ElasWaveError):
    """This process was declared dead, or has lost the connection to the majority, and must stop."""


class DeadlineExceeded(ElasWaveError, TimeoutError):
    """A wait reached its deadline."""


class NumericsError(ElasWaveError):
    """A loss or a gradient is infinite or not a number, or the norm of all gradients is too large."""

    @classmethod
    def of_gradient(cls, magnitude: float, micro_batch: int) -> Self:
        """Create the error for a micro-batch whose gradient has this magnitude, with advice on finding the cause."""
        remedy = "check the model and the loss for a division by 0 or a root of 0, or lower optimizer.lr"
        problem = f"micro-batch {micro_batch} has a gradient of {magnitude:g}; {remedy}"
        return cls(f"{problem}. torch.autograd.set_detect_anomaly(True) names the operation")


class CorruptState(ElasWaveError):
    """Two holders of the same state disagree, and no intact snapshot is left."""


class Damaged(CorruptState):
    """A worker's shard differs from the committed one; it is restored from a snapshot."""


class LacksMemory(Damaged):
    """A job's only worker has run out of memory in a step; it restores the last committed one, and plans again."""


class Unrecoverable(ElasWaveError):
    """A shard and all its snapshots are lost; the message names what was lost, and where to resume."""


class BenchError(ElasWaveError):
    """A contender of a benchmark failed or timed out, so nothing was measured."""


def with_remedy(reason: str, remedy: str) -> str:
    """Join a reason and its remedy into one message.

    A remedy that begins with a capital consists of whole sentences, and follows a period; any other follows a
    semicolon.
    """
    return f"{reason}{'.' if remedy[:1].isupper() else ';'} {remedy}"


def is_failure(error: BaseException | None) -> TypeGuard[BaseException]:
    """Return whether a script that ended with `error` has failed. `sys.exit()` and `sys.exit(0)` are no failures."""
    return error is not None and not (isinstance(error, SystemExit) and not error.code)
