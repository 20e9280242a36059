"""DVFS (dynamic voltage and frequency scaling): raise the clocks of workers that limit the step, and lower the rest.

Layers and micro-batches are too coarse to balance the workers exactly after a failure. Clocks even out the rest. For
three workers with a nominal clock of 1000 MHz that may rise by a fifth, `choose` gives:

    seconds of work at 1000 MHz     1.2     1.0     0.8
    chosen clock in MHz             1200    980     770

A step then takes 1.02 s in place of 1.2 s, with 1 % less energy. These figures follow from the model in `ClockProfile`.
A worker's *load* is its seconds of work in a step at the nominal clock. Its *slowdown* is the factor by which another
clock changes that time.

As in ElasWave (https://arxiv.org/abs/2510.00606), clocks are set once for each plan. Lowering those off the critical
path is after Perseus (https://arxiv.org/abs/2312.06902), which does it for each instruction.

Read next: `clocks_of` below applies this to a plan, and `engines.pipeline.dvfs.governor` sets the clocks.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce

from elaswave.base.formatting import min_to_max
from elaswave.base.grouping import grouped
from elaswave.config import Dvfs, Parallelism
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.engines.pipeline.planner.timetable import Timetable, plan_timetable, step_time_function


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockProfile:
    """A model of how a device's time and power depend on its clock; `config.Dvfs` has the formulas."""

    nominal_mhz: int
    compute_share: float = 0.9
    static_w: float = 100.0
    dynamic_w: float = 300.0
    knee: float = 0.625
    knee_voltage: float = 0.7

    def slowdown(self, mhz: float) -> float:
        """Return the time that work takes at a clock, as a multiple of that at the nominal clock."""
        return 1.0 - self.compute_share + self.compute_share * self.nominal_mhz / mhz

    def voltage(self, mhz: float) -> float:
        """Return the voltage at a clock relative to the nominal one: linear above the knee, constant below it."""
        slope = (1.0 - self.knee_voltage) / (1.0 - self.knee)
        return max(self.knee_voltage, 1.0 + slope * (mhz / self.nominal_mhz - 1.0))

    def power_w(self, mhz: float) -> float:
        """Return the power of a busy device at a clock; an idle one takes `static_w`."""
        return self.static_w + self.dynamic_w * mhz / self.nominal_mhz * self.voltage(mhz) ** 2

    def energy_j(self, mhz: float, load_s: float, step_s: float) -> float:
        """Return the energy of a step in which a device has work for `load_s` at the nominal clock, and then idles."""
        busy_s = load_s * self.slowdown(mhz)
        return (self.power_w(mhz) - self.static_w) * busy_s + self.static_w * max(step_s, busy_s)


def profile_of(settings: Dvfs, nominal_mhz: int) -> ClockProfile:
    """Return the clock profile in the settings; `nominal_mhz` applies unless they name another nominal clock."""
    shares = settings.model_dump(include={"compute_share", "static_w", "dynamic_w", "knee", "knee_voltage"})
    return ClockProfile(nominal_mhz=settings.nominal_mhz or nominal_mhz, **shares)


EPSILON = 1e-9  # relative difference up to which times count as equal

LOWERED = (1.0, 0.75, 0.5, 0.25)  # tried reductions of a clock, as shares of the way to its lowest useful value
TRIALS_MAX = 96  # maximum number of simulated steps in the search for clocks to lower

StepTime = Callable[[Sequence[float]], float]
"""Slowdown of each member relative to its nominal clock -> seconds of a step; must not fall when one rises."""


