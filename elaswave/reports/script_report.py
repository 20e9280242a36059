"""What displays and reports say of an unedited script that keeps its processes: nobody knows its losses and samples."""

from collections.abc import Sequence
from statistics import median

from elaswave.base.formatting import duration, percent, text_table
from elaswave.reports.rate_meter import steps_rate_text
from elaswave.reports.script_run import Restart, ScriptRun
from elaswave.reports.state import RunState

RESTARTS_HEADER = ("cause of restart", "at step", "resumed from", "lost steps", "MTTR", "rate before", "after")


def restart_row(restart: Restart) -> list[str]:
    """Return a restart's cells in the table of restarts, in the order of `RESTARTS_HEADER`."""
    steps = (restart.step, restart.resumed_step, restart.lost_steps)
    rates = (restart.steps_per_s_before, restart.steps_per_s_after)
    return [
        restart.cause or "-",
        *("?" if step is None else str(step) for step in steps),
        duration(restart.mttr_s),
        *(steps_rate_text(rate) if rate else "-" for rate in rates),
    ]


def restart_table(restarts: Sequence[Restart]) -> str:
    return text_table(RESTARTS_HEADER, [*map(restart_row, restarts)], left=(0,)) if restarts else "no restart"


def script_facts(run: RunState, script: ScriptRun) -> list[tuple[str, str]]:
    """Return the label and text of each line in the report of an unedited script that restarts after failures."""
    facts = [
        ("steps", str(run.step or "none seen")),
        ("checkpoint", f"of step {run.checkpoint_step}" if run.checkpoint_step else "none seen"),
    ]
    if script.steps_per_s is not None:
        goodput = "" if run.goodput is None else f", goodput {percent(run.goodput)}"
        facts.append(("rate", steps_rate_text(script.steps_per_s) + goodput))
    if script.restarts:
        unknown = sum(restart.lost_steps is None and restart.step > 0 for restart in script.restarts)
        besides = f"; unknown for {unknown} of the restarts" if unknown else ""
        facts += [("restarts", str(len(script.restarts))), ("lost steps", f"{script.lost_steps}{besides}")]
    if mttrs_s := script.mttrs_s:
        of_several = f" median, {duration(max(mttrs_s))} worst of {len(mttrs_s)}" if len(mttrs_s) > 1 else ""
        facts.append(("MTTR", f"{duration(median(mttrs_s))}{of_several}, from the fault to the next step"))
    return facts
