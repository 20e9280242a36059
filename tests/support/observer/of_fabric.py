"""A loop of Fabric: two epochs of four steps with two batches each, with evaluations and checkpoints."""

import lightning
import torch
from lightning.fabric.utilities import rank_zero_only
from support.observer import watch
from support.observer.calls import visit
from support.observer.watch import Scene, note

SIZE = watch.start()


class Callback:
    def on_after_setup(self, **values):
        note("callback.on_after_setup", values)

    def on_after_optimizer_step(self, **values):
        note("callback.on_after_optimizer_step", values)


class Logger(lightning.fabric.loggers.Logger):
    name = version = "mine"

    @rank_zero_only
    def log_metrics(self, metrics, step=None):
        note("logger.log_metrics", {"metrics": metrics, "step": step}, has_state=False)

    def log_hyperparams(self, params):
        pass


def roots():
    return {
        "fabric": fabric,
        "strategy": fabric.strategy,
        "rank_zero_only.rank": rank_zero_only.rank,
        "train_loader": train_loader,
        "eval_loader": eval_loader,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "model_wrapped": model,
    }


fabric = lightning.Fabric(accelerator="cpu", devices=SIZE, strategy="ddp", callbacks=[Callback()], loggers=[Logger()])
fabric.launch()
owners = {"fabric": fabric, "strategy": fabric.strategy}
fabric.seed_everything(0)
net = watch.Net()
optimizer, scheduler = watch.optimizer_and_scheduler(net)
model, optimizer = fabric.setup(net, optimizer)
train_loader, eval_loader = fabric.setup_dataloaders(*watch.loaders())
epoch = index = -1
Scene.roots, Scene.model, Scene.progress = roots, lambda: net, lambda: [epoch, index]
Scene.is_past_first_epoch = lambda: epoch > 0
note("before the training")
visit("before the training", owners)
for epoch in range(2):
    model.train()
    note("at an epoch's begin")
    for index, batch in enumerate(train_loader):
        is_accumulating = index % 2 == 0
        with fabric.no_backward_sync(model, enabled=is_accumulating):
            loss = model(**batch)
            note("before backward", {"loss": loss}, batch=batch)
            visit("in a batch", owners, index == 4)
            fabric.backward(loss / 2)
        note("after backward", batch=batch)
        visit("between two batches", owners, index == 4)
        visit("between backward and step", owners, index == 5)
        if not is_accumulating:
            note("after clipping", {"norm": fabric.clip_gradients(model, optimizer, max_norm=0.3)}, batch=batch)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        fabric.log("loss", loss, step=index)
        note("at a batch's end", batch=batch)
        visit("at a step's end", owners, index == 5)
    note("at an epoch's end")
    visit("at an epoch's end", owners)
    model.eval()
    for batch in eval_loader:
        with torch.no_grad():
            losses = fabric.all_gather(model(**batch))
        note("in an evaluation's batch", {"losses": losses}, batch=batch)
        visit("in an evaluation's batch", owners)
    note("at an evaluation's end")
    visit("at an evaluation's end", owners)
    fabric.save(f"{watch.FOLDER}/epoch-{epoch}.ckpt", {"model": model, "optimizer": optimizer})
    note("after a checkpoint")
note("after the training")
visit("after the training", owners)
watch.finish()
