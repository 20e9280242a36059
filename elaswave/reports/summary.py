"""All results of a run, and `report.json`, which has them as plain values."""

import json
import math
import secrets
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from itertools import batched
from statistics import fmean, median
from typing import Any

from elaswave.base.formatting import counted, duration, energy, for_json, percent, size
from elaswave.base.grouping import grouped
from elaswave.config import ENDLESS
from elaswave.reports import steps
from elaswave.reports.comparison import Comparison, Verdict, compare
from elaswave.reports.history import History
from elaswave.reports.mttr import MeasuredRecovery, PlannedChange, Repair, planned_changes, recoveries, repairs
from elaswave.reports.rate_meter import rate_number, steps_rate_text
from elaswave.reports.state_text import describe
from elaswave.reports.status import RunStatus
from elaswave.reports.steps import Ledger, Rate, ledger, rates
from elaswave.reports.throughput import Throughput, throughput_of
from elaswave.reports.timeline import Utilization, busy_steps, rank_plans
from elaswave.run.event_fields import COLUMNS
from elaswave.run.events import Phase

SCHEMA = 1  # version of `report.json`; raised when a key changes its meaning
ERRORS_MAX = 3  # how many of its last errors, or causes of failed checkpoints, a run shows
SKIPPED_MAX = 10  # how many of its last skipped steps a run shows; `report.json` has all


@dataclass(frozen=True, slots=True, kw_only=True)
class Energy:
    """Energy of workers with managed clocks, by the model of `planner.dvfs` from measured compute times."""

    joules: float  # of all steps with a known value
    nominal_joules: float  # of the same steps, with all devices at their nominal clocks
    steps: int  # their number
    simulated: bool  # no clock was really set; the effect of clocks on time is modelled, too
    refused: int  # how often a device applied another clock than the requested one

    @property
    def change(self) -> float:
        """Relative difference to nominal clocks; negative if energy was saved."""
        return self.joules / self.nominal_joules - 1.0 if self.nominal_joules else 0.0

    @property
    def label(self) -> str:
        return "energy, modelled, clocks simulated" if self.simulated else "energy, modelled"


def energy_of(history: History) -> Energy | None:
    """Return the modelled energy of a run, or None if no worker has reported any.

    A step that was committed in two views counts once for every worker.
    """
    commits = {(commit.worker_id, commit.step): commit for commit in history.commits if commit.energy_j is not None}
    if not commits:
        return None
    compacted = history.compacted
    return Energy(
        joules=(compacted.energy_j if compacted else 0.0) + sum(commit.energy_j or 0.0 for commit in commits.values()),
        nominal_joules=(compacted.energy_nominal_j if compacted else 0.0)
        + sum(commit.energy_nominal_j or 0.0 for commit in commits.values()),
        steps=len({step for _, step in commits}) + (compacted.count if compacted else 0),
        simulated=any(clock.simulated for clock in history.clocks),
        refused=sum(clock.mhz != clock.asked_mhz for clock in history.clocks),
    )


def energy_text(run_energy: Energy) -> str:
    """Describe the energy in one line, such as `1.2 kJ, 60 J a step; -3.1 % against nominal clocks`."""
    refused = f"; {run_energy.refused} requests were clipped or refused" if run_energy.refused else ""
    total = f"{energy(run_energy.joules)}, {energy(run_energy.joules / run_energy.steps)} a step"
    return f"{total}; {100 * run_energy.change:+.1f} % against nominal clocks{refused}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    rank: int
    worker_id: str
    name: str  # of the device, such as `cuda:3`
    bytes_most: int  # peak memory of the worker
    bytes_all: int  # memory of the device; 0: unknown
    busy: float | None  # mean utilization, sampled at the end of each step; None: unknown


def devices(history: History) -> tuple[Device, ...]:
    """Return the peak memory and mean utilization of each worker's accelerator, in order of rank."""
    last = {commit.worker_id: commit for commit in history.commits if commit.device}
    percents = grouped(
        (commit.worker_id, commit.device_busy) for commit in history.commits if commit.device_busy is not None
    )
    by_worker = [
        Device(
            rank=commit.rank,
            worker_id=commit.worker_id,
            name=commit.device,
            bytes_most=commit.device_bytes,
            bytes_all=commit.device_total,
            busy=fmean(percents[commit.worker_id]) / 100 if commit.worker_id in percents else None,
        )
        for commit in last.values()
    ]
    return tuple(sorted(by_worker, key=lambda device: (device.rank, device.worker_id)))


