"""Every error that elaswave raises on purpose."""

from enum import Enum
from typing import Self, TypeGuard


class ElasWaveError(Exception):
    """Base class of all errors that elaswave raises on purpose."""


class ConfigError(ElasWaveError, ValueError):
    """A wrong setting or argument: its dotted path, such as ``training.micro_batch_size``, its value, and a remedy."""

    def __init__(self, key: str, value: object, remedy: str) -> None:
        shown = value.value if isinstance(value, Enum) else list(value) if isinstance(value, tuple) else value
        super().__init__(f"{key} = {shown!r}: {remedy}")
        self.key = key
        self.value = value
        self.remedy = remedy

    def __reduce__(self) -> tuple[type[Self], tuple[str, object, str]]:
        """Make the error picklable, so that another process can raise it."""
        return type(self), (self.key, self.value, self.remedy)


class WorkersDiffer(ConfigError):
    """Workers that must have the same value have different ones, so they can't train together."""


class LaunchError(ElasWaveError):
    """The job could not start, or has failed: too few workers, or members were lost in the same step each time."""


class Differs(LaunchError):
    """A new worker does something else than the others: they go on without it, and no other one takes its place."""


class Faulty(Differs):
    """This worker's processor computes wrong results: the others go on, and no other worker gets its place."""


class ProtocolError(ElasWaveError):
    """A peer violated the protocol; its connection is closed."""


class AuthenticationError(ProtocolError):
    """A peer does not know the job's secret."""


class TlsError(AuthenticationError):
    """One side of a connection has no TLS, or no certificate that the other accepts."""


class RefusedError(ElasWaveError):
    """The primary refused this worker; restarting it would not help."""


class PeerLost(ElasWaveError):
    """A member of the current view died; every blocked operation raises this at once, with the next view's epoch."""

    def __init__(self, epoch: int) -> None:
        super().__init__(f"a member was lost; view {epoch} replaces the current one")
        self.epoch = epoch


class Dismissed(ElasWaveError):
    """A spare or newcomer is not needed, as the job is finished or this node leaves it; the process may exit with 0."""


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
        remedy = "check the model and the loss for a division by 0 or a root of 0, or lower optimizer.lr"
        problem = f"micro-batch {micro_batch} has a gradient of {magnitude:g}; {remedy}"
        return cls(f"{problem}. torch.autograd.set_detect_anomaly(True) names the operation")


class CorruptState(ElasWaveError):
    """Two holders of the same state disagree, and no good copy is left."""


class Damaged(CorruptState):
    """A member's part of the state differs from the committed one; the members restore it from copies."""


class Unrecoverable(ElasWaveError):
    """State and all its copies are lost; the message names what was lost, and where to resume."""


class BenchError(ElasWaveError):
    """A contender of a benchmark failed or timed out, so nothing was measured."""


def is_failure(error: BaseException | None) -> TypeGuard[BaseException]:
    """Whether a script that ended with this has failed: `sys.exit()` and `sys.exit(0)` are no errors."""
    return error is not None and not (isinstance(error, SystemExit) and not error.code)
