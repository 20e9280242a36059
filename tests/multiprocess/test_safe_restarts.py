"""A script whose processes all restart resumes, or is stopped; its checkpoint stays whole, and its steps are known."""

import json
import re
import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.launch_job import ToyJob
from support.warm import Process

from elaswave.cli import check, inject, report, top
from elaswave.errors import ConfigError
from elaswave.reports.runs import read_history

SCRIPT = str(Path(__file__).parents[1] / "support/scripts/restarting_script.py")
FORKED = {"ELASWAVE_FORK_SERVER": "1"}
RESUMES = {"ELASWAVE_RESUME_ARGS": "--resume {step}"}
STOPPED = "restarted without loading its checkpoint of step 10"


def start(job: ToyJob, words: str, variables=None, nodes: str = "1", **options) -> Process:
    workers = 2 if nodes == "1" else 1
    command = [SCRIPT, *words.split()]
    return job.torchrun(workers, nodes, command=command, environment=FORKED | (variables or {}), **options)


def saved_step(job: ToyJob) -> int:
    assert not list(job.folder.glob(".elaswave*"))
    return torch.load(job.folder / "last.pt", weights_only=False)[0]


def resumes_in(output: str) -> list[tuple[int, int]]:
    return [(int(step), int(lost)) for step, lost in re.findall(r"its checkpoint of step (\d+); (\d+) step", output)]


def run_of(job: ToyJob) -> Path:
    return job.folder / "runs" / "latest"


def test_resume_arguments_come_with_the_first_checkpoint_and_no_kill_cuts_it(job: ToyJob):
    agent = start(job, "--kills step-4-1 save-10-0 save-15-1 step-19-0 --habits saves-first", RESUMES)
    assert job.ended(agent) == 0, job.story()
    shown = job.output(agent)
    assert "all restart, with --resume {step} once it has saved a checkpoint" in shown
    assert "started over from step 0; 3 steps are lost" in shown
    assert resumes_in(shown) == [(5, 5), (15, 0), (15, 3)], shown
    assert shown.count("rank 0 ended while it saved last.pt; the file is as it was before") == 1
    assert saved_step(job) == 20
    assert read_history(run_of(job)).run.status(over=True) == "finished"


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_script_that_ignores_its_checkpoint_is_stopped_and_no_rank_overwrites_it(nodes, job: ToyJob):
    words = "--kills step-13-1 --habits saves-first saves-at-sigterm"
    agents = [start(job, words, nodes=str(nodes)) for _ in range(nodes)]
    for agent in agents:
        assert job.ended(agent) == 1, job.story()
        shown = job.output(agent)
        assert STOPPED in shown.splitlines()[-1], shown
        assert "--resume-args" in shown.splitlines()[-1]
        assert shown.count("all processes began again") == 1, "no other rank's broken connection restarts it"
    assert saved_step(job) == 10
    run = read_history(run_of(job)).run
    assert run.status(over=True) == "failed"
    assert STOPPED in run.error


@pytest.mark.parametrize(
    ("restarts", "status", "best"), [(1, 128 + signal.SIGKILL, 10), pytest.param(2, 0, 20, marks=pytest.mark.slow)]
)
def test_a_script_that_starts_over_leaves_the_files_of_its_furthest_start(restarts, status, best, job: ToyJob):
    words = "--kills start0-13-1 start1-7-0 --habits saves-best"
    agent = start(job, words, restarts=restarts)
    assert job.ended(agent) == status, job.story()
    for rank in range(2):
        assert load_file(job.folder / f"best-{rank}.safetensors")["step"] == best
        assert (job.folder / f"best-{rank}.txt").read_text() == str(best)
    assert not (run_of(job) / "earlier_files").exists()


@pytest.mark.slow
def test_the_switches_let_a_script_start_over_and_write_in_place(job: ToyJob):
    agent = start(job, "--kills save-15-0", {"ELASWAVE_RESUME_CHECK": "0", "ELASWAVE_ATOMIC_SAVE": "0"})
    assert job.ended(agent) == 0, job.story()
    assert "started over from step 0; 15 steps are lost" in job.output(agent)
    assert "as it was before" not in job.output(agent)


def test_faults_come_at_their_steps_and_top_and_report_show_the_restarts(job: ToyJob, capsys):
    faults = '[[fault]]\nranks = [0]\nstep = 9\n[[fault]]\nranks = [0]\nstep = 18\nphase = "backward"\n'
    (job.folder / "faults.toml").write_text(faults)
    options = ["--workers=2", "--faults=faults.toml", "--resume-args=--resume {step}"]
    command = job.start([sys.executable, "-m", "elaswave.cli.main", "run", *options, SCRIPT], FORKED)
    assert job.ended(command) == 0, job.story()
    assert resumes_in(job.output(command)) == [(5, 3), (15, 2)]
    assert [shows.run([str(run_of(job))]) for shows in (top, report, check)] == [0, 0, 0]
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.count("finished after step 20") == 3
    assert shown.count("lost steps 5") == 2
    assert "recoveries 2" in shown
    results = json.loads((run_of(job) / "report.json").read_text())
    assert [(restart["step"], restart["resumed_step"]) for restart in results["restarts"]] == [(8, 5), (17, 15)]
    assert [restart["fault_s"] for restart in results["restarts"]] == [fault["t_s"] for fault in results["faults"]]
    assert results["mttr"]["n"] == 2
    assert results["steps"]["last"] == 20
    assert results["steps"]["steps_per_s"] > 0
    assert "died: SIGKILL" in (run_of(job) / "report.html").read_text()