def devices_text(devices: tuple[Device, ...]) -> str:
    """Describe the workers' devices in one line.

    For example: `4 ranks on cuda; one worker used at most 12.1 GiB of 80 GiB; busy for 93% of the time`.
    """
    kind_by_rank = {device.rank: device.name.partition(":")[0] for device in devices}  # ranks outlive their workers
    kinds = kind_by_rank.values()
    fullest = max(devices, key=lambda device: device.bytes_most)
    counts = ", ".join(f"{count} rank{'s' * (count > 1)} on {kind}" for kind, count in Counter(kinds).items())
    of = f" of {size(fullest.bytes_all)}" if fullest.bytes_all else ""
    busy = [device.busy for device in devices if device.busy is not None]
    share = f"; busy for {fmean(busy):.0%} of the time" if busy else ""
    return f"{counts}; one worker used at most {size(fullest.bytes_most)}{of}{share}"


def course_rows(history: History) -> Iterator[tuple[str, str]]:
    """Yield a name and a text for the checkpoint that a run began from, its skipped steps, and failed checkpoints."""
    for number, (path, step, kept) in enumerate(history.stages, 1):
        yield f"stage {number}", f"step {step} in {path}; the next has kept: {', '.join(['weights', *kept])}"
    if history.origin is not None:
        yield "began from", f"step {history.origin.step} in {history.origin.path}"
    if skipped := [f"{step} ({why})" for step, why in skipped_steps(history).items()]:
        shown = ["..."] * (len(skipped) > SKIPPED_MAX) + skipped[-SKIPPED_MAX:]
        yield "skipped", f"{counted(len(skipped), 'step')}: {', '.join(shown)}"
    causes = [*dict.fromkeys(error.message for error in history.unsaved)]
    if len(causes) > ERRORS_MAX:
        failed = dict.fromkeys(str(error.step) for error in history.unsaved if error.step is not None)
        yield "not saved", f"steps {', '.join(failed)}; the last causes follow, and report.json has all"
    yield from (("not saved", cause) for cause in causes[-ERRORS_MAX:])


def skipped_steps(history: History) -> dict[int, str]:
    """Return why each skipped step was skipped, by its number."""
    return {commit.step: commit.skipped for commit in history.commits if commit.skipped}


def snapshots_text(history: History) -> str:
    """Describe what the snapshots of a sharded model cost; empty for other jobs."""
    times = [(commit.snapshot_s, commit.step_s) for commit in history.commits if commit.snapshot_s and commit.step_s]
    if not times:
        return ""
    wait_s, step_s = map(median, zip(*times, strict=True))
    most_bytes = max(commit.snapshot_bytes or 0 for commit in history.commits)
    return (
        f"the median step waits {duration(wait_s)} for them, {wait_s / step_s:.0%} of its time; "
        f"one worker used at most {size(most_bytes)} of host memory for them"
    )


def backends_text(history: History) -> str:
    """Name the collective backends of the gradient sums, as in `nccl in 95 of 120 steps, else built-in`.

    Returns an empty text if only the built-in transport was used.
    """
    backend_by_step = {commit.step: commit.collectives for commit in history.commits if commit.collectives}
    compacted = history.compacted
    steps_by_kind = Counter(backend_by_step.values()) + (compacted.collectives if compacted else Counter[str]())
    counts = [f"{kind} in {count}" for kind, count in steps_by_kind.most_common()]
    num_steps = len({commit.step for commit in history.commits}) + (compacted.count if compacted else 0)
    return f"{', '.join(counts)} of {num_steps} steps, else built-in" if counts else ""


def rechecks_text(history: History) -> str:
    """Describe the rechecked batches, as in `12,400 batches compared, 1 wrong: rank 2, n17 cuda:3`.

    Returns an empty text if nothing was compared.
    """
    run = history.run
    if not (run.rechecked or history.wrong):
        return ""
    text = f"{run.rechecked:,} batch{'es' * (run.rechecked != 1)} compared, {len(history.wrong)} wrong"
    causes = dict.fromkeys(f"cause: {event.cause}" for event in history.wrong if event.cause != "processor")
    if findings := [*run.faulty_workers, *causes]:
        text += f": {'; '.join(findings)}"
    return text + (f"; step {run.first_wrong_step} was the first corrupted one" if run.first_wrong_step else "")


def trace_text(results: Mapping[str, float]) -> str:
    """Describe the results on a trace of spot capacity, see `Ended`.

    The shares are of the time in which the trace's workers were available.
    """
    return (
        "{ticks:,.0f} of {all_ticks:,.0f} ticks, runs: {runs:.0f}, fallbacks to a checkpoint: {fallbacks:.0f}; "
        "goodput {goodput:.1%}, lost work {lost:.1%} ({lost_steps:,.0f} steps). The best fixed-size job, modelled: "
        "size {fixed_size:.0f}, goodput {fixed_goodput:.1%}, lost work {fixed_lost:.1%}"
    ).format_map(defaultdict(float, results))


