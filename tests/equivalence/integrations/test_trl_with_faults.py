"""Trainers of TRL that lose workers end as one process does; with a vLLM server they run as under torchrun."""

import json
from pathlib import Path

import pytest
from support import warm as launchers
from support.frameworks.trl_runs import RunWithFaults
from support.lazy import needs
from support.torchrun_job import run_to_end
from support.training import fault, warm_starter

pytestmark = [pytest.mark.slow, needs("dev", "trl", "peft")]

TRAINERS = "trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer"
warm = warm_starter("transformers.models.gpt2.modeling_gpt2", "deepspeed", *TRAINERS)


EVALUATES = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 4}
DIES_IN_EVALUATION = {"kind": "grpo", "steps_per_generation": 4, "num_iterations": 2, "max_steps": 9, **EVALUATES}


@pytest.mark.draw(1, always=[json.dumps(DIES_IN_EVALUATION)])
@pytest.mark.parametrize(
    "arguments",
    [
        {"kind": "grpo", "lora": True, "beta": 0.1, "log_completions": True, "num_completions_to_print": 1},
        DIES_IN_EVALUATION,
        {"kind": "rloo", "num_iterations": 2, "max_steps": 6},
    ],
    ids=json.dumps,
)
def test_workers_die(arguments, warm, tmp_path: Path):
    generates = 9 if "steps_per_generation" in arguments else 3  # with evaluations, it dies in the one before
    with RunWithFaults(warm, tmp_path, **arguments) as run:
        run.train(die=f"loss 2, reward {generates}, loss 4")
        assert run.kills == 3
        run.check_against_one_process()


def test_a_kept_generation_is_not_scored_again(warm, tmp_path: Path):
    """A worker dies in the second use of a generation, and the main one in the next step."""
    with RunWithFaults(warm, tmp_path, num_iterations=2, max_steps=6) as run:
        run.train(die="loss 2", faults=fault([0], "forward", 4))
        assert run.kills == 2
        assert run.rewards() == [1, 1, 3, 3, 5, 5]  # no replay has called a reward function, either
        run.check_against_one_process()


WITH_SERVER = """
import sys
from unittest import mock

import torch, trl
from support.scripts.trl_script import make_trainer
from transformers.trainer_utils import get_last_checkpoint


def generate(prompts, **_):
    answers = [[1 + number % 4] * (1 + number % 3) + [0] for number in range(len(prompts))]
    return prompts, answers, [[[-1.0]] * len(answer) for answer in answers], None, None


server = mock.Mock(generate=generate, return_sampling_mask=False)
server.vllm_client.get_server_info.return_value = {"model_config": {"logprobs_mode": "processed_logprobs"}}
with mock.patch("trl.trainer.grpo_trainer.VLLMGeneration", return_value=server):
    saves = {"save_strategy": "steps", "save_steps": 1, "output_dir": sys.argv[1]}
    trainer = make_trainer(use_vllm=True, vllm_mode="server", **saves)
trainer.train(get_last_checkpoint(sys.argv[1]))
print(f"steps: {trainer.state.global_step}, by {torch.distributed.get_backend()};", flush=True)
"""


def test_a_script_with_a_server_runs_as_under_torchrun_and_restarts(tmp_path: Path):
    (script := tmp_path / "train.py").write_text(WITH_SERVER)
    variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", "DIE": "reward 3", "MARKS": str(tmp_path)}
    words = [str(script), str(tmp_path / "out")]
    output = run_to_end(tmp_path, 2, words, variables, launcher=launchers.TORCHRUN_FRAMEWORKS)
    assert "needs a vLLM server" in output, output
    assert "as under torchrun" in output, output
    assert (tmp_path / "reward 3").exists()
    assert output.count("steps: 4, by gloo;") == 2, output
