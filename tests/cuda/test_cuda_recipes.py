"""Frameworks that shard by themselves survive a kill on torch's CUDA build, also if the GPUs have new numbers then."""

import re

import pytest
from support.cuda.course import KILL_AT, STEPS
from support.cuda.jobs import LATE_DRIVER, MARKS, TIMEOUT_S, in_window, run_job
from support.cuda.machine import HERE, TESTS
from support.frameworks import automodel_data, titan_data

pytestmark = [*MARKS, pytest.mark.timeout(4 * TIMEOUT_S)]
AUTOMODEL = TESTS.parent / ".venv/automodel/site-packages"


def check_kill(folder, words, logged, mishaps, packages=(), **options):
    """`logged`: the pattern of a step's line."""
    options["machine"] = {"gpus": 3, "packages": packages}  # with one GPU left, no choice would be wrong
    options |= {"HF_HOME": str(folder / "cache"), **LATE_DRIVER}
    healthy = run_job(folder / "healthy", words, **options)
    assert healthy.gpus_used == [0, 1]
    assert healthy.commits[-1]["collectives"] == "nccl", healthy.output
    killed = run_job(folder / "killed", words, kill_at=KILL_AT, spares=1, LOST_GPU="0", **options)
    killed.check_same_bits(healthy)
    assert killed.gpus_used == [0, 1, 1]
    assert killed.workers_at_end == 2
    for mishap in mishaps:
        hit = run_job(folder / f"hit-{mishap[0]}", words, **options, **in_window(folder, mishap))
        hit.check_same_bits(healthy)
        assert hit.recomputed_steps == [int(mishap[0]) - 1]
        assert re.findall(logged, hit.output) == re.findall(logged, healthy.output) != []


def test_torchtitan(tmp_path):
    titan_data.write_data(tmp_path)
    sizes = f"--training.steps={STEPS}", "--training.global_batch_size=4"
    words = [HERE / "titan_script.py", "--module=support.frameworks.titan_recipes", "--config=llama", *sizes]
    check_kill(
        tmp_path,
        words,
        r"step: +\d+ +loss: +\S+ +grad_norm: +\S+",
        ("3:chunk:0", "8:before-vote:1"),
        TITAN_DATA=str(tmp_path),
    )


def test_automodel(tmp_path):
    automodel_data.write_data(tmp_path)
    recipe = automodel_data.write_recipe(tmp_path, tmp_path, "llama")
    sizes = f"--step_scheduler.max_steps={STEPS}", "--step_scheduler.global_batch_size=4"
    options = "--dist_env.backend=nccl", "--checkpoint.checkpoint_dir=out", "--step_scheduler.val_every_steps=4"
    check_kill(
        tmp_path,
        [HERE / "automodel_script.py", recipe, *sizes, *options],
        r"step \d+ \| epoch \d+ \| loss \S+ \| grad_norm \S+",
        ["3:chunk:0"],
        (AUTOMODEL,),
    )
