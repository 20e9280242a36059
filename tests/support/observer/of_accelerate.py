"""A loop of Accelerate: two epochs of four steps with two batches each, with evaluations and checkpoints."""

import accelerate
import torch
from accelerate.utils import operations
from support.observer import watch
from support.observer.calls import visit
from support.observer.watch import Scene, note

watch.start()


class Tracker(accelerate.tracking.GeneralTracker):
    name = "mine"
    requires_logging_directory = False
    tracker = None

    def store_init_configuration(self, values):
        note("tracker.store_init_configuration", values, has_state=False)

    def log(self, values, step=None):
        note("tracker.log", {"values": values, "step": step}, has_state=False)


def roots():
    return {
        "accelerator": accelerator,
        "PartialState": state,
        "train_loader": train_loader,
        "eval_loader": eval_loader,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "model_wrapped": model,
    }


sharding = {"fsdp_plugin": accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)} if "fsdp" in watch.OPTIONS else {}
accelerator = accelerate.Accelerator(cpu=not sharding, gradient_accumulation_steps=2, log_with=[Tracker()], **sharding)
state = accelerate.PartialState()
owners = {"accelerator": accelerator, "PartialState": state, "accelerate.utils": operations}
accelerate.utils.set_seed(0)
accelerator.init_trackers("observer", {"rate": 0.2})
net = watch.Net()
model, optimizer, scheduler, train_loader, eval_loader = accelerator.prepare(
    net, *watch.optimizer_and_scheduler(net), *watch.loaders()
)
accelerator.register_save_state_pre_hook(
    lambda models, weights, folder: note("save hook", {"models": models, "weights": len(weights), "folder": folder})
)
epoch = index = -1
Scene.roots, Scene.model, Scene.progress = roots, lambda: net, lambda: [epoch, index]
Scene.is_past_first_epoch = lambda: epoch > 0
note("before the training")
visit("before the training", owners)
for epoch in range(2):
    model.train()
    note("at an epoch's begin")
    for index, batch in enumerate(train_loader):
        note("before accumulate", batch=batch)
        with accelerator.accumulate(model):
            loss = model(**batch)
            note("before backward", {"loss": loss}, batch=batch)
            visit("in a batch", owners, index == 4)
            accelerator.backward(loss)
            note("after backward", batch=batch)
            visit("between two batches", owners, index == 4)
            visit("between backward and step", owners, index == 5)
            if accelerator.sync_gradients:
                note("after clipping", {"norm": accelerator.clip_grad_norm_(model.parameters(), 0.3)}, batch=batch)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        accelerator.log({"loss": loss.item()}, step=index)
        note("at a batch's end", batch=batch)
        visit("at a step's end", owners, index == 5)
    note("at an epoch's end")
    visit("at an epoch's end", owners)
    model.eval()
    for batch in eval_loader:
        with torch.no_grad():
            losses = accelerator.gather_for_metrics(model(**batch).repeat(2))
        note("in an evaluation's batch", {"losses": losses}, batch=batch)
        visit("in an evaluation's batch", owners)
    note("at an evaluation's end")
    visit("at an evaluation's end", owners)
    note("after a checkpoint", {"result": accelerator.save_state(f"{watch.FOLDER}/epoch-{epoch}")})
note("after the training")
visit("after the training", owners)
accelerator.end_training()
watch.finish()
