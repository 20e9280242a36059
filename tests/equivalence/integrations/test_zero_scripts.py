"""Scripts that were written for DeepSpeed end as with it, and failures change no bit of that."""

import json
import signal
import socket
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import torch
from support.agents import COLD
from support.combinations import slow
from support.lazy import needs
from support.torchrun_job import run_to_end
from support.training import ROOT, MiniJob, Starter, warm_starter
from torch.testing import assert_close

from elaswave.errors import BenchError
from elaswave.launch.agent.started_script import StartedScript

pytestmark = needs("dev", "trl", "deepspeed")

SCRIPT = str(ROOT / "tests/support/scripts/zero_script.py")
EXACTLY = {"rtol": 0, "atol": 0}

warm = warm_starter("transformers.trainer", "deepspeed")


def words(folder: Path, arguments: dict) -> list[str]:
    return [SCRIPT, json.dumps(arguments | {"output_dir": str(folder / "out")})]


def results_in(folder: Path) -> dict:
    return {path.name: torch.load(path) for path in folder.glob("out/*.pt")} or pytest.fail("nothing was written")


def train(warm: Starter, folder: Path, arguments: dict, workers: int = 2, die: str = "", **variables: str) -> dict:
    (folder / "marks").mkdir(parents=True)
    script = words(folder, arguments)
    variables |= {"ELASWAVE_WORKERS": "2", "DIE": die, "MARKS": str(folder / "marks")}
    with closing(StartedScript(script)) as started:
        options = {"variables": variables | started.variables(), "replace": "COMPLETE_AT" in variables}
        with MiniJob(warm, folder / "run", workers=workers, script=script, **options) as job:
            job.wait(150)
    output = (folder / "run/workers.log").read_text()
    assert job.statuses.count(-signal.SIGKILL) == len([*filter(None, die.split(","))]), output
    assert not any(word in output for word in ("Traceback", "overridden", "kernel", "processor", "must replay")), output
    return results_in(folder)


def train_cold(folder: Path, arguments: dict, die: str, **variables: str) -> dict:
    """As `train`, under a torchrun that imports everything itself."""
    (folder / "marks").mkdir(parents=True)
    variables |= {"ACCELERATE_USE_CPU": "1", "DIE": die, "MARKS": str(folder / "marks")}
    output = run_to_end(folder, 2, words(folder, arguments), variables, launcher=COLD)
    assert output.count("died: SIGKILL") == len(die.split(",")), output
    assert "under torchrun" not in output, output
    return results_in(folder)


def train_with_deepspeed(warm: Starter, folder: Path, arguments: dict, **variables: str) -> dict:
    folder.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    process = warm.start(
        [str(ROOT / "tests/support/scripts/real_zero.py"), port, *words(folder, arguments)], variables, folder / "log"
    )
    assert process.wait(150) == 0, (folder / "log").read_text()
    return results_in(folder)


@pytest.mark.parametrize("stage", [2, 3])
def test_a_script_ends_as_with_deepspeed_although_workers_are_killed(stage, warm: Starter, tmp_path: Path):
    arguments = {"stage": stage}
    train_with_faults = train_cold if stage == 2 else partial(train, warm)
    faulty = train_with_faults(tmp_path / "faulty", arguments, die="end 2 other, backward 5 main", COMPLETE_AT="3")
    assert_close(faulty, train(warm, tmp_path / "alone", arguments, 1), **EXACTLY)
    assert_close(faulty, train_with_deepspeed(warm, tmp_path / "real", arguments), rtol=1e-4, atol=1e-5)
    output = (tmp_path / "alone/run/workers.log").read_text()
    assert ("step 3 has gradients that aren't finite" in output) == (stage < 3)
    assert ("empty tensor in place of each partitioned weight" in output) == (stage == 3)
    assert any("average" in line and "checkpoints lack" in line for line in output.splitlines())


@pytest.mark.slow
def test_all_workers_start_from_the_weights_of_rank_0(warm: Starter, tmp_path: Path):
    arguments = {"stage": 2, "plain": True}
    by_rank = "for weight in model.parameters(): weight.data += int(os.environ['RANK'])"
    faulty = train(warm, tmp_path / "faulty", arguments, die="backward 3 other", COMPLETE_AT="4", SETUP=by_rank)
    assert_close(faulty, train(warm, tmp_path / "alone", arguments, 1), **EXACTLY)
    real = train_with_deepspeed(warm, tmp_path / "real", arguments, SETUP=by_rank)
    assert_close(faulty, real, rtol=1e-4, atol=1e-5)