def figures(history: History) -> Mapping[str, Mapping[str, float]]:
    """Return the numbers for the report's table of workers, such as the median step time, by worker id and field.

    They sum up each field of the commits that has a `Column`. A field without a value is left out.
    """
    values: dict[str, dict[str, list[float]]] = {}
    for commit in history.commits:
        for name in COLUMNS:
            if (value := getattr(commit, name)) is not None:
                values.setdefault(commit.worker_id, {}).setdefault(name, []).append(value)
    return {
        worker_id: {name: COLUMNS[name].summary(series) for name, series in by_field.items()}
        for worker_id, by_field in values.items()
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class RunReport:
    history: History
    ledger: Ledger
    rates: tuple[Rate, ...]
    throughput: Throughput
    recoveries: tuple[MeasuredRecovery, ...]
    changes: tuple[PlannedChange, ...]
    repairs: tuple[Repair, ...]
    comparison: Comparison | None
    reference: Ledger | None
    energy: Energy | None
    devices: tuple[Device, ...]
    figures: Mapping[str, Mapping[str, float]]  # of each worker, by its id and a field of its commits
    busy: Utilization
    over: bool = True  # none of the run's processes is left

    @property
    def status(self) -> RunStatus:
        return self.history.run.status(over=self.over)

    @property
    def target_steps(self) -> int | None:
        target = self.history.setting("training", "steps")
        return target if isinstance(target, int) and target < ENDLESS else None

    @property
    def rate_unit(self) -> str:
        return self.history.run.rate_meter.unit

    @property
    def steps_per_s(self) -> float | None:
        """The steps per second of the median step; for an unedited script, the mean."""
        if (script := self.history.run.script) is not None:
            return script.steps_per_s
        return 1 / median(rate.seconds for rate in self.rates) if self.rates else None

    def rate_text(self) -> str:
        """Return the rate over all periods as text; empty if it isn't known."""
        if (rate := self.throughput.rate) is None:
            return ""
        return steps_rate_text(rate) if self.rate_unit == "steps" else f"{rate_number(rate)} {self.rate_unit}/s"

    def healthy_share_text(self) -> str:
        """Return the overall rate as a share of the healthy one, as text; empty if nothing has changed."""
        share = self.throughput.share_of_healthy(self.throughput.rate)
        return "" if share is None or len(self.throughput.periods) == 1 else f"{percent(share)} of the healthy rate"

    def steps_text(self) -> str:
        """Return the text that follows the last step's number, such as `of 100`."""
        run = self.history.run
        if not self.target_steps:
            return "of ?"
        is_between_loops = run.loop and self.status is not RunStatus.FINISHED
        return f"(loop {run.loop} ends at {self.target_steps})" if is_between_loops else f"of {self.target_steps}"

    @property
    def last_step(self) -> int:
        if self.history.run.script is not None:
            return self.history.run.step
        return self.ledger.steps[-1].step if self.ledger.steps else 0

    @property
    def mttrs_s(self) -> tuple[float, ...]:
        """The MTTR of every recovery that led to a commit, including those that another fault interrupted."""
        if (script := self.history.run.script) is not None:
            return tuple(script.mttrs_s)
        return tuple(recovery.mttr_s for recovery in self.recoveries if recovery.mttr_s is not None)

    @property
    def unmet_faults(self) -> tuple[str, ...]:
        """A sentence for each planned fault that never came or was never detected; none while the run goes on."""
        return () if self.status.is_ongoing else self.history.run.unmet_faults

    @property
    def failures(self) -> tuple[str, ...]:
        """A sentence for each reason why the run counts as failed; empty if it is fine."""
        failures = []
        step_ledger = self.ledger
        if self.status.is_bad:
            state_text = describe(self.history.run, self.status)
            failures.append(state_text)
            errors = [note.text for note in self.history.notes if note.kind == "error" and note.text not in state_text]
            failures.extend(list(dict.fromkeys(reversed(errors)))[:ERRORS_MAX])
        failures.extend(self.unmet_faults)
        if step_ledger.samples_lost:
            failures.append(f"{step_ledger.samples_lost} {step_ledger.unit} were never trained")
        if step_ledger.duplicate_samples:
            failures.append(f"{step_ledger.duplicate_samples} {step_ledger.unit} were trained twice")
        if step_ledger.disagreements:
            failures.append(f"ranks disagree about step {step_ledger.disagreements[0]}")
        if (doubtful_from := self.history.run.doubtful_from) is not None:
            failures.append(f"possibly corrupted from step {doubtful_from}")
        if (comparison := self.comparison) is not None:
            may_become_equal = self.status.is_ongoing and not comparison.differences  # only steps are missing yet
            if comparison.verdict is not Verdict.EQUAL and not may_become_equal:
                failures.append(f"not equal to the reference: {comparison.reason}")
        # Any other job has gone on from a checkpoint, needed no further step, or is still computing that.
        for recovery in self.recoveries[-1:] if self.status.is_bad else ():
            if recovery.mttr_s is None:
                ranks = ", ".join(map(str, recovery.lost_ranks))
                failures.append(f"the job did not recover from the failure of rank {ranks} in step {recovery.step + 1}")
        return tuple(failures)


def build_report(history: History, reference: History | None = None, *, over: bool = True) -> RunReport:
    """Compute all results of a run; `over`: none of its processes is left. The reference must be bitwise equal."""
    step_ledger = ledger(history)
    step_rates = rates(step_ledger.steps)
    return RunReport(
        history=history,
        ledger=step_ledger,
        rates=step_rates,
        throughput=throughput_of(history, step_rates),
        recoveries=recoveries(history),
        changes=planned_changes(history),
        repairs=repairs(history),
        comparison=compare(history, reference) if reference is not None else None,
        reference=ledger(reference) if reference is not None else None,
        energy=energy_of(history),
        devices=devices(history),
        figures=figures(history),
        busy=busy_steps(history),
        over=over,
    )


def json_parts(report: RunReport, indent: int | None = None) -> Iterator[str]:
    """Yield the text of `report.json` in pieces, as it has the loss and digest of perhaps millions of steps."""
    values = _without_lists_of_steps(report)
    # Serialize all else with a unique placeholder for the two lists, and stream these into the gaps.
    placeholder = secrets.token_hex()
    values["steps"] |= {"losses": placeholder, "digests": placeholder}
    *texts, end = json.dumps(values, indent=indent, allow_nan=False).split(f'"{placeholder}"')
    for column, text in enumerate(texts, start=1):  # a result is (step, loss, digest)
        yield f"{text}["
        entries = (result[column] for result in report.ledger.results())
        separator = ""
        for part in batched(entries, steps.PART_STEPS, strict=False):
            finite = [None if type(entry) is float and not math.isfinite(entry) else entry for entry in part]
            yield separator + json.dumps(finite)[1:-1]
            separator = ", "
        yield "]"
    yield f"{end}\n"


def _without_lists_of_steps(report: RunReport) -> dict[str, Any]:
    """Return the content of `report.json` without the lists of all losses and digests."""
    history = report.history
    script = history.run.script
    mttrs_s = report.mttrs_s
    shares = [recovery.recomputed_share for recovery in report.recoveries]

    def fields_of(values: Any, *names: str) -> dict[str, Any]:
        """Return the named fields of a dataclass, or all, with wall times as seconds from the start of the run."""
        converted = {}
        for name, value in ({name: getattr(values, name) for name in names} or asdict(values)).items():
            if name == "t" or name.endswith("_t"):
                name = "t_s" if name == "t" else f"{name[:-2]}_s"
                value = None if value is None else value - history.started_t
            converted[name] = value
        return converted

    def recovery_fields(recovery: MeasuredRecovery) -> dict[str, Any]:
        """Return a recovery's entry in `report.json`, with the rates and utilization around it, and its plan."""
        rate_before, rate_after = steps.rate_around(report.rates, recovery.epoch)
        busy_before, busy_after = report.busy.around(recovery)
        return {
            **fields_of(recovery),
            "phases_s": {str(phase): recovery.phases_s.get(str(phase), 0.0) for phase in Phase},
            "tokens_per_s_before": rate_before,
            "tokens_per_s_after": rate_after,
            "busy_before": busy_before,
            "busy_after": busy_after,
            "parts": [asdict(part) for part in rank_plans(history, recovery)],
        }

    values = {
        "schema": SCHEMA,
        "name": history.name,
        "started_utc": datetime.fromtimestamp(history.started_t, UTC).isoformat(timespec="seconds"),
        "wall_s": history.ended_t - history.started_t,
        "state": str(report.status),
        "ok": not report.failures,
        "failures": report.failures,
        "command": history.command,
        "origin": history.origin and fields_of(history.origin, "step", "path"),
        "stages": [{"path": path, "step": step, "kept": kept} for path, step, kept in history.stages],
        "failed_checkpoints": [fields_of(error, "t", "step", "message") for error in history.unsaved],
        "config": history.config,
        "goodput": history.run.goodput,
        "throughput": _throughput(report),
        "held_out": [
            fields_of(result, "step", "name", "loss", "perplexity", "accuracy", "samples")
            for result in history.held_out
        ],
        **({"spot_trace": history.run.trace} if history.run.trace else {}),
        "steps": _steps(report),
        "samples_lost": report.ledger.samples_lost,
        "digest": _digest(report),
        "mttr": {
            "median_s": median(mttrs_s) if mttrs_s else None,
            "max_s": max(mttrs_s, default=None),
            "n": len(mttrs_s),
        },
        "recomputed_share": {
            "median": median(shares) if shares else None,
            "max": max(shares, default=None),
            "n": len(shares),
        },
        "energy": _energy(report.energy),
        "devices": [asdict(device) for device in report.devices],
        "recoveries": [recovery_fields(recovery) for recovery in report.recoveries],
        "changes": [fields_of(change) for change in report.changes],
        "healings": [fields_of(repair) for repair in report.repairs],
        "rechecks": {
            "batches": history.run.rechecked,
            "wrong": [fields_of(event) for event in history.wrong],
            "went_back": [fields_of(event, "t", "step", "to") for event in history.went_back],
            "first_wrong_step": history.run.first_wrong_step,
            "doubtful_from": history.run.doubtful_from,
        },
        "members": [
            fields_of(member) | {"figures": report.figures.get(member.worker_id, {})} for member in history.members
        ],
        "views": [fields_of(view, "t", "epoch", "members", "reason", "paused") for view in history.views],
        "faults": [fields_of(fault) for fault in history.faults],
        "notes": [fields_of(note) for note in history.notes],
        "skipped_events": history.skipped,
    }
    if script is not None:
        values["restarts"] = [fields_of(restart) for restart in script.restarts]
        values["lost_steps"] = script.lost_steps
    return for_json(values)


def _throughput(report: RunReport) -> dict[str, Any]:
    """Return the entry `throughput` of `report.json`: the overall and the healthy rate, and all periods."""
    throughput = report.throughput
    periods = [
        {
            **asdict(period),
            "workers": len(period.shares),
            "shares": [share._asdict() for share in period.shares],
            "rate": period.rate,
            "share_of_healthy": throughput.share_of_healthy(period.rate),
        }
        for period in throughput.periods
    ]
    return {
        "unit": f"{report.rate_unit}/s",
        "rate": throughput.rate,
        "healthy_rate": throughput.healthy_rate,
        "share_of_healthy": throughput.share_of_healthy(throughput.rate),
        "periods": periods,
    }


def _steps(report: RunReport) -> dict[str, Any]:
    """Return the entry `steps` of `report.json`: counts of steps and samples, what is missing, and rates."""
    step_ledger = report.ledger
    return {
        "number": step_ledger.num_steps,
        "last": report.last_step,
        "target": report.target_steps,
        "final_loss": step_ledger.steps[-1].loss if step_ledger.steps else None,
        "samples": step_ledger.samples,
        "duplicate_samples": step_ledger.duplicate_samples,
        "missing_samples": step_ledger.samples_lost,
        "unconfirmed_samples": step_ledger.unconfirmed_samples,
        "missing_steps": step_ledger.gaps,
        "disagreeing_steps": step_ledger.disagreements,
        "skipped_steps": [*skipped_steps(report.history)],
        "attempted_again": [step.step for step in step_ledger.steps if step.attempts > 1],
        "steps_per_s": report.steps_per_s,
        "tokens_per_s": median([rate.tokens_per_s for rate in report.rates]) if report.rates else None,
        "tokens_per_s_by_epoch": steps.median_rate_by_epoch(report.rates),
    }


def _digest(report: RunReport) -> dict[str, Any]:
    """Return the entry `digest` of `report.json`: the final state's digest, and any comparison with a reference."""
    final = report.ledger.steps[-1].digest if report.ledger.steps else None
    if (comparison := report.comparison) is None:
        return {"final": final, "reference": None, "first_mismatch_step": None}
    return {
        "final": final,
        "reference": str(comparison.verdict),
        "first_mismatch_step": comparison.first_mismatch_step,
        "equal_steps": comparison.equal_steps,
        "reason": comparison.reason,
    }


def _energy(run_energy: Energy | None) -> dict[str, Any] | None:
    if run_energy is None:
        return None
    return {
        **asdict(run_energy),
        "change": run_energy.change,
        "joules_per_step": run_energy.joules / run_energy.steps,
        "modelled": True,
    }
