"""Each rank of Lightning, of the Trainer and of a script with a stream evaluates its own share as under torchrun."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest
import test_real_ranks as real_ranks
from support import warm
from support.torchrun_job import ROOT, TrainJob
from torch.utils._pytree import tree_leaves

LIGHTNING = str(ROOT / "tests/support/scripts/gathering_module_script.py")
WORKERS = 3
slow = pytest.mark.slow


def run(folder: Path, script: str, restarts: int = 100, **variables: str) -> str:
    output = real_ranks.run(folder, script=script, workers=WORKERS, restarts=restarts, **variables)
    assert (folder / "died").exists() == ("DIE" in variables), output
    return output


def results_in(output: str) -> dict[str, list[float]]:
    """The last of each, as an interrupted step prints worthless ones."""
    return {key: tree_leaves(json.loads(text)) for key, text in re.findall(r"RESULT ([\w ]+) = ([^;\n]*);", output)}


def check(output: str, stock: dict[str, list[float]]) -> None:
    results = results_in(output)
    for key, numbers in stock.items():
        assert results.get(key) == pytest.approx(numbers, rel=2e-5), f"{key}\n{output}"


def output_of_stock(folder: Path, script: str, **variables: str) -> str:
    with closing(TrainJob(folder)) as job:
        agent = job.stock_torchrun(WORKERS, [script], variables)
        assert job.ended(agent, 120) == 0, job.story()
        return job.output(agent)


def run_stock(folder: Path, script: str, **variables: str) -> dict[str, list[float]]:
    return results_in(output_of_stock(folder, script, **variables))


@pytest.fixture(scope="module")
def ddp(tmp_path_factory) -> str:
    output = output_of_stock(tmp_path_factory.mktemp("ddp"), LIGHTNING)
    results = results_in(output)
    assert {"validate validate 0", "fit sanity_check 0", "logged 3", "test test 4", "tested"} <= results.keys()
    assert results["best"] == [3, 4], "rank 1 has kept the second epoch from being saved, and rank 2 has stopped"
    return output


def case(kill: str, *, in_ci: bool = False, **variables: str):
    variables |= {"DIE": kill}
    return pytest.param(variables, marks=() if in_ci else slow, id=" ".join(variables.values()))


@pytest.mark.slow
def test_each_rank_of_lightning_runs_the_batches_and_hooks_that_it_runs_with_ddp(ddp, tmp_path):
    output = run(tmp_path, LIGHTNING)
    check(output, results_in(ddp))
    assert sorted(re.findall("BATCH [^;]*;", output)) == sorted(re.findall("BATCH [^;]*;", ddp))
    assert output.count("RESULT") == ddp.count("RESULT")


@pytest.mark.draw(2, always=["evaluation:2:fit 2", "fsdp evaluation:1:fit 1"])
@pytest.mark.parametrize(
    "variables",
    [
        case("evaluation:2:fit 2"),
        case("evaluation:1:fit 1", STRATEGY="fsdp"),
        case("evaluation:0:test 4", in_ci=True),
        case("end:0:fit 0"),
        case("batch:2:fit 1", ELASWAVE_SPARES="1"),
        case("evaluation:1:validate 0"),
        case("evaluation:1:sanity 0"),
        case("evaluation:1:sanity 0", STRATEGY="fsdp"),
        case("evaluation:0:fit 1", SEEDS_BY_RANK="successor"),
        case("evaluation:0:test 4", SEEDS_BY_RANK="successor"),
        case("end:0:fit 2", STRATEGY="fsdp"),
        case("evaluation:1:test 4", STRATEGY="fsdp"),
    ],
)
def test_lightning_has_the_numbers_of_ddp_through_a_kill(variables, ddp, tmp_path):
    output = run(tmp_path, LIGHTNING, **variables)
    assert "diverged" not in output, output
    check(output, results_in(ddp))


@slow
def test_so_it_has_after_a_resume_and_without_a_replacement(ddp, tmp_path):
    stock = results_in(ddp)
    check(run(tmp_path / "shrunk", LIGHTNING, restarts=0, DIE="evaluation:2:fit 0"), stock)
    resumed = run(tmp_path / "resumed", LIGHTNING, RESUME=str(tmp_path / "shrunk/saved/epoch=2.ckpt"))
    check(resumed, {key: stock[key] for key in ("fit validate 3", "logged 3", "test test 4", "tested")})


@slow
def test_averaged_weights_are_swapped_back_after_a_kill_in_their_validation(tmp_path):
    stock = run_stock(tmp_path / "stock", LIGHTNING, AVERAGES="1")
    check(run(tmp_path / "elastic", LIGHTNING, AVERAGES="1", DIE="evaluation:1:fit 1"), stock)


ONE_DEVICE = """
import lightning, torch
from torch.utils.data import DataLoader, IterableDataset

class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(29.0)[torch.distributed.get_rank() :: torch.distributed.get_world_size(), None])

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)
    def training_step(self, x):
        return self.net(x).mean()
    def validation_step(self, x):
        self.log("mean", x.mean(), sync_dist=True)
    test_step = validation_step
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

module, loader = Module(), DataLoader(torch.arange(24.0)[:, None], 4)
trainer = lightning.Trainer(accelerator="cpu", devices=3, max_epochs=2, limit_val_batches=2)
trainer.fit(module, loader, DataLoader(Stream(), 4))
if trainer.is_global_zero:
    validated = trainer.callback_metrics["mean"].item()
    (tested,) = lightning.Trainer(accelerator="cpu", devices=1, limit_test_batches=2).test(module, loader)
    print(f"RESULT means = {[validated, tested['mean']]};", flush=True)
