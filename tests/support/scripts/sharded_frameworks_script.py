"""An unedited script of Accelerate, Fabric or Lightning's Trainer that shards its model. Prints its bits.

Arguments: framework, kind of sharding, folder, and perhaps a checkpoint to resume from.
`DIE="loss 3 other, end 4 main"` names places, steps and workers.
"""

import hashlib
import os
import sys
from pathlib import Path

import torch
from support.replaced import await_members, die, share_outputs
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

FRAMEWORK, KIND, OUT, *RESUME = sys.argv[1:]
EPOCHS, EPOCH_STEPS, WORKERS = 3, 3, 3


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(7, 7), nn.Tanh(), nn.Dropout(0.1))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.blocks, self.last = nn.Linear(7, 7), nn.Sequential(Block(), Block()), nn.Linear(7, 7)

    def forward(self, x):
        return self.last(self.blocks(self.first(x))).float()

    def save_pretrained(self, path, is_main_process=True, state_dict=None):
        if is_main_process:
            torch.save(self.state_dict() if state_dict is None else state_dict, path)


torch.manual_seed(0)
data = [(row, row.flip(0)) for row in torch.randn(EPOCH_STEPS * WORKERS * 2, 7)]
loaders = DataLoader(data, 2, shuffle=True), DataLoader(data[:10], 2)


def reach(job, place, step):
    """Asks the job itself, as a script's own question for the main worker may have effects."""
    loop = job.member.engine.loop
    if not loop.is_catching_up:
        die(place, f"{step} {'main' if loop.is_main else 'other'}")
    if place == "end" and str(step) in os.environ.get("COMPLETE_AT", "").split():
        await_members(job, WORKERS)


def finish(model, *more):
    kinds = {type(parameter).__name__ for parameter in model.state_dict().values()}
    wholes = [tensor if KIND == "zero2" else tensor.full_tensor() for tensor in model.state_dict().values()]
    weights = b"".join(whole.float().numpy().tobytes() for whole in wholes)
    sys.stdout.write(f"\nbits {hashlib.sha256(weights).hexdigest()[:12]} {kinds}\nvalues {more}\n")


def export(accelerator, model, step):
    """As scripts for ZeRO-1 and 2 do, in which every process has all weights; then as those for FSDP."""
    folder = Path(OUT, "exports", str(step))
    if accelerator.is_main_process:
        folder.mkdir(parents=True, exist_ok=True)
        reach(accelerator.job, "asked", step)
        model.save_pretrained(folder / "alone.pt")
        reach(accelerator.job, "saved", step)
        model.save_pretrained(folder / "given.pt", state_dict=accelerator.get_state_dict(model))
        if KIND == "zero2":
            torch.save(model.state_dict(), folder / "pickled.pt")
    accelerator.wait_for_everyone()
    if KIND == "zero2":
        accelerator.save(model.state_dict(), folder / "saved.pt")
    model.save_pretrained(folder / "all.pt", accelerator.is_main_process, accelerator.get_state_dict(model))


