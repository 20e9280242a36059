"""One worker of a job, for every engine: its agent, its transport to the other workers, and its current view."""

import os
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Unpack

import torch

from elaswave.base import device, device_copies
from elaswave.base.background_writes import background
from elaswave.base.device import Usage
from elaswave.base.kernels import in_torch
from elaswave.base.profiler import profiled
from elaswave.base.topology import View
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.torch_group import check
from elaswave.config import DEEPSPEED_MODEL_NAME, Collectives, Config, Numerics, ScriptState
from elaswave.config.readers import watch
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.client import Client
from elaswave.core.collective_backend import CollectiveBackend
from elaswave.core.final_barrier import FinalBarrier
from elaswave.core.folder_trial import FolderTrial
from elaswave.core.identity import Offer, cpu_limits, digest_of, readable_settings
from elaswave.core.interim import InterimMembership
from elaswave.core.leaving import Leaving
from elaswave.core.loop_body import LoopBody
from elaswave.core.main_role import MainRole
from elaswave.core.member_core import MemberCore, device_of
from elaswave.core.ownership import CheckpointLeases
from elaswave.core.replacements import Timings
from elaswave.core.restart import Restart
from elaswave.core.views import Recovery
from elaswave.core.waiting import show_progress
from elaswave.errors import ConfigError, Dismissed, Faulty
from elaswave.launch.bootstrap import EXIT_DIFFERS, EXIT_FENCED, EXIT_REFUSED
from elaswave.launch.worker import arrival, exit_report, successor
from elaswave.launch.worker.exit_report import exit_status_of, report_of
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import Error, Left, Metrics, PassFields, Span
from elaswave.run.events import Phase, Recorder, Severity, StepPart, as_fields
from elaswave.run.run_folder import mark_begun
from elaswave.run.telling import tell_warning
from elaswave.state.numerics import threads
lazy from elaswave.core.milestones.commands import MilestoneCommands
lazy from elaswave.state.numerics import masked_attention  # workers on CPUs don't load it

QUEUED_PASSES_MAX = 4  # passes that may be queued on a device
ANNOUNCE_SHARE = 0.125  # a worker that computes tells the others so after this share of the longest wait for it
COMPUTING_PARTS = (StepPart.FORWARD, StepPart.BACKWARD)  # parts of a step in which a worker computes
Probe = Callable[[int, str, Any], None]
"""A hook called with (step, point, member) at every part of a step and phase of a recovery; it may inject a fault
there."""


def _is_first_process(client: Client) -> bool:
    """Return whether this process is the main worker before the training begins; without a launcher, it is."""
    is_alone = client.fileno() is None  # only a launched worker has a socket to an agent
    return is_alone or arrival.starts_as_main()


