"""The deterministic kernels of a loop: which attention its run has, and operations without one."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from elaswave.base.log import worker_log
from elaswave.core.member import Member
from elaswave.launch.worker.status import this_worker
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.gradients.saved_scales import take_attention
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.state.numerics import attention
from elaswave.state.numerics.exemptions import exemptions

ATTENTION = "attention"  # key in the states and positions of a run that has another one than torch's own
EXEMPTED = (
    "{name} has no deterministic kernel, and runs as under torchrun. The job stays elastic, but its results are not "
    "bitwise reproducible: a failure, or another run, may change the last digits"
)


class Kernels:
    """Chooses a run's deterministic attention, and warns of operations that aren't deterministic.

    Attributes:
        attention: the run's implementation of attention, such as FA3; empty for torch's or the script's own.
    """

    def __init__(
        self,
        member: Member,
        kept: KeptObjects,
        workers: ActiveWorkers,
        status: LoopStatus,
        on_noise: Callable[[], None],
    ) -> None:
        """Prepare the choice of deterministic attention, and listen for operations without a deterministic kernel."""
        self._member = member
        self._kept = kept
        self._workers = workers
        self._status = status
        self._on_noise = on_noise
        self.attention = ""
        self._loaded_attention = ""
        self._exempted = ""  # the first operation without a deterministic kernel that this worker has run
        self._has_told_of_exempted = False
        exemptions.on_use = self._note_exempted

    def begin_loop(self) -> None:
        """Note which attention the script's loaded optimizer states name, for `begin_run`.

        In an unedited script, also let operations run that have no deterministic kernel.
        """
        self._loaded_attention = take_attention(self._kept.optimizers)
        if this_worker.is_unedited:
            exemptions.install()

    def close(self) -> None:
        """Switch deterministic attention off, and stop watching for nondeterministic operations."""
        attention.deactivate()
        self.attention = ""
        exemptions.on_use = None

    # -- a run keeps the attention with which it has begun ---------------------------------------------------------

    def begin_run(self, *, has_loaded_scales: bool) -> None:
        """Choose the deterministic attention implementation for a run that doesn't resume from a saved position.

        If the script has loaded optimizers that `job.save` has written, it is the one that they name.
        """
        if has_loaded_scales:
            self._adopt(self._loaded_attention)
        else:
            self._activate(None, warns=self._workers.is_first)

    def marks(self) -> dict[str, str]:
        """Return the entry for a state or a position that names the run's attention, unless that is torch's own.

        A new worker or a later run gives it to `adopt_marks`.
        """
        return {ATTENTION: self.attention} if self.attention else {}

    def adopt_marks(self, saved: Mapping[str, Any]) -> None:
        self._adopt(saved.get(ATTENTION, ""))

    def _adopt(self, name: str) -> None:
        """Switch to the attention that a saved run has used, and warn if this worker can't have it."""
        if name != self.attention:
            self._activate(name, warns=self._workers.is_first or not self._status.is_initial_worker)

    def _activate(self, stored: str | None, *, warns: bool) -> None:
        if self._member.is_exact:
            self.attention = attention.choose(self._member.device, stored, warns=warns)

    # -- operations without a deterministic kernel -------------------------------------------------------------------

    def _note_exempted(self, name: str, is_on_device: bool) -> None:
        """Record that an operation without a deterministic kernel has run; on a device, results then count as noisy."""
        self._exempted = self._exempted or name
        if is_on_device:
            self._on_noise()

    def report(self) -> str | None:
        """Return this worker's first operation without a deterministic kernel; empty if none, None once that was told.

        The other members get it in every pass, as any worker may be the only one with such an operation.
        """
        return None if self._has_told_of_exempted else self._exempted

    def learn(self, reports: Sequence[str | None]) -> None:
        """Take all workers' `report`, and warn once of an operation without a deterministic kernel on any of them."""
        name = next(filter(None, reports), "")
        if name and None not in reports and self._workers.is_first:  # None: a worker knows that the user was warned
            worker_log.warning(EXEMPTED.format(name=name))
        self._has_told_of_exempted = bool(name) or None in reports