def with_accelerate():
    """As Accelerate's example for a DeepSpeed config."""
    from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
    from accelerate.utils import DummyOptim, DummyScheduler
    from torch.distributed.fsdp.wrap import ModuleWrapPolicy

    share_outputs()
    sections = {
        "optimizer": {"type": "AdamW", "params": {"lr": "auto", "weight_decay": "auto"}},
        "scheduler": {"type": "WarmupLR", "params": dict.fromkeys(["warmup_max_lr", "warmup_num_steps"], "auto")},
    }
    plugins = {
        "fsdp1": lambda: {"fsdp_plugin": FullyShardedDataParallelPlugin(auto_wrap_policy=ModuleWrapPolicy({Block}))},
        "zero": lambda: {"deepspeed_plugin": DeepSpeedPlugin({"zero_optimization": {"stage": 3}, **sections})},
        "zero2": lambda: {"deepspeed_plugin": DeepSpeedPlugin(zero_stage=2)},
        "variables": dict,
    }
    accelerator = Accelerator(cpu=True, **plugins[KIND]())
    model, plugin = Net(), accelerator.state.deepspeed_plugin
    if KIND == "zero2":
        model.last.weight = model.first.weight
    if plugin is not None and "optimizer" in plugin.deepspeed_config:
        optimizer = DummyOptim(model.parameters(), lr=1e-2)
        scheduler = DummyScheduler(optimizer, warmup_num_steps=6)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    model, optimizer, loader, test, scheduler = accelerator.prepare(model, optimizer, *loaders, scheduler)
    done, results = 0, []
    if RESUME:
        accelerator.load_state(RESUME[0])
        done = EPOCH_STEPS
    for _ in range(done // EPOCH_STEPS, EPOCHS):
        model.train()
        for number, (x, y) in enumerate(loader):
            with accelerator.accumulate(model):
                reach(accelerator.job, "loss", done + 1)
                accelerator.backward(mse_loss(model(x), y) * (1 + number / 10 + done / 10))
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
                if accelerator.sync_gradients:
                    reach(accelerator.job, "update", done + 1)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                done += 1
                reach(accelerator.job, "end", done)
                if done == 2:
                    export(accelerator, model, done)
        model.eval()
        outputs = []
        for x, _ in test:
            with torch.no_grad():
                outputs.append(accelerator.gather_for_metrics(model(x)))
            reach(accelerator.job, "evaluation", done)
        results.append(torch.cat(outputs).sum().item())
        accelerator.save_state(f"{OUT}/step-{done}")
        reach(accelerator.job, "state", done)
        export(accelerator, model, done)
    accelerator.end_training()
    accelerator.save_model(model, f"{OUT}/final")
    accelerator.unwrap_model(model).save_pretrained(f"{OUT}/own.pt", is_main_process=accelerator.is_main_process)
    finish(model, done, results[1 - EPOCHS :], scheduler.state_dict()["last_epoch"])
    accelerator.load_state(f"{OUT}/step-6")
    accelerator.save_model(model, f"{OUT}/best")


def shard_by_hand(model, mesh):
    for part in (*model.blocks, model):
        torch.distributed.fsdp.fully_shard(part, mesh=mesh["data_parallel"])
    return model


def strategy_of(strategies, **of_model_parallel):
    if KIND == "by_hand":
        return strategies.ModelParallelStrategy(tensor_parallel_size=1, **of_model_parallel)
    policies = {"auto_wrap_policy": {Block}, "activation_checkpointing_policy": {Block}}
    return strategies.FSDPStrategy(**policies, state_dict_type=KIND)


def with_fabric():
    import lightning

    lightning.seed_everything(0)
    strategy = strategy_of(lightning.fabric.strategies, parallelize_fn=shard_by_hand)
    fabric = lightning.Fabric(accelerator="cpu", strategy=strategy)
    fabric.launch()
    with fabric.init_module(empty_init=True):
        model = Net()
    model = fabric.setup_module(model)
    optimizer = fabric.setup_optimizers(torch.optim.AdamW(model.parameters(), 1e-2))
    loader = fabric.setup_dataloaders(loaders[0])
    state = {"model": model, "optimizer": optimizer, "done": 0}
    if RESUME:
        fabric.load(RESUME[0], state)
    for _ in range(state["done"] // EPOCH_STEPS, EPOCHS):
        for x, y in loader:
            reach(fabric.strategy.job, "loss", state["done"] + 1)
            fabric.backward(mse_loss(model(x), y) * (1 + state["done"] / 10))
            fabric.clip_gradients(model, optimizer, max_norm=0.5)
            optimizer.step()
            optimizer.zero_grad()
            if fabric.strategy.is_whole:
                state["done"] += 1
                reach(fabric.strategy.job, "end", state["done"])
        fabric.save(f"{OUT}/step-{state['done']}", state)
    finish(model, state["done"])


def with_lightning():
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    share_outputs()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.calls, self.results = Net(), [], []

        def configure_model(self):
            if KIND == "by_hand" and not isinstance(self.net, torch.distributed.fsdp.FSDPModule):
                shard_by_hand(self.net, self.device_mesh)

        def on_train_start(self):
            self.calls.append("start")

        def on_train_epoch_start(self):
            self.calls.append(self.current_epoch)

        def training_step(self, batch, number):
            reach(self.trainer.strategy.job, "loss", self.global_step + 1)
            loss = mse_loss(self.net(batch[0]), batch[1]) * (1 + number / 10 + self.global_step / 10)
            self.log("loss", loss, on_epoch=True, batch_size=2)
            return loss

        def on_before_optimizer_step(self, _):
            reach(self.trainer.strategy.job, "update", self.global_step + 1)

        def on_train_batch_end(self, *_):
            reach(self.trainer.strategy.job, "end", self.global_step)

        def validation_step(self, batch, _):
            self.log("error", mse_loss(self.net(batch[0]), batch[1]))
            reach(self.trainer.strategy.job, "evaluation", self.global_step)

        test_step = validation_step

        def on_train_epoch_end(self):
            self.results.append([float(self.trainer.callback_metrics[name]) for name in ("error", "loss_epoch")])

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    module, saving = (
        Module(),
        ModelCheckpoint(OUT, "step-{step}", "error", save_top_k=-1, auto_insert_metric_name=False),
    )
    saving.FILE_EXTENSION = ""
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy_of(lightning.pytorch.strategies),
        max_epochs=EPOCHS,
        gradient_clip_val=0.5,
        default_root_dir=Path(OUT, "logs"),
        callbacks=[saving, EarlyStopping("error", patience=9)],
        enable_progress_bar=False,
    )
    trainer.fit(module, *loaders, ckpt_path=RESUME[0] if RESUME else None)
    (tested,) = trainer.test(module, loaders[1], verbose=False)
    counts = trainer.global_step, trainer.current_epoch, len(saving.best_k_models)
    finish(module, None if RESUME else (module.calls, counts), module.results[1 - EPOCHS :], tested)


if __name__ == "__main__":
    globals()[f"with_{FRAMEWORK}"]()