class Member(MemberCore):
    """One worker of a job: its connections (see `joining.connect`), its engine, and its progress.

    It adds to `MemberCore` the parts that are built on that: checkpoints, restarts, leaving, and the main worker.
    Others read its attributes, and change them only through its methods, or through those of its parts.

    Attributes:
        given_config: the config as the user has given it; engines put their own values into `config`.
        interim_membership: what this process keeps from its last training; None if this is its first.
        starts_as_main: this is the main worker until the training begins.
        stays_in_job: the training has ended, and this process is still a member.
        last_step: the step after which the job ends: `training.steps`, unless the script leaves its loop earlier.
    """

    def __init__(
        self,
        config: Config,
        client: Client,
        communicator: Communicator,
        recorder: Recorder,
        probe: Probe | None = None,
        membership: InterimMembership | None = None,
    ) -> None:
        """Set up a worker for one training, and subscribe it to new views; its engine is chosen later.

        Args:
            client: the connection to the node's agent.
            communicator: the built-in transport to the other workers.
            recorder: where events go.
            probe: a hook that may inject a fault at each part of a step or phase of a recovery.
            membership: what this process has kept from the script's previous training, if any.
        """
        arrival.on_join()
        super().__init__(config, client, communicator, recorder, membership)
        self.given_config = config
        self._probe = probe
        self.body = LoopBody()
        self.loss = float("nan")
        self.last_step = config.training.steps
        self.checkpoints = Checkpoints(config, self.run_folder, recorder)
        self.checkpoints.call_while_waiting(partial(show_progress, self))
        self.ownership = CheckpointLeases(client, self.checkpoints.run)
        if self.checkpoints.are_on and config.checkpoint.folder and self.checkpoints.folder is not None:
            self.ownership.add_folder(self.checkpoints.folder)
        self.folder_trial = FolderTrial(self, self.checkpoints)
        self.interim_membership = membership
        self.stays_in_job = False
        self.starts_as_main = _is_first_process(client) if membership is None else membership.is_main
        self.main_role = MainRole()
        successor.setup.is_explicit = config.elasticity.script_state is ScriptState.EXPLICIT
        successor.setup.is_of_main = self.starts_as_main
        if membership is not None or not successor.setup.is_running:
            successor.begin_setup(self.training_index)
        self._offer = None if membership is None else membership.offer
        self.last_recovery: Recovery | None = None if membership is None else membership.last_recovery
        self._is_on_one_machine = False
        self._replayed_size = 0
        self._announced_s = recorder.clock.monotonic()
        self.is_in_with_block = False
        self.error_at_loop_exit: Exception | None = None  # occurred while the script left its loop
        self.leaving = Leaving()
        has_command = bool(config.checkpoint.on_milestone)
        self.milestones = MilestoneCommands(self, self.checkpoints, self.leaving) if has_command else None
        self.timings = Timings(recorder.clock)
        self.part_fields: PassFields = {}  # details of the current part of a step, for faults that name them
        self._flushes_denormals = False  # the process flushes denormals to zero until it leaves the job
        self._passes: deque[torch.Event] = deque()
        self.slow_down: Callable[[float], None] | None = None  # an injected fault: makes a pass of this duration slower
        kind = config.elasticity.collectives
        self.collective_backend = CollectiveBackend(kind, communicator, recorder, self.run_folder)
        self.restart = Restart(self, self.checkpoints, self.collective_backend.faults)
        if kind not in (Collectives.AUTO, Collectives.LINKS):
            if config.model.name == DEEPSPEED_MODEL_NAME:
                why = "the DeepSpeed engine uses the built-in transport; leave this out"
                raise ConfigError("elasticity.collectives", str(kind), why)
            check(kind, device.choose(config.training.device, 0))
        communicator.watcher = self.liveness
        communicator.is_interrupted_since = client.is_interrupted_since
        self.finish_line = FinalBarrier(self)
        self.liveness.check_peers = self.finish_line.check_not_crossed
        client.on_view = self._on_view
        if membership is None and (control := client.fileno()) is not None:
            communicator.attach(control, client.on_readable)

    def set_loss(self, loss: float) -> None:
        """Set the mean loss of the last committed step."""
        self.loss = loss

    def set_replayed_size(self, size: int) -> None:
        """Set the number of workers that had computed the step which this worker replays."""
        self._replayed_size = size

    def set_body(self, body: LoopBody) -> None:
        self.body = body

    def set_slowdown(self, slow_down: Callable[[float], None] | None) -> None:
        """Inject a fault that gets the duration of each pass, and makes it longer; None ends it."""
        self.slow_down = slow_down

    def flush_denormals(self) -> None:
        """Flush denormals to zero; `close` turns that off again, unless it was on before."""
        if not self._flushes_denormals:
            self._flushes_denormals = not threads.are_flushed()
            threads.flush(True, self.device)

    def note_recovery(self, recovery: Recovery) -> None:
        self.last_recovery = recovery

    def note_machines(self, *, is_only_one: bool) -> bool:
        """Record whether all members are on one machine; return whether they have just come to be."""
        is_news = is_only_one and not self._is_on_one_machine
        self._is_on_one_machine = is_only_one
        return is_news

    def enter_with_block(self) -> None:
        """Record that a `with` block of the script will end the job."""
        self.is_in_with_block = True

    def defer_error(self, error: Exception) -> None:
        """Keep an error that can't be raised where it has occurred, for the end of the `with` block."""
        self.error_at_loop_exit = error

    def set_length(self, steps: int) -> None:
        """Set the last step of a training whose length is given in tokens."""
        training = self.config.training.model_copy(update={"steps": steps})
        self.set_config(self.config.model_copy(update={"training": training}))
        self.last_step = steps

    def end_at_this_step(self) -> None:
        """Make the last committed step the last one of the training."""
        self.last_step = self._step

    def set_finished(self, has_finished: bool, *, stays_in_job: bool = False) -> None:
        """Set whether the training is over; if this process `stays_in_job`, `close` leaves its connections open."""
        self.has_finished = has_finished
        self.stays_in_job |= stays_in_job

    @property
    def has_left(self) -> bool:
        """Whether this worker has left on purpose, or is not needed."""
        return self.leaving.has_left

    def set_given_config(self, config: Config) -> None:
        """Name the user's own config, if this member was made with one that has an engine's values."""
        self.given_config = config

    def close(self) -> None:
        """Release this training's resources; the connections stay open if the process stays in the job for another."""
        watch(Config, is_on=True)  # for a further job of this process
        self.engine.close()
        self.folder_trial.close()
        self.ownership.close(has_finished=self.has_finished)
        self.collective_backend.close()
        if self.milestones is not None:
            self.milestones.close()
        if not self.stays_in_job:
            self.communicator.detach()
            self.communicator.close()
            self.client.close()
        self.recorder.close()
        if self._flushes_denormals:
            threads.flush(False)

    @property
    def is_exact(self) -> bool:
        """Whether results must be bitwise identical, whichever workers compute them."""
        return self.config.training.numerics is not Numerics.FAST

    @cached_property
    def device(self) -> torch.device:
        """The device of this worker, for `model.to(job.device)`. A spare may wait in here until it has a rank."""
        chosen = device.choose(self.config.training.device, 0)
        if chosen == device.CPU:
            return chosen
        local_rank, replaces = self.wait_for_local_rank()
        chosen = device_of(self.config, local_rank)
        self._enter(chosen, replaces=replaces)
        return chosen

    def wait_for_local_rank(self) -> tuple[int, bool]:
        """Wait for this worker's local rank; return it, and whether another process held it before.

        A spare that is not needed exits in here. See `NodeClient.wait_for_local_rank`.
        """
        try:
            return self.client.wait_for_local_rank()
        except Dismissed as dismissed:
            self.leaving.depart()
            self.recorder.emit(Left, step=self.step, reason=str(dismissed))
            sys.exit(0)

    def _enter(self, chosen: torch.device, *, replaces: bool) -> None:
        """Make `chosen` this process's current device, and report if gradient accumulation will be slow on it.

        If this process `replaces` a dead one, it waits until that one's device memory is free.
        """
        device.enter(chosen, exactly=self.is_exact, replaces=replaces)
        if self.is_exact:
            masked_attention.install(chosen)
        if chosen.type in in_torch.KINDS and (why := in_torch.why_not(chosen)):
            tell_warning(
                self.recorder, f"gradient accumulation and digests take longer on {chosen} than necessary: {why}"
            )

    def check_placement(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise ConfigError for parameters on another worker's device; only for a worker that has a rank."""
        if used := {parameter.device for parameter in parameters} - {device.CPU}:
            local_rank, _ = self.client.wait_for_local_rank()
            chosen = device_of(self.config, local_rank)
            device.check_placement(used, chosen, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))

    def await_device(self) -> None:
        """Wait until the device has finished its queued work; messages are handled meanwhile."""
        self._passes.clear()
        if self._uses_accelerator:
            self.communicator.await_device(device_copies.record_event(self.device))

    def keep_pace(self) -> None:
        """Limit how far the host runs ahead of the device, so that reported progress is real.

        Call it after enqueueing a forward or backward pass.
        """
        if not self._uses_accelerator:
            return
        self._passes.append(device_copies.record_event(self.device))
        if len(self._passes) > QUEUED_PASSES_MAX:
            self.communicator.await_device(self._passes.popleft())

    @property
    def _uses_accelerator(self) -> bool:
        """Whether this worker has chosen a device other than the CPU."""
        return "device" in vars(self) and self.device != device.CPU  # reading the cached property would choose one

    def device_usage(self) -> Usage:
        """Return the device's name, memory and utilization for a step's event; empty if no device was chosen yet."""
        return device.usage(self.device, exactly=self.is_exact) if "device" in vars(self) else {}

    def explain_error(self, error: BaseException) -> None:
        """Add advice to an error of the device, such as a lack of memory, if this worker has chosen a device."""
        if "device" in vars(self):
            device.explain_error(error, self.device, self.engine.saves_memory)

    def fail(self, error: BaseException) -> None:
        """Tell the other members that the script ended with an error, unless this worker has left the job."""
        if self.has_left:
            return
        self.explain_error(error)
        self.recorder.emit(
            Error, message=f"{type(error).__name__}: {exit_report.text_of(error)}", severity=Severity.ERROR
        )
        if isinstance(error, SystemExit) and this_worker.computed_step >= 0:
            exit_report.send(error)  # Python calls no hook for it
        elif this_worker.is_unedited and exit_report.is_refusal(error):
            exit_report.send(error)  # once the job has ended, the agent kills a worker that has not joined
        status = exit_status_of(error)
        is_own_failure = this_worker.lacks_state and status is None  # the others have passed this place of the script
        # With `bars_place`, no other worker gets this one's place; with `lasting`, a restart would fail alike.
        if isinstance(error, Faulty) or (status == EXIT_DIFFERS and not this_worker.lacks_state):
            self.client.report_error(report_of(error).error, bars_place=True)
        elif status not in (EXIT_FENCED, EXIT_DIFFERS) and not is_own_failure:
            self.client.report_error(report_of(error).error, lasting=status == EXIT_REFUSED)

    @cached_property
    def settings_digest(self) -> str:
        return digest_of(self.identity)

    def prepare_offer(self) -> Offer:
        """Return the digest and a readable form of the settings with which this worker asks to join the job.

        The job refuses a worker whose settings differ. They are computed once, before the process's first training.
        """
        if self._offer is None:
            facts = cpu_limits(self.config) | readable_settings(self.identity)
            self._offer = self.settings_digest, facts
        return self._offer

    @property
    def is_in_job(self) -> bool:
        """Whether this worker is a member, or replays the steps of those that are."""
        return self.view is not None or this_worker.is_replaying

    def mark_begun(self) -> None:
        """Record, also in the run folder, that the job has committed a step."""
        if not self.has_committed_step:
            self.has_committed_step = True
            background.write((self.run_folder, mark_begun), partial(mark_begun, self.run_folder), retries=True)

    def sign_events(self, **fields: int) -> None:
        """Put this worker's id, its pid and these further fields into all its events from now on."""
        self.recorder.identity.update(**fields, worker_id=self.client.worker_id, pid=os.getpid())

    def log_values(self, values: Mapping[str, float]) -> None:
        """Record a script's numbers for the step that it is attempting, or else for the last committed one."""
        step = self.finish_line.attempted_step or self.step
        self.recorder.emit(Metrics, step=step, **as_fields(values))
        self.body.note_logged(step, values)

    def _on_view(self, view: View) -> None:
        """Store a new membership of the job (a view), and interrupt the current step if the view invalidates it."""
        self.main_role.note_view(view)
        # If the main worker's successor already has a free device, pause until it has joined.
        has_device = view.successor is not None and view.member(view.successor.replaces) is None
        if has_device and self.engine.takes_newcomers:  # the main worker's successor takes part in the interrupted step
            view = replace(view, paused=True)
        interrupting_epoch = self.views.note_received(view)
        self.timings.note_view(view)
        if interrupting_epoch is not None:
            self.communicator.interrupt(interrupting_epoch)
        elif view.member(self.client.worker_id) is not None:
            self.communicator.report_broken_links()  # again: the primary forgets such reports with every view
        self.engine.note_view(view)

    @property
    def size(self) -> int:
        """The number of members; in a replay, that of the replayed step."""
        return self._replayed_size if this_worker.is_replaying or self.view is None else len(self.view.members)

    def reach(self, point: StepPart | Phase) -> None:
        """Report progress to the agent, and trigger an injected fault that is due at this point."""
        self.liveness.note_point(self.step, point)
        if self._probe is not None:
            self._probe(self.step + 1, str(point), self)  # `self.step` is the last committed one

    def describe_part(self, **fields: Unpack[PassFields]) -> None:
        """Give the details of the next part of a step, which `part` does not mark, for faults that name them."""
        self.part_fields = fields

    @contextmanager
    def part(self, part: StepPart, **fields: Unpack[PassFields]) -> Generator[None]:
        """Mark a part of a step: it is reported, timed, traced and profiled, and faults can hit it."""
        self.part_fields = fields
        self.reach(part)
        clock = self.recorder.clock
        step = self._step + 1
        start = clock.monotonic()
        if start - self._announced_s > ANNOUNCE_SHARE * self.config.elasticity.collective_timeout_s:
            self._announced_s = start
            self.communicator.announce_progress()  # idle workers wait for the whole step
        t0 = clock.wall()
        try:
            with profiled(part):
                yield
            if self.slow_down is not None and part in COMPUTING_PARTS:
                self.slow_down(clock.monotonic() - start)
        finally:
            self.recorder.emit(Span, name=str(part), t0=t0, t1=clock.wall(), step=step, **fields)
        if part in COMPUTING_PARTS:
            self.engine.note_computing(clock.monotonic() - start)

    @contextmanager
    def phase(self, phase: Phase, times: dict[str, float], since: float | None = None) -> Generator[None]:
        """Mark a phase of a recovery: it is reported, traced and profiled, and faults can hit it.

        `times` gets its seconds. `since` is its start on the monotonic clock, if it has begun before this block.
        """
        clock = self.recorder.clock
        start = clock.monotonic() if since is None else since
        self.reach(phase)
        try:
            with profiled(phase):
                yield
        finally:
            duration_s = clock.monotonic() - start
            times[str(phase)] = duration_s
            t1 = clock.wall()
            epoch = self.view.epoch if self.view else 0
            self.recorder.emit(Span, name=str(phase), t0=t1 - duration_s, t1=t1, step=self._step, epoch=epoch)