def test_workers_train_different_blocks_in_bf16_and_resume_with_their_teacher(warm: Starter, tmp_path: Path):
    arguments = {"stage": 2, "plain": True, "trains_towers": True, "bf16": True, "use_cpu": True}
    arguments["gradient_accumulation_steps"] = 2
    faulty = train(warm, tmp_path / "faulty", arguments, 3, "backward 2 other, update 5 main")
    assert_close(faulty, train(warm, tmp_path / "alone", arguments, 1), **EXACTLY)
    arguments["resume"] = str(tmp_path / "alone/out/checkpoint-4")
    assert_close(faulty, train(warm, tmp_path / "resumed", arguments), **EXACTLY)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("stage", [0, 2])
def test_different_blocks_get_the_gradients_of_an_unsharded_model(stage, warm: Starter, tmp_path: Path):
    arguments = {"plain": True, "trains_towers": True}
    unsharded = train(warm, tmp_path / "unsharded", arguments | {"stage": None}, 1)
    assert_close(train(warm, tmp_path / "zero", arguments | {"stage": stage}, die="update 4 other"), unsharded)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("stage", [2, 3])
def test_whole_gradients_and_weights_can_be_read_and_set(stage, warm: Starter, tmp_path: Path):
    by_torch = "w = model.stem.weight; w.grad = w.grad.flip(0); w.data = w.data.flip(0)"
    by_deepspeed = "w = model.stem.weight; utils.safe_set_full_grad(w, utils.safe_get_full_grad(w).flip(0));"
    by_deepspeed += "utils.safe_set_full_fp32_param(w, utils.safe_get_full_fp32_param(w).flip(0))"
    same_tower = "for sample in samples: sample['tower'] = 0"
    arguments = {"plain": True, "max_steps": 3}
    expected = train(warm, tmp_path / "torch", arguments | {"stage": None}, 1, BEFORE_UPDATE=by_torch, SETUP=same_tower)
    got = train(warm, tmp_path / "zero", arguments | {"stage": stage}, BEFORE_UPDATE=by_deepspeed, SETUP=same_tower)
    got["results.pt"].pop("partitioned", None)
    assert_close(got, expected)


AVERAGE = "shard = model.stem.weight.{}.detach(); self.held['mean'] = self.held.get('mean', shard) * 0.9 + shard"


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("during", "named"),
    [
        (AVERAGE.format("to_local()"), "mean.*shape of this worker's shard"),
        slow(AVERAGE.format("ds_tensor"), "mean.*shape of this worker's shard"),
        slow("trainer.deepspeed.save_checkpoint('x')", "engine.save_checkpoint"),
        slow("trainer.deepspeed.offload_states()", "engine.offload_states"),
        slow("zero.Init()", "zero.Init"),
        slow("model.head.weight.ds_process_group", "ds_process_group"),
        slow("zero.GatheredParameters(model.head.weight, modifier_rank=1).__enter__()", "modifier_rank = 1"),
    ],
)
def test_what_is_not_elastic_is_named_in_the_first_steps(during, named, warm: Starter, tmp_path: Path):
    with pytest.raises(BenchError, match=named):
        train(warm, tmp_path, {"stage": 3, "plain": True, "max_steps": 3}, DURING=during)


@pytest.mark.slow
def test_an_optimizer_that_sums_over_parameters_only_later_is_named(warm: Starter, tmp_path: Path):
    setup = """
class Late(torch.optim.SGD):
    def step(self, closure=None):
        weights = [weight for group in self.param_groups for weight in group["params"]]
        for number, weight in enumerate(weights):
            weight.data -= 0.01 * weight.grad / (1 + number * trainer.state.global_step)
Trainer.get_optimizer_cls_and_kwargs = staticmethod(lambda *_: (Late, {}))
"""
    checks = json.dumps({"recheck": 1})
    with pytest.raises(BenchError, match="optimizer = 'Late': gives each worker other weights"):
        train(warm, tmp_path, {"stage": 2, "plain": True}, 3, SETUP=setup, ELASWAVE_ELASTICITY=checks)


USES_STAGE_3 = {
    "INSTEAD": "config['zero_optimization']['stage3_gather_16bit_weights_on_model_save'] = True",
    "DURING": """
from transformers.integrations import deepspeed_config
engine, own = trainer.deepspeed, torch.tensor([deepspeed.comm.get_rank() + 1.0])
results["gathered"] = [*torch.zeros(deepspeed.comm.get_world_size(), 1)]
deepspeed.comm.all_gather(results["gathered"], own)
deepspeed.comm.broadcast(own, 1)
results.update(sent=own, norm=float(engine.get_global_grad_norm()), state=trainer.accelerator.get_state_dict(engine))
results["stage"] = deepspeed_config()["zero_optimization"]["stage"]
results["precision"] = engine.bfloat16_enabled(), engine.fp16_enabled()
results["gathers"] = engine.zero_gather_16bit_weights_on_model_save()
engine.save_16bit_model(folder, "whole.pt")
with torch.no_grad():
    results["loss"] = engine(**samples[0])["loss"]
trainer.accelerator.state.distributed_type = DistributedType.DEEPSPEED
""",
}