@dataclass(frozen=True, slots=True)
class Device:
    """The device of a member; it may stand for `count` equal ones."""

    load_s: float  # work per step at the nominal clock
    count: int
    fixed_mhz: int | None = None  # its clock, if it did not apply a requested one
    refused_mhz: int | None = None  # that request, which stays in force, as a hot device may cool down


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """Everything that clocks are chosen from."""

    devices: tuple[Device, ...]
    range_mhz: tuple[int, ...]
    profile: ClockProfile
    boost: float
    tolerance: float
    step_s: StepTime | None = field(default=None, compare=False)

    def busy_s(self, device: Device, mhz: int) -> float:
        return device.load_s * self.profile.slowdown(mhz)

    def longest_busy_s(self, clocks: Sequence[int]) -> float:
        return max(self.busy_s(device, mhz) for device, mhz in zip(self.devices, clocks, strict=True))

    def step_time_s(self, clocks: Sequence[int]) -> float:
        """Return a step's seconds at these clocks: simulated if possible, or else those of the busiest device."""
        if self.step_s is None:
            return self.longest_busy_s(clocks)
        return self.step_s([self.profile.slowdown(mhz) for mhz in clocks])

    def step_energy_j(self, clocks: Sequence[int], step_s: float) -> float:
        rows = zip(self.devices, clocks, strict=True)
        return sum(self.profile.energy_j(mhz, device.load_s, step_s) * device.count for device, mhz in rows)

    @property
    def nominal_mhz(self) -> int:
        """The available clock that stands for the nominal one."""
        return self.highest_clock_up_to(self.profile.nominal_mhz)

    def highest_clock_up_to(self, mhz: float) -> int:
        """Return the highest available clock up to `mhz`; the lowest clock if all are above."""
        return self.range_mhz[max(bisect_right(self.range_mhz, mhz) - 1, 0)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Clocks:
    """A clock for every member, with the predicted effect; `before`: seconds and joules of a step at nominal clocks."""

    mhz: tuple[int, ...]
    step_s: float
    energy_j: float
    before: tuple[float, float]
    reason: str
    request: Request

    @property
    def requested_mhz(self) -> tuple[int, ...]:
        """What each device is to be asked for, so that it runs at its clock in `mhz`."""
        return tuple(device.refused_mhz or mhz for device, mhz in zip(self.request.devices, self.mhz, strict=True))


def choose(
    loads_s: Sequence[float],
    range_mhz: Sequence[int],
    profile: ClockProfile,
    *,
    boost: float = 1.0,
    tolerance: float = 0.0,
    counts: Sequence[int] | None = None,
    step_s: StepTime | None = None,
) -> Clocks:
    """Raise clocks of members that limit the step, and lower those of members that wait, without making it longer.

    A clock is raised up to `boost`, and only as far as a balanced plan would need. `tolerance` is the share by
    which lowering may make a step longer: while a pipeline fills, every member delays it by its first micro-batch.
    Without `step_s`, a step takes as long as its slowest member.
    """
    device_counts = tuple(counts) if counts is not None else (1,) * len(loads_s)
    if not loads_s or min(loads_s) < 0 or len(device_counts) != len(loads_s) or min(device_counts) < 0:
        raise ValueError(f"loads_s = {tuple(loads_s)}, counts = {device_counts}: give one each that is not negative")
    if not range_mhz or min(range_mhz) <= 0 or boost < 1 or tolerance < 0:
        why = f"range_mhz = {tuple(range_mhz)}, boost = {boost}, tolerance = {tolerance}"
        raise ValueError(f"{why}: give positive clocks, a boost of 1 or more, and a tolerance of 0 or more")
    request = Request(
        devices=tuple(map(Device, loads_s, device_counts, strict=True)),
        range_mhz=tuple(sorted(set(range_mhz))),
        profile=profile,
        boost=boost,
        tolerance=tolerance,
        step_s=step_s,
    )
    return _solve(request)


def choose_again(plan: Clocks, applied: Sequence[int]) -> Clocks:
    """Choose clocks again after some devices applied other ones than requested; the others adapt to these."""
    if len(applied) != len(plan.mhz) or min(applied) <= 0:
        raise ValueError(f"applied = {tuple(applied)}: give a positive clock for each of {len(plan.mhz)} members")
    devices = tuple(
        Device(device.load_s, device.count) if mhz == asked else replace(device, fixed_mhz=mhz, refused_mhz=asked)
        for device, asked, mhz in zip(plan.request.devices, plan.requested_mhz, applied, strict=True)
    )
    return _solve(replace(plan.request, devices=devices))


def nominal_step_s(clocks: Clocks, member: int, busy_s: float, step_s: float) -> float:
    """Estimate how long a measured step would have taken at nominal clocks, from the time that a member computed.

    Only the passes through the pipeline follow the clocks; the reduction and the update take as long as they did.
    """
    planned_busy_s = clocks.request.busy_s(clocks.request.devices[member], clocks.mhz[member])
    if not planned_busy_s:
        return step_s
    passes_s = min(step_s, clocks.step_s * busy_s / planned_busy_s)
    return step_s + passes_s * (clocks.before[0] / clocks.step_s - 1)  # `before[0]`: planned seconds at nominal clocks


def _solve(request: Request) -> Clocks:
    """Choose the clocks for a request: raise those that limit the step, if that helps, and then lower the others."""
    all_nominal = [request.nominal_mhz] * len(request.devices)
    all_nominal_s = request.step_time_s(all_nominal)
    before = (all_nominal_s, request.step_energy_j(all_nominal, all_nominal_s))
    nominal = [device.fixed_mhz or request.nominal_mhz for device in request.devices]
    raised, target_s = _raise_clocks(request)
    if raised != nominal and request.step_time_s(raised) > request.step_time_s(nominal) * (1 - EPSILON):
        raised = nominal
        target_s = request.longest_busy_s(nominal)
    # available clocks are discrete, so raised members may finish earlier than requested
    mhz = _lower_clocks(request, raised, min(target_s, request.longest_busy_s(raised)))
    step_s = request.step_time_s(mhz)
    energy_j = request.step_energy_j(mhz, step_s)
    return Clocks(
        mhz=tuple(mhz),
        step_s=step_s,
        energy_j=energy_j,
        before=before,
        reason=_describe_clocks(request, mhz, before, (step_s, energy_j)),
        request=request,
    )


def _raise_clocks(request: Request) -> tuple[list[int], float]:
    """Return the clocks after raising those that limit the step, and the seconds in which every member finishes."""
    devices = request.devices
    nominal_mhz = request.nominal_mhz
    top_mhz = request.highest_clock_up_to(request.profile.nominal_mhz * request.boost)
    total_s = sum(request.busy_s(device, device.fixed_mhz or nominal_mhz) * device.count for device in devices)
    mean_s = total_s / max(sum(device.count for device in devices), 1)
    target_s = max(mean_s, request.longest_busy_s([device.fixed_mhz or top_mhz for device in devices]))
    clocks = [device.fixed_mhz or max(nominal_mhz, _lowest_clock(request, device, target_s)) for device in devices]
    return clocks, target_s


def _lower_clocks(request: Request, clocks: Sequence[int], target_s: float) -> list[int]:
    """Return the lowest clocks found that keep the step within its tolerance; the largest savings are tried first."""
    goal_s = request.step_time_s(clocks) * (1 + EPSILON + request.tolerance)
    lowest = [device.fixed_mhz or _lowest_clock(request, device, target_s) for device in request.devices]
    if request.step_time_s(lowest) <= goal_s:
        return lowest
    savings = [device.load_s * (clocks[member] - lowest[member]) for member, device in enumerate(request.devices)]
    members_by_saving = grouped(
        ((savings[member], mhz), member) for member, mhz in enumerate(clocks) if lowest[member] < mhz
    )
    accepted = list(clocks)
    trials = 0
    # Members with equal savings are lowered together, and one by one if that makes the step too long.
    groups = [
        members_by_saving[key]
        for key in sorted(members_by_saving, key=lambda key: (-key[0] * len(members_by_saving[key]), key))
    ]
    while groups and trials < TRIALS_MAX:
        group = groups.pop(0)
        for share in LOWERED:
            trials += 1
            tried = list(accepted)
            for member in group:
                tried[member] = request.highest_clock_up_to(share * lowest[member] + (1 - share) * clocks[member])
            if request.step_time_s(tried) <= goal_s:
                accepted = tried
                break
        else:
            groups += [[member] for member in group] if len(group) > 1 else []
    return accepted


def _lowest_clock(request: Request, device: Device, deadline_s: float) -> int:
    """Return the lowest, and so most frugal, clock at which a device meets the deadline; there must be one."""
    limit_s = deadline_s * (1 + EPSILON)
    lowest = bisect_left(request.range_mhz, True, key=lambda mhz: request.busy_s(device, mhz) <= limit_s)
    return request.range_mhz[lowest]


def _describe_clocks(
    request: Request, mhz: Sequence[int], before: tuple[float, float], after: tuple[float, float]
) -> str:
    """Say which clocks were raised or lowered, and the modelled effect; `before` and `after` are (seconds, joules)."""
    nominal_mhz = request.nominal_mhz
    clock_counts = [(clock, device.count) for clock, device in zip(mhz, request.devices, strict=True) if device.count]
    moved = {
        "raised": [pair for pair in clock_counts if pair[0] > nominal_mhz],
        "lowered": [pair for pair in clock_counts if pair[0] < nominal_mhz],
    }
    parts = [
        f"{sum(count for _, count in pairs)} {word} to {min_to_max([clock for clock, _ in pairs])} MHz"
        for word, pairs in moved.items()
        if pairs
    ]
    if num_fixed := sum(device.fixed_mhz is not None for device in request.devices):
        parts.append(f"{num_fixed} at clocks of their own")
    if not parts:
        return f"all stay at {nominal_mhz} MHz"
    before_s, before_j = before
    after_s, after_j = after
    return f"{', '.join(parts)}; modelled: step time {_change(before_s, after_s)}, energy {_change(before_j, after_j)}"


def _change(before: float, after: float) -> str:
    percent = 100 * (after / before - 1) if before else 0.0
    return f"{percent:+.1f} %"


@dataclass(frozen=True, slots=True, kw_only=True)
class AvailableClocks:
    nominal_mhz: int
    range_mhz: tuple[int, ...]


def common_clocks(by_member: Sequence[AvailableClocks]) -> AvailableClocks:
    """Return the clocks that all devices can be set to, and as the nominal clock the highest that any of them knows.

    If there are none, return those of any device, as clocks are chosen again when a device refuses one.
    """
    ranges = [frozenset(available.range_mhz) for available in by_member]
    shared = reduce(frozenset.intersection, ranges) or reduce(frozenset.union, ranges)
    return AvailableClocks(
        nominal_mhz=max(available.nominal_mhz for available in by_member), range_mhz=tuple(sorted(shared))
    )


def clocks_of(
    plan: Plan,
    costs: Sequence[float],
    parallelism: Parallelism,
    settings: Dvfs,
    available: AvailableClocks,
    timetable: Timetable | None = None,
    slowdowns: Sequence[float] | None = None,
) -> Clocks:
    """Choose a clock frequency for every worker of a plan; `slowdowns` are relative to peers at equal clocks."""
    timetable = timetable or plan_timetable(plan, plan.tasks, costs, parallelism.schedule, parallelism.virtual_stages)
    peer_slowdowns = slowdowns or [1.0] * len(timetable.busy)
    step_end = step_time_function(timetable, plan.tasks, costs, plan.message)
    return choose(
        [
            busy * by_peers
            for busy, by_peers in zip(plan.largest_in_groups(timetable.busy), peer_slowdowns, strict=True)
        ],
        available.range_mhz,
        profile_of(settings, available.nominal_mhz),
        boost=settings.boost,
        tolerance=settings.tolerance,
        step_s=lambda clocks: step_end(
            plan.largest_in_groups(
                [by_clock * by_peers for by_clock, by_peers in zip(clocks, peer_slowdowns, strict=True)]
            )
        ),
    )