"""


@slow
def test_each_rank_reads_its_own_stream_and_a_trainer_with_one_device_tests_alone(tmp_path):
    (script := tmp_path / "train.py").write_text(ONE_DEVICE)
    check(run(tmp_path / "elastic", str(script)), {"means": [11.5, 3.5]})


COUNTING = """
import json, os, signal, torch
from pathlib import Path
from transformers import Trainer, TrainerCallback, TrainingArguments

def say(key, value):
    os.write(1, f"RESULT {key} = {json.dumps(value)};\\n".encode())

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        outputs = super().forward(x)
        return {"loss": (outputs - labels).square().mean(), "outputs": outputs}

class Counting(Trainer):
    def prediction_step(self, model, inputs, *more, **options):
        if f"{self.args.process_index}:{len(seen)}" == os.environ.get("DIE") and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        seen.append(self.accelerator.gather(inputs["x"].sum()).tolist())
        return super().prediction_step(model, inputs, *more, **options)

class Ends(TrainerCallback):
    on_epoch_end = on_train_end = lambda *_, **__: ends.append(len(ends))

seen, ends = [], []
torch.manual_seed(0)
rows = [{"x": x, "labels": x[:1]} for x in torch.randn(11, 4)]
sizes = {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2, "max_steps": 2}
arguments = TrainingArguments("out", eval_strategy="steps", eval_steps=1, save_strategy="no", use_cpu=True, **sizes)
trainer = Counting(Model(4, 1), arguments, train_dataset=rows[:1] * 12, eval_dataset=rows, callbacks=[Ends])
numbers = [trainer.evaluate()["eval_loss"], trainer.accelerator.distributed_type == "MULTI_CPU"]
trainer.train()
numbers += [trainer.evaluate()["eval_loss"], trainer.predict(rows).predictions.tolist(), ends]
say(f"seen by {arguments.process_index}", seen)
if trainer.is_world_process_zero():
    say("numbers", numbers)
"""


@pytest.fixture(scope="module")
def counting(tmp_path_factory) -> tuple[str, dict[str, list[float]]]:
    """The script, and its results under torchrun."""
    folder = tmp_path_factory.mktemp("counting")
    (script := folder / "train.py").write_text(COUNTING)
    stock = run_stock(folder / "stock", str(script))
    assert len(stock["seen by 2"]) == 10 * WORKERS
    return str(script), stock


@pytest.mark.slow
def test_a_trainer_repeats_no_batch_of_an_evaluation_before_in_or_after_its_training(counting, tmp_path):
    script, stock = counting
    check(run(tmp_path, script), stock)


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kill", ["1:1", "0:7", "2:9"])
def test_a_kill_in_an_evaluation_outside_of_a_trainers_training_changes_no_number(kill, counting, tmp_path):
    script, stock = counting
    check(run(tmp_path, script, DIE=kill), stock)


STREAM = """
import os, random, torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, IterableDataset

class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(torch.tensor(random.SystemRandom().sample(range(29), 29)))

def evaluate(key, kill=""):
    rows = []
    with torch.no_grad():
        for batch in validation:
            if kill == str(accelerator.process_index) and not os.path.exists("killed"):
                os.system(f"touch killed; kill -KILL {os.getpid()}")
            rows += accelerator.gather_for_metrics(batch).tolist()
    accelerator.print(f"RESULT {key} = {sorted(rows)};", flush=True)

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loaders = DataLoader(torch.randn(24, 4), 4), DataLoader(Shuffled(), 4, num_workers=1, multiprocessing_context="fork")
model, optimizer, loader, validation = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), *loaders)
evaluate("first")
for epoch in range(3):
    for x in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    evaluate(f"epoch {epoch}")
accelerator.end_training()
evaluate("last", os.environ.get("KILL_LAST", ""))
"""
EVERY_ROW_ONCE = {key: [*range(29)] for key in ("first", "epoch 0", "epoch 1", "epoch 2", "last")}


@pytest.fixture
def stream_script(tmp_path) -> str:
    (script := tmp_path / "train.py").write_text(STREAM)
    return str(script)


@slow
def test_a_stream_whose_order_differs_between_ranks_has_every_row_once_also_after_a_resume(stream_script, tmp_path):
    """If a share is lost after the training, all workers restart."""
    settings = "--checkpoint.every_steps=3 --checkpoint.keep=9"
    output = run(tmp_path / "first", stream_script, KILL_LAST="1", ELASWAVE_SETTINGS=settings)
    assert "needs a rank that has failed after the training" in output
    assert results_in(output) == EVERY_ROW_ONCE
    (checkpoint,) = tmp_path.glob("first/runs/latest/checkpoints/step-*3")
    resumed = results_in(run(tmp_path / "again", stream_script, ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}"))
    assert resumed | {"epoch 0": EVERY_ROW_ONCE["epoch 0"]} == EVERY_ROW_ONCE


@slow
def test_so_it_has_with_fewer_workers_than_ranks(stream_script, tmp_path):
    assert results_in(run(tmp_path / "job", stream_script, ELASWAVE_WORKERS="4")) == EVERY_ROW_ONCE


@slow
def test_so_it_has_on_two_nodes(stream_script, tmp_path):
    with closing(TrainJob(tmp_path / "job", {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"})) as job:
        agents = [job.torchrun(1, "2", command=[stream_script], launcher=warm.TORCHRUN_FRAMEWORKS) for _ in range(2)]
        assert [job.ended(agent, 120) for agent in agents] == [0, 0], job.story()
        output = "".join(map(job.output, agents))
    assert "as under torchrun" not in output
    assert results_in(output) == EVERY_ROW_ONCE