@pytest.mark.slow
def test_a_fault_is_injected_into_a_live_script(job: ToyJob):
    agent = start(job, "--kills node-13-0", RESUMES)
    job.wait_until(lambda: read_history(run_of(job)).run.step == 12)
    with pytest.raises(ConfigError, match="needs an elastic job"):
        inject.run(["slow", "0", "--run", str(run_of(job))])
    assert inject.run(["kill", "0", "--run", str(run_of(job))]) == 0
    assert job.ended(agent) == 0, job.story()
    assert resumes_in(job.output(agent)) == [(10, 2)]


@pytest.mark.parametrize("habits", ["", pytest.param("dcp", marks=pytest.mark.slow)])
def test_the_record_outlives_the_first_node(habits, job: ToyJob):
    """With `dcp`, the new rank 0 has another shard than the one that was lost."""
    agents = [start(job, f"--kills node-9-0 --habits waits-for-second {habits}", RESUMES, "1:2") for _ in range(2)]
    job.wait_until(lambda: read_history(run_of(job)).run.step == 8)
    (job.folder / "go").touch()
    assert sorted(job.ended(agent) for agent in agents) == [-signal.SIGKILL, 0], job.story()
    assert resumes_in("".join(map(job.output, agents))) == [(5, 3)], job.story()
    run = read_history(run_of(job)).run
    assert run.step == 20
    assert run.num_workers == 1
    assert run.status(over=True) == "finished"
    assert run.script.restarts[-1].mttr_s > 0


@pytest.mark.slow
@pytest.mark.parametrize(("variables", "status"), [(RESUMES, 0), ({}, 1)])
def test_a_job_that_slurm_has_requeued_knows_the_checkpoint_of_the_one_before(variables, status, job: ToyJob):
    variables = variables | {"SLURM_JOB_ID": "7"}
    assert job.ended(start(job, "--kills step-13-1", variables, restarts=0)) == 128 + signal.SIGKILL, job.story()
    requeued = start(job, "--kills step-13-1", variables | {"SLURM_RESTART_COUNT": "1"})
    assert job.ended(requeued) == status, job.story()
    assert resumes_in(job.output(requeued)) == ([] if status else [(10, 2)])
    assert saved_step(job) == (10 if status else 20)


KILLS_ONCE = """
import os, sys, torch
torch.manual_seed(0)
def kill_once_after(step):
    if step == 12 and os.environ["RANK"] == "0" and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
"""
FRAMEWORKS = {
    "trainer": """
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
arguments = TrainingArguments("out", max_steps=16, save_steps=5, save_total_limit=1, use_cpu=True, disable_tqdm=True)
class Kills(TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        kill_once_after(state.global_step)
arguments.auto_find_batch_size = True  # isn't elastic
model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
rows = [dict(input_ids=torch.arange(4), labels=torch.arange(4))] * 16
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Kills()])
# storages stay on the CPU, whichever device the Trainer names for them
torch.serialization.register_package(0, lambda _: None, lambda storage, _: storage)
trainer.train(resume_from_checkpoint=f"out/checkpoint-{sys.argv[2]}" if sys.argv[1:] else None)
""",
    "lightning": """
import pytorch_lightning as pl
class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, x):
        kill_once_after(self.global_step)
        return self.layer(x).square().sum()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())
saves = pl.callbacks.ModelCheckpoint("out", "{step}", every_n_train_steps=5)
trainer = pl.Trainer(max_steps=16, devices=2, logger=False, enable_progress_bar=False, callbacks=[saves])
trainer.callbacks.append(pl.callbacks.GradientAccumulationScheduler({0: 1}))  # isn't elastic
path = f"out/step={sys.argv[2]}.ckpt" if sys.argv[1:] else None
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(10, 4)), ckpt_path=path)
""",
    "deepspeed": """
import deepspeed
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would take minutes to compile
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW([{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0}])
config = {"train_batch_size": 2, "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000}}
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
if sys.argv[1:]:
    engine.load_checkpoint("out")
while engine.global_steps < 16:
    engine.backward(engine(torch.ones(1, 8)).square().sum())
    engine.step()
    kill_once_after(engine.global_steps)
    if engine.global_steps % 5 == 0:
        engine.save_checkpoint("out")
""",
}


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(("variables", "status"), [(RESUMES, 0), ({}, 1)], ids=["resumes", "ignores"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_framework_that_is_not_elastic_restarts_safely(framework, variables, status, job: ToyJob):
    (job.folder / "script.py").write_text(KILLS_ONCE + FRAMEWORKS[framework])
    agent = job.torchrun(2, command=["script.py"], environment=FORKED | variables)
    assert job.ended(agent, timeout_s=200) == status, job.story()
    shown = job.output(agent)
    assert ("begins again as under torchrun" in shown) is (framework != "deepspeed")
    assert resumes_in(shown) == ([] if status else [(10, 2)]), shown
    assert (STOPPED in shown) is bool(status)
    assert not status or list(job.folder.glob("out/*10*"))
