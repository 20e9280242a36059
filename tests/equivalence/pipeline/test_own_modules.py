"""Modules that each worker makes for itself are trained as one model, that of the lowest rank, and all get it back."""

from pathlib import Path

import torch
from support.training import MiniJob, Starter, digests, fault, history_of

from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest
from elaswave.state.zero.skipping import lagging_in

SCRIPT = "support.scripts.unseeded"
SAVED = 4
"""Of the first checkpoint, which comes after both kills: none before it can delay it, and no writer of it dies."""

WORDS = (f"--checkpoint.every_steps={SAVED}",)


def saved(folder: Path, what: str) -> dict[str, torch.Tensor]:
    """What all workers of a job have saved, which is the same."""
    first, *others = [torch.load(path) for path in folder.glob(f"{what}-*.pt")]
    assert others or folder.name != "resumed", "both stages have the whole model"
    for other in others:
        assert all(torch.equal(first[name], other[name]) for name in first)
    return first


def test_all_begin_with_the_weights_and_buffers_of_the_lowest_rank_and_end_with_the_same(
    starter: Starter, folder: Path
) -> None:
    reference = digests(history_of(starter, folder / "one", workers=1, overrides=WORDS, module=SCRIPT))
    kills = fault([0], "backward", 2) + fault([1], "forward", 4)  # replacements draw others, too
    history = history_of(starter, folder / "three", workers=3, overrides=WORDS, faults=kills, module=SCRIPT)
    assert digests(history) == reference
    assert len(history.faults) == 2
    start = folders.path_of_step(folder / "three" / folders.SUBFOLDER, SAVED)
    assert lagging_in(read_manifest(start).scalars), "some weights were skipped, as they had no gradient"
    words = (*WORDS, f"--checkpoint.resume={start}", "--parallelism.stages=2")
    with MiniJob(starter, folder / "resumed", workers=2, overrides=words, module=SCRIPT) as job:
        assert digests(job.wait()) == {step: digest for step, digest in reference.items() if step > SAVED}
    for what in ("collected", "trained"):
        one, three, two = (saved(folder / name, what) for name in ("one", "three", "resumed"))
        assert all(torch.equal(one[name], three[name]) and torch.equal(one[name], two[name]) for name in one)
