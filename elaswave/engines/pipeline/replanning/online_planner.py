"""Plans by measured times: collects how long each layer takes and which workers are slow, and calls the planner."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from elaswave.base import device
from elaswave.base.topology import View
from elaswave.config import Config, PolicyName
from elaswave.core.cost_model import (
    CostReport,
    fix_for_ranks,
    have_slowdowns_changed,
    message_cost,
    message_s,
    pass_times,
    slowdowns,
)
from elaswave.core.member import Member
from elaswave.core.profile import Profile
from elaswave.core.speeds import SPARES_WORDS, StragglerDetector, spares_report
from elaswave.engines.pipeline.dvfs.governor import Governor
from elaswave.engines.pipeline.execution.layer_timer import LAYER_WORDS
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.planner.pipeline_resharding import layers_gib_of
from elaswave.engines.pipeline.planner.plan import EMPTY_PLAN, Plan
from elaswave.engines.pipeline.planner.scheduler import POLICIES, make_plan, step_time
from elaswave.engines.pipeline.replanning.memory_budget import MemoryBudget
from elaswave.engines.pipeline.replanning.plan_changes import PlanAnnouncer
from elaswave.errors import ConfigError
from elaswave.run.event_fields import Costs, Slow
from elaswave.state.zero.schema import UpdateRule

WORTHWHILE_TIME_SHARE = 0.97  # a new plan without a fault must make steps shorter than this share of their present time


class OnlinePlanner(StragglerDetector):
    """Makes this worker's plans from the measured costs that all members agree on, and reports its own times."""

    def __init__(self, config: Config, governor: Governor) -> None:
        super().__init__(config)
        self.governor = governor
        self.present_plan = EMPTY_PLAN
        self._announcer = PlanAnnouncer()
        # a plan whose clocks are to be chosen, and this worker's index
        self._plan_without_clocks: tuple[Plan, int] | None = None
        self._memory = 0  # smallest device memory of all members, in bytes; 0 if one is unknown
        self._sum_bytes = 0  # of an element's sum; a newcomer learns from the others that a run keeps wider ones

    def begin(self, layers: Layers, meters: Meters, rule: UpdateRule, sum_bytes: int) -> None:
        """Give the planner the model and the optimizer; only the first call, before the first plan, has an effect."""
        if self._agreed is None:
            self._layers = layers
            self._meters = meters
            self._sum_bytes = sum_bytes
            self.budget = MemoryBudget(self._config, layers, meters, rule, sum_bytes)
            self._memory = device.memory(meters.device).total_bytes
            self.set_profile(layers.profile())

    @property
    def costs(self) -> tuple[float, ...]:
        return self._layers.profile().costs

    # -- reports -----------------------------------------------------------------------------------------------

    def report(self, member: Member, step: int) -> dict[str, Any]:
        """Return this worker's measured times and memory, to be sent with a commit; empty in most steps."""
        self._meters.timer.commit()
        memory = self.budget.report(member, self.present_plan)
        return ({"memory": memory} if memory else {}) | ({"times": self._times(member, step)} if self.due(step) else {})

    def _times(self, member: Member, step: int) -> list[int]:
        """Return this worker's timing report as integers: on standbys, then on messages, then on its layers."""
        held = self.present_plan.layers[member.index]
        layers = self._meters.timer.report_layers(
            held, self.costs, max(map(len, self.present_plan.layers)), self.governor.slowdown
        )
        return [*spares_report(member, step), *self._meters.timer.report_messages(), *layers]

    def learn(self, member: Member, step: int, measured: Sequence[Mapping[str, Any]]) -> None:
        """Update the agreed costs and memory from each worker's `report` of a commit; announce the plan if it's new."""
        self._announcer.note_step(member, step, self.present_plan)
        self.standby = None
        self.budget.learn(self.present_plan, [of_worker.get("memory", []) for of_worker in measured])
        if not self.due(step):
            return
        rows = [of_worker["times"] for of_worker in measured]
        reports = [
            _cost_report(worker_id, layers, row[SPARES_WORDS:])
            for worker_id, layers, row in zip(self.present_plan.worker_ids, self.present_plan.layers, rows, strict=True)
        ]
        self.add_reports(member, step, [row[:SPARES_WORDS] for row in rows], reports)
        if member.index == 0:
            times = [[None if s is None else float(f"{s:.4g}") for s in row] for row in pass_times(self.agreed)]
            message = message_s(self.agreed)
            member.recorder.emit(Costs, step=step, epoch=member.entered_epoch, layers=times, message=message)

    # -- plans -------------------------------------------------------------------------------------------------

    def plan(self, before: View | None, view: View) -> Plan:
        """Plan the work for the members of `view` by the agreed costs and slowdowns; `before` is the last view."""
        self._agreed = fix_for_ranks(self.agreed, view.ranks())
        if self.agreed.costs is not None:
            self._layers.set_costs(self.agreed.costs)
        self.budget.begin_plan()
        return self._fitting_plan(before, view, self.agreed.slowdowns)

    def _fitting_plan(self, before: View | None, view: View, slow: Mapping[str, float]) -> Plan:
        """Return the fastest plan that fits the members' memory; raises ConfigError if there is none."""
        profile = self.profile()
        if self._config.planner.policy is not PolicyName.ELASWAVE:
            plan = POLICIES[self._config.planner.policy].make_plan(self._config, before, view, profile)
            return self.budget.fit(plan, profile, None)
        plan_within = partial(make_plan, self._config, before, view, profile, slow)
        return self.budget.fit(plan_within(None), profile, plan_within)

    def _plan_for_speeds(self, view: View, slow: Mapping[str, float]) -> Plan:
        """Return the best plan for the present members at these slowdowns; the present one unless another fits."""
        with suppress(ConfigError):
            if self.budget.fits(plan := self._fitting_plan(view, view, slow)):
                return plan
        return self.present_plan

    def profile(self) -> Profile:
        """Return the planner's input: the layers' costs and sizes, the cost of a message, and the memory limit."""
        limit = layers_gib_of(self._memory, self._config.training.precision.itemsize + self._sum_bytes)
        return replace(self._layers.profile(), message=message_cost(self.agreed), limit_gib=limit)

    def version(self) -> list[int]:
        """Return this worker's input to `share_newest`: the age of its costs, its sums' width, and its memory."""
        return [*super().version(), self._sum_bytes, self._memory, *self.budget.version()]

    def share_newest(self, member: Member, rows: Sequence[Sequence[int]]) -> bool:
        """Give all workers the newest cost model and what is known of memory; return whether to plan again."""
        before = self.agreed
        split = len(super().version())
        limits = {(row[split], row[split + 1]) for row in rows}
        self._sum_bytes = max(sum_bytes for sum_bytes, _ in limits)
        self._memory = min(memory for _, memory in limits)
        changed = super().share_newest(member, [row[:split] for row in rows]) or len(limits) > 1
        changed |= self.budget.share(member, [row[split + 2 :] for row in rows], self._sum_bytes)
        if self.agreed is not before:
            self._layers.set_costs(self.agreed.costs or self.agreed.profile.costs)
        return changed

    def better_plan(self, member: Member) -> Plan | None:
        """Return a faster plan after a member became slow or ceased to be; None if a change is not worth it.

        All members get the same result.
        """
        if member.view is None or self._agreed is None or not have_slowdowns_changed(self.agreed):
            return None
        if self._config.planner.policy is not PolicyName.ELASWAVE:
            return None
        considered = self.agreed.considered  # the slowdowns at the last such decision
        current = slowdowns(self.agreed)
        costs = self.costs
        parallel = self._config.parallelism
        new_plan = self._plan_for_speeds(member.view, current)
        present_time = step_time(self.present_plan, parallel, costs, current)
        is_worth_it = step_time(new_plan, parallel, costs, current) < present_time * WORTHWHILE_TIME_SHARE
        better = new_plan if is_worth_it else None
        planned_for = current if is_worth_it else self.agreed.slowdowns
        self._agreed = replace(self.agreed, considered=current, slowdowns=planned_for)
        if member.index == 0:
            changed = considered.keys() | current.keys() if is_worth_it else considered.keys() ^ current.keys()
            for worker_id in sorted(changed):
                _report_speed_change(member, self.present_plan, worker_id, current.get(worker_id), better)
        return better

    def worker_to_relieve(self, member: Member) -> str | None:
        """Return the worker id of the straggler that a standby replaces now, if any; the same on every member."""
        config = self._config
        costs = self.costs
        view = member.view
        plan = self.present_plan
        if self.standby is None or config.planner.policy is not PolicyName.ELASWAVE or view is None:
            return None

        def best_step_time(slow: Mapping[str, float]) -> float:
            return step_time(self._plan_for_speeds(view, slow), config.parallelism, costs, slow)

        return self.worker_to_swap(
            member, lambda slow: step_time(plan, config.parallelism, costs, slow), best_step_time
        )

    def speeds(self, plan: Plan) -> list[float] | None:
        """Return the relative speed of each member of a plan; None while no member is slow."""
        slow: Mapping[str, float] = self.agreed.slowdowns if self._agreed is not None else {}
        if not slow.keys() & set(plan.worker_ids):
            return None
        return [1 / slow.get(worker_id, 1.0) for worker_id in plan.worker_ids]

    # -- clocks ------------------------------------------------------------------------------------------------

    def plan_clocks(self, plan: Plan, member: int) -> None:
        """Note that DVFS clocks are due for a plan; that takes time, so `choose_clocks` does it during the passes."""
        self._plan_without_clocks = plan, member

    def choose_clocks(self) -> None:
        """Start to choose the devices' clock frequencies (DVFS), if `plan_clocks` has noted a new plan."""
        if self._plan_without_clocks is not None:
            plan, member = self._plan_without_clocks
            self._plan_without_clocks = None
            speeds = self.speeds(plan)
            slowdowns = None if speeds is None else [1 / speed for speed in speeds]
            self.governor.choose_for_plan(plan, member, self.costs, slowdowns)


