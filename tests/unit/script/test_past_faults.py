"""Every corrected result of the manual is told to a run that resumes an older checkpoint."""

import re
from pathlib import Path

from elaswave.script.legacy import corrections
from elaswave.script.legacy.past_faults import Trait, notice_for

MANUAL = "".join((Path(__file__).parents[3] / page).read_text() for page in ("docs/upgrading.md", "CHANGELOG.md"))
TOLD_AS_FAULT = {
    "a trainer of TRL": "evaluation metrics",
    "has BatchNorm": "running statistics",
    "sanity check": "sanity check",
    "prepared with the Trainer's accelerator": "prepared loaders",
    "checkpoint after an error": "after an error",
    "metrics of each rank": "a rank's metrics",
    "compiles code": "compiled code",
    "draws random numbers": "random numbers",
    "distills": "distillation",
    "gathers objects": "gathered objects",
    "`ReduceOp.AVG`": "ReduceOp.AVG",
    "`dcp.save`": "dcp.save",
    **{words: words for words in ("output folder", "save_state", "last step", "failure in the first step")},
    "different initial weights": "initial weights",
    "divides its data by rank": "divides by rank",
    "its own `get_batch_samples`": "own get_batch_samples",
    "between accumulated batches": "between accumulated batches",
    "split_between_processes": "split_between_processes",
    "evaluation loader": "evaluation loader",
    "accumulates with Lightning": "Lightning's hooks and counters",
    "stores its rank": "that the model has stored",
    "`on_train_batch_start`": "on_train_batch_start",
    "`estimated_stepping_batches`": "has made in setup",
    "a save hook": "save hooks",
    "`on_substep_end` changes": "on_substep_end",
    "ignores the result": "reductions in place",
    "a term of its loss": "with gradients",
    "in a collator": "collator",
    "is_last_process": "is_last_process",
    "an autograd function": "gathered gradients",
    "counts its steps": "that has shrunk",
    "for lack of a rank": "for lack of a rank",
    "steers its training": "decisions by a collective",
    "reads gradients": "read from gradients",
    "a library's object": "meters",
    "wait_for_everyone": "barrier",
    "`islice`": "islice",
    "keeps a sum": "a rank's sums",
    "a second optimizer": "second optimizers",
    "a failure had caused": "schedulers",
    "reduces a tensor": "reduced tensors",
    "gives the norm": "norms",
    "only on the main worker": "main worker's own",
    "accelerator.accumulate": "accelerator.accumulate",
    "split_batches": "split_batches",
    "different blocks": "different blocks",
    "before `prepare`": "before prepare",
}
"""Words of a row, and those of the line."""
TOLD_ELSEWHERE = (
    "streams shards",
    *("sums over the ranks", "maximum or minimum", "eval_loss", "collects outputs", "set_epoch", "parallel_mode"),
    *("by the world size", "gathers or reduces", "shuffle=True", "limit_train_batches", "drop_last"),
    *("accumulates gradients", "num_items_in_batch", "isn't finite", "own `training_step`"),
    *("uneven shards", "per_sample=True"),
)
"""Words of the rows that are told as changed rules; the last two are told by a hint and by an error."""


def test_every_corrected_result_of_the_manual_is_told():
    tables = re.findall(r"\| your script \| what .*\n.*\n((?:\|.*\n)+)", MANUAL)
    rows = [row.split("|")[1] for table in tables for row in table.splitlines()]
    known = [*TOLD_AS_FAULT, *TOLD_ELSEWHERE]
    assert len(rows) == len(known)
    assert not [row for row in rows if not any(words in row for words in known)]
    assert not [words for words in TOLD_AS_FAULT.values() if words not in notice_for(0, [*Trait])]


def test_a_run_is_told_only_of_the_faults_of_its_kind_and_age():
    assert not notice_for(corrections.NEWEST, [*Trait])
    notice = notice_for(corrections.VALIDATIONS, [Trait.SHARDED])
    assert ("schedulers" in notice, "barrier" in notice, "different blocks" in notice) == (True, False, False)
