"""Lightning's Trainer: two epochs of eight batches, with validations and checkpoints.

The option "hooks" adds the hooks for batches, and makes its calls there. It accumulates only with "accumulates".
With "reloads", a data module makes the loaders anew for each epoch, and each validation shifts the training data.
A batch has one sample, as ElasWave deals the shuffled samples of a round to the ranks in another way.
"""

import lightning
from lightning.pytorch.utilities import rank_zero_only
from support.observer import calls, watch
from support.observer.watch import Scene, note, watched

SIZE = watch.start()
STEP = 4  # in some other steps, ElasWave computes a batch twice
HAS_HOOKS = "hooks" in watch.OPTIONS
BATCH_HOOKS = () if HAS_HOOKS else ("on_train_batch_start", "on_train_batch_end")
OF_MODULE = "lightning.pytorch.core.hooks", "lightning.pytorch.core.module"


def visit(place, is_due=True):
    owners = {"trainer": trainer, "strategy": trainer.strategy, "module": module}
    calls.visit(place, owners, is_due and place.startswith("in on_train_batch") == HAS_HOOKS)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = watch.Net()

    def setup(self, stage):
        visit("before the training")

    def configure_optimizers(self):
        note("estimate", {"estimated_stepping_batches": self.trainer.estimated_stepping_batches}, has_state=False)
        optimizer, scheduler = watch.optimizer_and_scheduler(self)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_start(self):
        visit("at the training's begin")

    def training_step(self, batch, batch_idx):
        visit("in a batch", self.global_step == STEP)
        loss = self.net(**batch)
        self.log("own", loss, on_step=True, on_epoch=True, batch_size=1)
        self.log("synced", loss, on_step=True, on_epoch=True, sync_dist=True, batch_size=1)
        self.log("count", 1.0, on_step=False, on_epoch=True, reduce_fx="sum", batch_size=1)
        return loss

    def on_before_optimizer_step(self, optimizer):
        visit("between backward and step", self.global_step == STEP)

    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure=None):
        super().optimizer_step(epoch, batch_idx, optimizer, optimizer_closure)
        if self.global_step == STEP - 2:  # it counts this step only afterwards
            watch.await_replacement()
        visit("at a step's end", self.current_epoch == 1 and batch_idx >= 3)

    def on_train_epoch_end(self):
        visit("at an epoch's end")

    def validation_step(self, batch, batch_idx):
        visit("in an evaluation's batch", not self.trainer.sanity_checking)
        loss = self.net(**batch)
        self.log("val_own", loss, batch_size=1)
        self.log("val_synced", loss, sync_dist=True, batch_size=1)
        return loss

    def on_validation_epoch_end(self):
        visit("at an evaluation's end", not self.trainer.sanity_checking)

    def on_validation_end(self):
        visit("after an evaluation", not self.trainer.sanity_checking)
        data.shift += 1

    def on_train_end(self):
        visit("at the training's end")


class DataModule(lightning.LightningDataModule):
    shift = 0

    def train_dataloader(self):
        loader = watch.loaders(batch_size=1)[0]
        loader.dataset.first = self.shift
        return loader

    def val_dataloader(self):
        return watch.loaders(batch_size=1)[1]


class Callback(lightning.Callback):
    if HAS_HOOKS:

        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            visit("in on_train_batch_start", (trainer.current_epoch, batch_idx) == (1, 1))

        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            visit("in on_train_batch_end", (trainer.current_epoch, batch_idx) == (1, 2))


class Logger(lightning.pytorch.loggers.Logger):
    name = version = "mine"

    @rank_zero_only
    def log_metrics(self, metrics, step=None):
        note("logger.log_metrics", {"metrics": metrics, "step": step}, has_state=False)

    def log_hyperparams(self, params):
        pass


def roots():
    return {
        "trainer": trainer,
        "module": module,
        "strategy": trainer.strategy,
        "rank_zero_only.rank": rank_zero_only.rank,
        "checkpoint": checkpoint,
        "train_loader": trainer.train_dataloader,
        "eval_loader": trainer.val_dataloaders,
        "optimizer": next(iter(trainer.optimizers), None),
        "scheduler": next((config.scheduler for config in trainer.lr_scheduler_configs), None),
        "model_wrapped": trainer.model,
    }


lightning.seed_everything(0)
left_out = ("configure_sharded_model", "log", "log_dict", "_log_dict_through_fabric", *BATCH_HOOKS)
module = watched(Module, "module", OF_MODULE, left_out=left_out)()
data = watched(DataModule, "data", OF_MODULE[0])()
checkpoint = lightning.pytorch.callbacks.ModelCheckpoint(watch.FOLDER, monitor="val_synced")
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=SIZE,
    strategy="ddp",
    max_epochs=2,
    reload_dataloaders_every_n_epochs=int("reloads" in watch.OPTIONS),
    accumulate_grad_batches=1 if HAS_HOOKS and "accumulates" not in watch.OPTIONS else 2,
    gradient_clip_val=0.3,
    log_every_n_steps=2,
    logger=Logger(),
    callbacks=[watched(Callback, "callback", "lightning", left_out=BATCH_HOOKS)(), checkpoint],
    enable_progress_bar=False,
    enable_model_summary=False,
)
Scene.roots, Scene.model, Scene.progress = roots, lambda: module, lambda: trainer.global_step
Scene.is_past_first_epoch = lambda: trainer.global_step >= STEP
train_loader, eval_loader = watch.loaders(batch_size=1)
note("before the training")
trainer.fit(module, *([data] if "reloads" in watch.OPTIONS else [train_loader, eval_loader]))
note("after the training")
visit("after the training")
Scene.progress = lambda: "after"
note("at the script's end", {"result": trainer.validate(module, eval_loader, verbose=False)})
watch.finish()
