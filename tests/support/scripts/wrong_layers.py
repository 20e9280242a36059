"""The trainer of layers; HABIT lets the first worker of local rank 1 go wrong in the checks."""

import os
import runpy
import signal

from elaswave.engines.pipeline.phases.rechecks import PipelineRechecks
from elaswave.state.numerics.audit import SumAudit

HABIT = os.environ["HABIT"] if os.environ.get("LOCAL_RANK") == "1" else ""
add_total = SumAudit.add_total
compute = PipelineRechecks._compute_own_segments
hiccups = {5, 7, 9}


def compute_badly(rechecks: PipelineRechecks, *arguments):
    step = rechecks._member.step + 1
    if HABIT == "dies" and step == 5 and not (mark := rechecks._member.run_folder / "has died").exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    is_wrong = HABIT == "hiccups" and step in hiccups
    hiccups.discard(step)
    return compute(rechecks, *arguments) + is_wrong


PipelineRechecks._compute_own_segments = compute_badly
if HABIT == "sums":
    SumAudit.add_total = lambda audit, ranges, sums: add_total(audit, ranges, sums.bitwise_xor_(1 << 40))
runpy.run_module("elaswave.train", run_name="__main__")
