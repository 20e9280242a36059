"""How far this process is in its job. It outlasts the process's trainings, and goes into its exit report.

Each field has one owner: the only module that assigns it, or the methods here.
"""

from dataclasses import dataclass

FALLBACK_STEPS_MAX = 2  # that a fallback may throw away


@dataclass(slots=True, kw_only=True)
class WorkerStatus:
    step: int = -1  # the last committed one; -1 before the first
    epoch: int = -1  # of its view; -1 before any
    computed_step: int = -1  # the last one whose batches it has been through, once its script has left the loop
    has_finished: bool = False  # it has seen the end of the job: only the script's own work is left
    is_main: bool = False  # whether it was the main worker when that was last asked
    lacks_gpu: bool = False  # it is a standby from which all GPUs are hidden
    is_catching_up: bool = False  # it is a member without the state
    is_replaying: bool = False  # it replays steps that the others have done
    steps_trained: int = 0  # by this process, in all its trainings
    awaits_nccl: bool = False  # the probation goes on after the first steps, until NCCL has carried some
    is_accumulating: bool = False  # its last step has only added to the gradients, and doesn't count as trained
    has_resumed: bool | None = None  # its job has a checkpoint of elaswave to go on from; None until it has looked
    has_joined_late: bool = False  # others had trained before, for any number of steps
    is_unedited: bool = False  # its script doesn't import elaswave
    knows_rank: bool = False  # its script is unedited, and may divide its data by rank
    guessed_call: str = ""  # a collective of the present pass that has returned a guess for the other ranks

    @property
    def has_earlier_work(self) -> bool:
        """Whether the run had steps before this process began."""
        return self.has_joined_late or self.is_replaying or bool(self.has_resumed)

    @property
    def may_fall_back(self) -> bool:
        """Whether the script can start again as under torchrun, and lose at most `FALLBACK_STEPS_MAX` steps."""
        return self.steps_trained <= FALLBACK_STEPS_MAX and not self.has_earlier_work

    @property
    def lacks_state(self) -> bool:
        return self.is_catching_up or self.is_replaying

    def begin_training(self) -> None:
        self.has_finished = False

    def end_training(self, *, has_state: bool = True) -> None:
        """Record the end of a training, which a worker without its state hasn't finished."""
        self.has_finished = has_state

    def begin_loop(self) -> None:
        self.computed_step = -1

    def end_loop(self, computed_step: int) -> None:
        self.computed_step = computed_step

    def note_origin(self, *, is_checkpoint: bool) -> None:
        """Record what the latest look for a checkpoint has found, by this worker or by all."""
        self.has_resumed = is_checkpoint


this_worker = WorkerStatus()
failures_at_exit: dict[int, str] = {}  # why a finished training has failed; by pid, as children inherit it
