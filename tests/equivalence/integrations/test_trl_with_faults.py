"""Trainers of TRL that lose workers and generation servers end as one process does that gets the same answers.

The default suite has one such job, in `test_frameworks_with_faults.py`, where TRL is imported anyway.
"""

import json
from pathlib import Path

import pytest
from support.frameworks.generation_servers import COMPLETIONS
from support.frameworks.trl_runs import RunWithFaults
from support.lazy import needs
from support.training import fault, warm_starter

pytestmark = [pytest.mark.slow, needs("dev", "trl", "peft")]

TRAINERS = "trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer", "trl.experimental.online_dpo"
warm = warm_starter("support.fake_vllm", "transformers.models.gpt2.modeling_gpt2", "deepspeed", *TRAINERS)


EVALUATES = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 4}
DIES_IN_EVALUATION = {"kind": "grpo", "steps_per_generation": 4, "num_iterations": 2, "max_steps": 9, **EVALUATES}


@pytest.mark.draw(1, always=[json.dumps(DIES_IN_EVALUATION)])
@pytest.mark.parametrize(
    "arguments",
    [
        {"kind": "grpo", "lora": True, "beta": 0.1, "log_completions": True, "num_completions_to_print": 1},
        DIES_IN_EVALUATION,
        {"kind": "rloo", "num_iterations": 2, "max_steps": 6},
        {"kind": "dpo", "lora": True},
    ],
    ids=json.dumps,
)
def test_workers_and_servers_die(arguments, warm, tmp_path: Path):
    generates = 9 if "steps_per_generation" in arguments else 3  # with evaluations, it dies in the one before
    with RunWithFaults(warm, tmp_path, **arguments) as run:
        run.servers[0].fail("/reset_prefix_cache", [None, "die"])
        run.servers[1].fail(COMPLETIONS, [None, "die"])
        history = run.train(die=f"loss 2, reward {generates}, loss 4")
        assert run.kills == 3
        assert all(f"{server.url} has failed" in str(history.notes) for server in run.servers)
        run.check_against_one_process()


@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["grpo", "dpo"])
def test_a_trainer_that_generates_by_itself_loses_workers(kind, warm, tmp_path: Path):
    more = {"num_iterations": 2} if kind == "grpo" else {}
    with RunWithFaults(warm, tmp_path, servers=0, kind=kind, **more) as run:
        run.train(die="loss 2", faults=fault([0], "forward", 3))
        assert run.kills == 2
        run.check_against_one_process()