@pytest.mark.slow
def test_the_functions_of_stage_3_and_what_the_main_worker_sets_before_are_as_with_deepspeed(
    warm: Starter, tmp_path: Path
):
    setup = """
with zero.GatheredParameters(model.towers[1].weight, modifier_rank=0):
    if deepspeed.comm.get_rank() == 0:
        model.towers[1].weight.data.fill_(3)
"""
    arguments = {"stage": 3, "plain": True, "max_steps": 2, "max_grad_norm": 1e9}
    sets_gradient = """
weight = model.stem.weight
gradient = utils.safe_get_local_grad(weight).clone()
utils.safe_set_local_grad(weight, 2 * gradient)
assert gradient.any() and utils.safe_get_local_grad(weight).equal(2 * gradient)
utils.safe_set_local_grad(weight, gradient)
"""  # not for DeepSpeed, whose engine has stepped before this hook
    results = train(warm, tmp_path / "job", arguments, SETUP=setup, BEFORE_UPDATE=sets_gradient, **USES_STAGE_3)
    real = train_with_deepspeed(warm, tmp_path / "real", arguments, SETUP=setup, **USES_STAGE_3)
    assert_close(results, real, rtol=1e-4, atol=1e-5)
    assert results["results.pt"]["towers.1.weight"].eq(3).all()


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("more", ["", "scale_wrt_gas=False"])
def test_a_training_step_of_the_script_is_scaled_as_by_deepspeed(more, warm: Starter, tmp_path: Path):
    setup = f"""
class Trainer(Trainer):
    def training_step(self, model, inputs, *_):
        loss = model(**inputs)["loss"]
        self.accelerator.backward(loss, {more})
        return loss.detach()
"""
    arguments = {"stage": 2, "plain": True, "gradient_accumulation_steps": 2, "max_grad_norm": 0, "adam_epsilon": 1}
    expected = train_with_deepspeed(warm, tmp_path / "real", arguments, SETUP=setup)
    assert_close(train(warm, tmp_path / "job", arguments, SETUP=setup), expected)


PLUGIN = """
from accelerate import Accelerator, DeepSpeedPlugin
from accelerate.utils import DummyOptim, DummyScheduler

config["train_batch_size"] = "auto"
config["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "eps": 1.0, "torch_adam": True}}
config["scheduler"] = {"type": "WarmupLR", "params": dict.fromkeys(["warmup_max_lr", "warmup_num_steps"], "auto")}
accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config))
accelerator.state.deepspeed_plugin.deepspeed_config.update(json.loads(os.environ["EDITS"]))
torch.manual_seed(0)
model = nn.Linear(4, 3)
optimizer = DummyOptim(model.parameters(), lr=0.5)
loader = torch.utils.data.DataLoader(torch.randn(8, 4))
net, optimizer, loader, _ = accelerator.prepare(model, optimizer, loader, DummyScheduler(optimizer, warmup_num_steps=2))
for batch in loader:
    accelerator.backward(net(batch).square().mean())
    optimizer.step()
    optimizer.zero_grad()
seen = accelerator.deepspeed_config
values = [seen["train_batch_size"], seen["train_micro_batch_size_per_gpu"], seen["bf16"]["enabled"]]
values += [seen["optimizer"]["params"]["lr"], *seen["scheduler"]["params"].values()]
if accelerator.is_main_process:
    folder.mkdir(exist_ok=True)
    torch.save(model.state_dict() | {"config": torch.tensor(values)}, folder / "results.pt")
sys.exit()
"""


@pytest.mark.slow
def test_a_script_of_accelerate_changes_and_reads_the_config(warm: Starter, tmp_path: Path):
    arguments = {"stage": 2}
    variables = {"INSTEAD": PLUGIN, "EDITS": '{"gradient_clipping": 0.1}'}
    expected = train_with_deepspeed(warm, tmp_path / "real", arguments, **variables)
    assert_close(train(warm, tmp_path / "job", arguments, **variables), expected)
    with pytest.raises(BenchError, match="gradient_accumulation_steps = 2: was changed after"):
        train(warm, tmp_path / "late", arguments, INSTEAD=PLUGIN, EDITS='{"gradient_accumulation_steps": 2}')
