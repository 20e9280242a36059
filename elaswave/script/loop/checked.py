"""The middle layer of a loop: its checks, its replayed steps and its checkpoints."""

from dataclasses import dataclass

from elaswave.core.member import Member
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.checkpoints.checkpointing import Checkpointing
from elaswave.script.loop.checks.comparison import StateComparison
from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.checks.rechecks import Rechecks
from elaswave.script.loop.core import BetweenTrainings, LoopCore
from elaswave.script.loop.engine_hooks import EngineHooks
from elaswave.script.loop.gradients.accumulation import UnusedGradients
from elaswave.script.loop.running.values import RunningValues
from elaswave.script.replay.steps import ReplayedSteps


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopChecks:
    """The checks that run with the steps.

    Attributes:
        comparison: finds weights and buffers that differ between the workers.
        rechecks: finds wrong results, by computing the batches of other workers again.
        hints: warns of what looks like a mistake in the script.
        unused_gradients: finds scripts that count on the gradients of earlier steps.
    """

    comparison: StateComparison
    rechecks: Rechecks
    hints: Hints
    unused_gradients: UnusedGradients


class CheckedLoop(LoopCore):
    """The loop with the parts that need only its core. Steps, membership and the main worker's tasks build on it.

    Attributes:
        checks: the checks that run with the steps.
        running: makes true what the script accumulates in its loops over batches.
        replayed: offers the steps that others have done.
        checkpointing: decides when to save.
        own_seeds: those of the script's own generators, when its first loop began.
    """

    def __init__(self, member: Member, engine: EngineHooks, kept: KeptObjects, earlier: BetweenTrainings) -> None:
        """Add the parts of this layer to the core."""
        super().__init__(member, engine, kept, earlier)
        hints = Hints(kept, self.script, self.status)
        comparison = StateComparison(member, kept, self.workers, self.status)
        self.checks = LoopChecks(
            comparison=comparison,
            rechecks=Rechecks(self, comparison),
            hints=hints,
            unused_gradients=UnusedGradients(member, kept, self.status, hints),
        )
        self.running = RunningValues(self, hints)
        self.replayed = ReplayedSteps(self, hints)
        self.checkpointing = Checkpointing(self, self.replayed, self.running)
        self.own_seeds = list[int]()
