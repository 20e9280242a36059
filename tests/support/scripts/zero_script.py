"""A Trainer's script that relies on what ZeRO is, and also runs with real DeepSpeed. It writes `results.pt`.

Its argument is JSON with `stage`, the options below, and training arguments. `DIE="end 3 other"` names places, steps
and workers. `SETUP`, `BEFORE_UPDATE` and `DURING` are code; the last runs after each step. `INSTEAD` is code
that trains without the Trainer, and exits.
"""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path

import deepspeed
import torch
from accelerate import DistributedType
from deepspeed import utils, zero
from torch import nn
from torch.utils.checkpoint import checkpoint
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.integrations import is_deepspeed_zero3_enabled

given = json.loads(sys.argv[1])
stage = given.pop("stage")
trains_towers = given.pop("trains_towers", False)  # DeepSpeed would mix their gradients
is_plain = given.pop("plain", False)  # uses none of DeepSpeed's functions
resume = given.pop("resume", None)
folder = Path(given["output_dir"])
WIDTH = 131  # each matrix is a bucket, and no number of workers divides it


def reach(place, step):
    loop = trainer.job.member.engine.loop if hasattr(trainer, "job") else None
    name = loop and not loop.is_catching_up and f"{place} {step} {'main' if loop.is_main else 'other'}"
    if name in os.environ.get("DIE", "").split(", "):
        with suppress(FileExistsError):
            Path(os.environ["MARKS"], name).touch(exist_ok=False)
            os.kill(os.getpid(), 9)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Linear(4, WIDTH)
        self.towers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2)).requires_grad_(trains_towers)
        self.head = nn.Linear(WIDTH, 1)

    def forward(self, x, tower, labels):
        hidden = self.stem(x)
        if hidden.requires_grad:
            hidden.register_hook(lambda _: reach("backward", trainer.state.global_step + 1))
        if trains_towers and tower:  # its gradient comes twice
            hidden = checkpoint(self.towers[1], hidden, use_reentrant=True)
        hidden = self.towers[int(tower)](hidden).tanh()
        return {"loss": (self.head(hidden) - labels).square().mean()}


def whole(parameter):
    if not hasattr(parameter, "ds_id"):
        return parameter.detach().clone()
    assert parameter.ds_status is zero.ZeroParamStatus.NOT_AVAILABLE
    with zero.GatheredParameters([parameter]):
        assert (parameter.shape, parameter.numel()) == (parameter.ds_shape, parameter.ds_numel)
        return parameter.data.detach().cpu().clone()


class UsesDeepSpeed(TrainerCallback):
    def __init__(self):
        self.seen = {}

    def on_step_end(self, args, state, control, **_):
        weight = model.stem.weight
        momentum = utils.safe_get_full_optimizer_state(weight, "exp_avg")
        self.seen |= {"momentum": momentum, "master": utils.safe_get_full_fp32_param(weight)}
        if state.global_step == 1:
            utils.safe_set_full_optimizer_state(weight, momentum.flip(0), "exp_avg")
        if state.global_step == 2 and stage == 3:
            utils.safe_set_local_optimizer_state(
                weight, 2 * utils.safe_get_local_optimizer_state(weight, "exp_avg"), "exp_avg"
            )
            with zero.GatheredParameters(model.towers.parameters(), modifier_rank=0):
                if deepspeed.comm.get_rank() == 0:
                    model.towers[0].weight.data.copy_(model.towers[1].weight.t())
            with zero.GatheredParameters(model.towers[1].weight):
                model.towers[1].weight.data.zero_()  # is dropped
        now = whole(model.head.weight)
        self.seen.setdefault("average", now).lerp_(now, 0.3)
        if stage < 3 and state.is_world_process_zero:
            with torch.no_grad():
                torch.save(model(**samples[1]) | model.state_dict(), folder / "alone.pt")

    def on_train_end(self, args, state, control, **_):
        utils.safe_set_full_fp32_param(model.stem.weight, self.seen["master"])
        results.update(self.seen)


class Steps(TrainerCallback):
    def __init__(self):
        self.held = {}

    def on_pre_optimizer_step(self, args, state, control, **_):
        exec(os.environ.get("BEFORE_UPDATE", ""))
        reach("update", state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        trainer.teacher.weight.data.lerp_(whole(model.head.weight).float(), 0.5)
        exec(os.environ.get("DURING", ""))
        reach("end", state.global_step)
        if f"{state.global_step}" in os.environ.get("COMPLETE_AT", "").split():
            from support.replaced import await_members

            await_members(trainer.job, 2)


config = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"], "auto")
config["zero_optimization"] = {"stage": stage, "stage3_param_persistence_threshold": 0}
config["zero_optimization"] |= {"stage3_max_reuse_distance": 0, "stage3_prefetch_bucket_size": 0}
config["zero_optimization"] |= {"reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5}
exec(os.environ.get("INSTEAD", ""))
usual = {"max_steps": 6, "per_device_train_batch_size": 1, "learning_rate": 0.01, "optim": "adamw_torch"}
usual |= {"train_sampling_strategy": "sequential", "save_steps": 4, "report_to": [], "disable_tqdm": True}
arguments = TrainingArguments(deepspeed=None if stage is None else config, dataloader_pin_memory=False, **usual | given)
torch.manual_seed(0)
model = Model()
samples = [{"x": x, "tower": i % 2 * (stage != 3), "labels": x.sum()} for i, x in enumerate(torch.randn(24, 4))]
if stage in (1, 2) and not is_plain:
    samples[5]["labels"] = torch.tensor(torch.inf)
exec(os.environ.get("SETUP", ""))
results = {}
trainer = Trainer(
    model, arguments, train_dataset=samples, callbacks=[*([] if is_plain else [UsesDeepSpeed()]), Steps()]
)
trainer.teacher = nn.Linear(WIDTH, 1)
trainer.train(resume)

if stage is not None:
    assert trainer.is_deepspeed_enabled
    assert trainer.accelerator.distributed_type == DistributedType.DEEPSPEED
    assert trainer.deepspeed.zero_optimization_stage() == trainer.accelerator.state.deepspeed_plugin.zero_stage == stage
if is_deepspeed_zero3_enabled():
    weights = trainer.model_wrapped._zero3_consolidated_16bit_state_dict()
    results["partitioned"] = model.head.weight.detach()
else:
    weights = model.state_dict()
if arguments.should_save:
    torch.save(results | weights | {"teacher": trainer.teacher.weight.data}, folder / "results.pt")
