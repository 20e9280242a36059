"""Unedited scripts of Accelerate, Fabric and Lightning that shard their models survive failures, and resume."""

import re
from itertools import product
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.lazy import needs
from support.training import ROOT, Starter, fault, run_unedited, warm_starter

pytestmark = needs("dev", "accelerate", "lightning")

SCRIPT = str(ROOT / "tests/support/scripts/sharded_frameworks_script.py")
BITS = re.compile(r"^bits .*", re.MULTILINE)
VALUES = re.compile(r"^values .*", re.MULTILINE)
LAUNCHED = {
    "ACCELERATE_USE_FSDP": "true",
    "ACCELERATE_MIXED_PRECISION": "bf16",
    "FSDP_VERSION": "2",
    "FSDP_AUTO_WRAP_POLICY": "SIZE_BASED_WRAP",
    "FSDP_MIN_NUM_PARAMS": "50",
    "FSDP_STATE_DICT_TYPE": "SHARDED_STATE_DICT",
}
slow = pytest.mark.slow
drawn = [slow, pytest.mark.draw(1)]

warm = warm_starter("lightning", "accelerate", "elaswave.engines.sharded.engine")


def train(
    warm: Starter,
    folder: Path,
    words: list[str],
    workers: int,
    die: str = "",
    *resume: str,
    faults: str = "",
    **variables,
) -> str:
    """The output of a job with the steps of three workers, in which all that were to die have died."""
    (folder / "marks").mkdir(parents=True)
    script = [SCRIPT, *words, str(folder / "out"), *resume]
    variables |= {"ELASWAVE_WORKERS": "3", "DIE": die, "MARKS": str(folder / "marks")}
    output, num_killed = run_unedited(warm, folder, script, variables, workers=workers, faults=faults)
    assert num_killed == len([*filter(None, die.split(","))]) + bool(faults), output
    assert "_forward_hooks" not in output, output
    return output


@pytest.mark.parametrize(
    ("words", "die", "complete_at"),
    [
        pytest.param("accelerate zero", "update 1 other, loss 4 main, state 6 other, end 8 other", "2 5 7", marks=slow),
        ("lightning full", "update 1 other, evaluation 3 main, loss 5 other, evaluation 9 other", "2 4 7"),
        pytest.param("accelerate fsdp1", "end 3 main, update 5 other, state 9 main", "4 7", marks=drawn),
        pytest.param("accelerate zero2", "saved 2 main, state 3 main, asked 6 main, saved 9 main", "3 4 7", marks=slow),
        pytest.param("accelerate variables", "loss 1 other, end 6 other, loss 9 main", "2 7", marks=drawn),
        pytest.param("lightning sharded", "end 3 other, update 4 main, end 9 main", "3 7", marks=drawn),
        pytest.param("lightning by_hand", "loss 2 main, evaluation 6 other", "4", marks=drawn),
        pytest.param("fabric full", "loss 2 other, end 3 main, end 7 other", "2 5", marks=drawn),
        ("fabric sharded", "end 2 other, loss 7 main", "4"),
        pytest.param("fabric by_hand", "end 6 other", "", marks=drawn),
    ],
)
def test_a_script_survives_failures_and_resumes_with_the_bits_of_one_process(words, die, complete_at, warm, tmp_path):
    words = words.split()
    variables = LAUNCHED if words[1] == "variables" else {}
    alone = train(warm, tmp_path / "alone", words, 1, **variables)
    assert ("DTensor" in BITS.findall(alone)[0]) == (words[1] != "zero2")

    faulty = train(warm, tmp_path / "faulty", words, 3, die, COMPLETE_AT=complete_at, **variables)
    assert {*BITS.findall(faulty)} == {*BITS.findall(alone)}, faulty
    assert {*VALUES.findall(faulty)} == {*VALUES.findall(alone)}, faulty
    names = [sorted(path.name for path in (tmp_path / name / "out").iterdir()) for name in ("alone", "faulty")]
    assert names[0] == names[1]
    if words[0] == "accelerate":
        finals = [load_file(tmp_path / name / "out/final/model.safetensors") for name in ("alone", "faulty")]
        torch.testing.assert_close(*finals, rtol=0, atol=0)
        own = torch.load(tmp_path / "faulty/out/own.pt")
        tied = {"last.weight": finals[0]["first.weight"]} if words[1] == "zero2" else {}
        torch.testing.assert_close(own, finals[0] | tied, rtol=0, atol=0)
        best = load_file(tmp_path / "faulty/out/best/model.safetensors")
        of_best_step = torch.load(tmp_path / "alone/out/exports/6/all.pt")
        torch.testing.assert_close(best, {name: of_best_step[name] for name in finals[0]}, rtol=0, atol=0)
        pickles = ("pickled", "saved") if words[1] == "zero2" else ()
        for step, name in product("2369", ("alone", "given", "all", *pickles)):
            exported = torch.load(tmp_path / f"faulty/out/exports/{step}/{name}.pt")
            expected = own if step == "9" else torch.load(tmp_path / f"alone/out/exports/{step}/all.pt")
            torch.testing.assert_close(exported, expected, rtol=0, atol=0)

    resumed = train(warm, tmp_path / "resumed", words, 2, "", str(tmp_path / "faulty/out/step-3"), **variables)
    assert {*BITS.findall(resumed)} == {*BITS.findall(alone)}, resumed


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("words", ["accelerate zero", "lightning full", "fabric full"])
@pytest.mark.parametrize("step", [4, 5])
def test_survivors_that_wait_for_the_replacement_have_the_bits_of_one_process(words, step, warm, tmp_path):
    """They hear of the first failure before their first batch of a step, at an epoch's start or within it."""
    alone = train(warm, tmp_path / "alone", words.split(), 1)
    faults = fault([2], "snapshot", step) + fault([0, 1], "snapshot", step, what="hold", for_s=2)
    faulty = train(warm, tmp_path / "faulty", words.split(), 3, "end 7 other", faults=faults, SWAPS="60")
    assert {*BITS.findall(faulty)} == {*BITS.findall(alone)}, faulty
    assert {*VALUES.findall(faulty)} == {*VALUES.findall(alone)}, faulty
