"""An unedited script that trains each case of cases.json with a framework, and writes a file with its result.

Usage: parity_script.py trainer|accelerate|lightning|fabric WORKERS
"""

import json
import os
import sys
import warnings
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

FEATURES = 4
IGNORED = -100
EPOCHS = 2
LOGGED = ("sum", "max", "min")
framework, workers = sys.argv[1], int(sys.argv[2])
warnings.simplefilter("ignore")


class Model(nn.Linear):
    """Its loss is a mean over the labels of all batches if it is told their number, as that of a language model."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(FEATURES, FEATURES)

    def forward(self, x, labels=None, **more):
        errors = (super().forward(x) - x.roll(1, 1).sin()).square()
        if labels is None:
            return errors.mean()
        return {"loss": errors[labels != IGNORED].sum() / more["num_items_in_batch"]}


class Backwards(torch.utils.data.Sampler):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return reversed(range(self.rows))

    def __len__(self):
        return self.rows


def samples(case):
    return torch.randn(case["rows"], FEATURES, generator=torch.Generator().manual_seed(1))


def loader_of(case):
    sampler = Backwards(case["rows"]) if case["own_sampler"] else None
    return DataLoader(samples(case), case["batch"], sampler=sampler, drop_last=case["drop_last"])


def rate_of(case, world_size):
    assert world_size == int(os.environ["WORLD_SIZE"]) == workers
    return 0.04 * world_size if case["scales_rate"] else 0.1


def optimizer_of(model, steps, rate):
    """Plain SGD shows a gradient's scale, and the schedule shows the number of steps that the script expects."""
    optimizer = torch.optim.SGD(model.parameters(), rate)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.2, steps)


def with_trainer(case, number):
    transformers = __import__("transformers")

    class Doubling(transformers.Trainer):
        def get_batch_samples(self, batches, *rest):
            return super().get_batch_samples(({**batch, "x": 2 * batch["x"]} for batch in batches), *rest)

    class OwnLoss(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            loss = model(inputs["x"])
            self.accelerator.gather(loss.detach())  # as for a metric
            return loss

    class Substeps(transformers.TrainerCallback):
        count = 0

        def on_substep_end(self, *_, **__):
            self.count += 1

    bases = [*[Doubling] * case["overrides"], *[OwnLoss] * case["own_loss"], transformers.Trainer]
    labels = [torch.arange(FEATURES).masked_fill(torch.arange(FEATURES) > row % 3, IGNORED) for row in range(3)]
    data = [{"x": x, "labels": labels[row % 3]} for row, x in enumerate(samples(case))]
    for resumes in (False, True)[: 1 + case["ignore_data_skip"]]:
        arguments = transformers.TrainingArguments(
            f"out-{number}",
            per_device_train_batch_size=case["batch"],
            gradient_accumulation_steps=case["accumulate"],
            average_tokens_across_devices=not case["own_tokens"],
            dataloader_drop_last=case["drop_last"],
            train_sampling_strategy="sequential" if case["own_sampler"] else "random",
            ignore_data_skip=case["ignore_data_skip"],
            num_train_epochs=EPOCHS,
            optim="sgd",
            max_grad_norm=0,
            save_strategy="steps" if case["ignore_data_skip"] and not resumes else "no",
            save_steps=1,
            use_cpu=True,
            disable_tqdm=True,
        )
        arguments.learning_rate = rate_of(case, arguments.world_size)
        substeps = Substeps()
        trainer = type("Trainer", tuple(bases), {})(Model(), arguments, train_dataset=data, callbacks=[substeps])
        trainer.train(f"out-{number}/checkpoint-1" if resumes else None)
    return trainer.model, [trainer.state.global_step, substeps.count], lambda: arguments.process_index == 0


def with_accelerate(case, _):
    accelerator = __import__("accelerate").Accelerator(cpu=True, gradient_accumulation_steps=case["accumulate"])
    model = Model()
    loader = accelerator.prepare(loader_of(case))
    rate = rate_of(case, accelerator.num_processes)
    prepared, optimizer, schedule = accelerator.prepare(model, *optimizer_of(model, len(loader) * workers, rate))
    steps = 0
    for _ in range(EPOCHS):
        for x in loader:
            with accelerator.accumulate(prepared):
                loss = prepared(x)
                if case["own_loss"]:
                    accelerator.gather(loss.detach())  # as for a metric
                accelerator.backward(loss)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                steps += accelerator.sync_gradients
    return model, [steps, len(loader)], lambda: accelerator.is_main_process


def with_lightning(case, _):
    lightning = __import__("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()
            self.register_buffer("validations", torch.zeros(()))

        def training_step(self, x):
            for name in LOGGED:
                self.log(name, getattr(x, name)(), on_step=False, on_epoch=True, sync_dist=True, reduce_fx=name)
            return self.model(x)

        def validation_step(self, x):
            self.model(x)

        def on_validation_end(self):
            self.validations += self.trainer.global_step

        def configure_optimizers(self):
            rate = rate_of(case, self.trainer.world_size)
            optimizer, schedule = optimizer_of(self, self.trainer.estimated_stepping_batches, rate)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    lightning.seed_everything(case["rows"], verbose=False)
    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=workers,
        max_epochs=EPOCHS,
        accumulate_grad_batches=case["accumulate"],
        limit_train_batches=case["limit"],
        val_check_interval=case["accumulate"] if case["validates_each_step"] else None,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, loader_of(case), DataLoader(torch.ones(workers, FEATURES)))
    logged = [float(trainer.callback_metrics[name]) for name in LOGGED]
    return module.model, [trainer.global_step, int(module.validations), *logged], lambda: trainer.global_rank == 0


def with_fabric(case, _):
    fabric = __import__("lightning").Fabric(accelerator="cpu", devices=workers)
    fabric.launch()
    model = Model()
    loader = fabric.setup_dataloaders(loader_of(case))
    optimizer, schedule = optimizer_of(model, len(loader), rate_of(case, fabric.world_size))
    prepared, optimizer, schedule = fabric.setup(model, optimizer, scheduler=schedule)
    steps = 0
    for _ in range(EPOCHS):
        for x in loader:
            fabric.backward(prepared(x))
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            steps += 1
    return model, [steps, len(loader)], lambda: fabric.is_global_zero


for number, case in enumerate(json.loads(Path("cases.json").read_text())):
    model, counts, is_main = globals()[f"with_{framework}"](case, number)
    if is_main():
        weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
        Path(f"result-{number}.json").write_text(json.dumps({"counts": counts, "weights": weights.tolist()}))
