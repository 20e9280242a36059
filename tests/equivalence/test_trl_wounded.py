"""Trainers of TRL that lose workers and generation servers end as one process does that gets the same answers.

The default suite has one such job, in `test_frameworks_wounded.py`, where TRL is imported anyway.
"""

import json
import signal
from pathlib import Path

import pytest
from support.generation_servers import COMPLETIONS
from support.lazy import needs
from support.torchrun_job import TrainJob
from support.training import ROOT, Starter, as_soon_as, fault
from support.trl_runs import WoundedRun

from elaswave.base.clock import Deadline

pytestmark = [pytest.mark.slow, needs("dev", "trl", "peft")]


@pytest.fixture(scope="module")
def warm():
    trainers = "trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer", "trl.experimental.online_dpo"
    process = Starter("support.fake_vllm", "transformers.models.gpt2.modeling_gpt2", "deepspeed", *trainers)
    yield process
    process.close()


PATHS = f"{ROOT}:{ROOT / 'tests'}:{ROOT / 'tests/support/fake_vllm'}"
EVALUATES = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 4}


@pytest.mark.parametrize(
    "arguments",
    [
        {"kind": "grpo", "lora": True, "beta": 0.1, "log_completions": True, "num_completions_to_print": 1},
        {"kind": "grpo", "steps_per_generation": 4, "num_iterations": 2, "max_steps": 9, **EVALUATES},
        {"kind": "rloo", "num_iterations": 2, "max_steps": 6},
        {"kind": "dpo"},
        {"kind": "dpo", "lora": True},
    ],
    ids=json.dumps,
)
def test_workers_and_servers_die(arguments, warm, tmp_path: Path):
    generates = 9 if "steps_per_generation" in arguments else 3  # with evaluations, it dies in the one before
    with WoundedRun(warm, tmp_path, **arguments) as run:
        run.servers[0].fail("/reset_prefix_cache", [None, "die"])
        run.servers[1].fail(COMPLETIONS, [None, "die"])
        history = run.train(die=f"loss 2, reward {generates}, loss 4")
        assert run.kills == 3
        assert all(f"{server.url} has failed" in str(history.notes) for server in run.servers)
        run.check_against_one_process()


@pytest.mark.parametrize("kind", ["grpo", "dpo"])
def test_a_trainer_that_generates_by_itself_loses_workers(kind, warm, tmp_path: Path):
    more = {"num_iterations": 2} if kind == "grpo" else {}
    with WoundedRun(warm, tmp_path, servers=0, kind=kind, **more) as run:
        run.train(die="loss 2", faults=fault([0], "forward", 3))
        assert run.kills == 2
        run.check_against_one_process()


@pytest.mark.parametrize("more", [{}, {"fsdp": True}, {"kind": "dpo"}], ids=str)
def test_hooks_between_the_substeps_change_no_bit_when_a_worker_dies(more, warm, tmp_path: Path):
    with WoundedRun(warm, tmp_path, workers=3, servers=0, scales_loss=True, **more) as run:
        run.train(die="loss 2")
        assert run.kills == 1
        run.check_against_one_process()


def test_the_only_server_dies_with_the_main_worker_and_stays_away_longer_than_a_worker_may_hang(warm, tmp_path: Path):
    with WoundedRun(warm, tmp_path, workers=3, servers=1, max_steps=6, prompts=64) as run:
        (server,) = run.servers
        run.stop_restarting()
        server.fail(COMPLETIONS, [*12 * [None], "die"])
        outage = Deadline(0)

        def is_over():
            nonlocal outage
            if server.process.poll() is None:
                outage = Deadline(15)  # `hang_s` is 10
            return outage.passed()

        with as_soon_as(is_over, server.start):
            history = run.train(faults=fault([0], "forward", 5))
        assert run.kills == 1
        notes = [note.text for note in history.notes if note.kind == "server"]
        assert [text.split()[-1] for text in notes] == ["gone", server.url, "back"], notes
        run.check_against_one_process()


def test_a_server_is_stopped(warm, tmp_path: Path):
    with WoundedRun(warm, tmp_path, max_steps=6) as run:
        stopped = run.servers[1]
        with as_soon_as(lambda: len(stopped.answers()) >= 2, lambda: stopped.process.send_signal(signal.SIGSTOP)):
            history = run.train()
        assert run.kills == 0
        assert f"{stopped.url} has failed: it hangs" in str(history.notes)
        run.check_against_one_process()


def test_an_understudy_asks_no_server_and_takes_over(job: TrainJob, warm, tmp_path: Path):
    """Under torchrun. The understudy also runs the script's own evaluation, with weights that no server may get."""
    with WoundedRun(warm, tmp_path, max_steps=6, evaluates_first=True, **EVALUATES) as run:
        variables = {
            "PYTHONPATH": PATHS,
            "SPARE_AT": "2",
            "COMPLETE_AT": "4",
            "ELASWAVE_SPARES": "1",
            "DIE": "loss 4",
            "MARKS": str(run.marks),
        }
        options = ["--rdzv-conf=recheck=0"]  # see `WoundedRun`
        agent = job.torchrun(2, options=options, command=run.words("wounded"), environment=variables)
        assert job.ended(agent, timeout_s=250) == 0, job.story()
        run.output = job.output(agent)
        assert "spare activated" in str(job.history().run.lines), job.story()
        assert len(run.answers()) == (1 + 6 + 3) * 2  # the script's evaluation, the steps, their evaluations
        assert "keeps its own" not in run.output, run.output
        assert [server.count("/reset_prefix_cache") for server in run.servers] == [7, 7]
        run.check_against_one_process()


def test_without_a_server_the_job_ends_and_names_it(job: TrainJob, warm, tmp_path: Path):
    with WoundedRun(warm, tmp_path, servers=1) as run:
        run.stop_restarting()
        run.servers[0].fail(COMPLETIONS, [*4 * [None], "die"])
        options = ["--rdzv-conf=collective_timeout_s=12,spares=0,recheck=0"]
        agent = job.torchrun(2, options=options, command=run.words("wounded"), environment={"PYTHONPATH": PATHS})
        assert job.ended(agent, timeout_s=250) == 1, job.story()
        assert f"no generation server has answered for 9 s ({run.servers[0].url}: it is gone)" in job.output(agent)