def _report_speed_change(
    member: Member, present: Plan, worker_id: str, slowdown: float | None, new_plan: Plan | None
) -> None:
    """Emit the event that a worker became slow or ceased to be, with the effect on its share of the work."""
    rank = member.entered_view.rank_of(worker_id)
    if rank is None:
        return
    plans = (present, new_plan or present)
    counts = [len(plan.micro_batches[plan.index_of(worker_id)]) for plan in plans]
    layers = [len(plan.layers[plan.index_of(worker_id)]) for plan in plans]
    if slowdown is None:
        speed = "is back to normal speed"
    elif slowdown <= 1:  # it is cleared only after several such reports
        speed = "keeps up with its peers for now"
    else:
        speed = f"computes {slowdown:.3g}x slower than its peers"
    effects = [f"{counts[0]} -> {counts[1]} micro-batches"] if counts[0] != counts[1] else []
    effects += [f"{layers[0]} -> {layers[1]} layers"] if layers[0] != layers[1] else []
    if not effects and slowdown is not None:
        effects = [
            "it keeps its share, as moving work would save no time"
            if new_plan is None
            else "others do more of the work"
        ]
    member.recorder.emit(
        Slow,
        step=member.step,
        epoch=member.entered_epoch,
        target_rank=rank,
        factor=slowdown or 1.0,
        slow=slowdown is not None,
        micro_batches=counts,
        layers=layers,
        message=f"rank {rank} {speed}" + (f": {', '.join(effects)}" if effects else ""),
    )


def _cost_report(worker_id: str, layers: Sequence[int], row: Sequence[int]) -> CostReport:
    """Decode the times of messages and of its `layers` that a worker has reported; see `OnlinePlanner.report`."""
    took_ns, messages_work, *row = row
    rows = []
    for position, layer in enumerate(layers):
        forward, inputs, weights, work = row[position * LAYER_WORDS : (position + 1) * LAYER_WORDS]
        if work:
            rows.append((layer, forward, inputs, weights, work))
    return CostReport(worker_id=worker_id, rows=tuple(rows), messages=(took_ns, messages_work))
