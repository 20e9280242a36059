"""An unedited script that trains once for each of the CASES, which divide, count or save by the rank.

KILLS has, for some cases, the rank that kills itself in step 3. With RESUME, each case goes on after step 5.
"""

import json
import os
import random
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

FRAMEWORK = os.environ["FRAMEWORK"]
KILLS = json.loads(os.environ.get("KILLS", "{}"))
RESUME = os.environ.get("RESUME")
IS_SHARDED = "SHARDED" in os.environ
RANKS = 2
torch.manual_seed(0)
ROWS = [{"x": torch.randn(3), "labels": torch.tensor([row % 2, -100 if row % 3 else 1])} for row in range(56)]


class Joined:
    """A loader without a length that joins two batches into one."""

    def __init__(self):
        self.sampler = DistributedSampler(ROWS)
        self.inner = DataLoader(ROWS, 1, sampler=self.sampler)

    def set_epoch(self, epoch):
        self.sampler.set_epoch(epoch)

    def __iter__(self):
        batches = iter(self.inner)
        for first, second in zip(batches, batches, strict=False):
            yield {key: torch.cat([first[key], second[key]]) for key in first}


class Scaled(DataLoader):
    def load_state_dict(self, state):
        pass

    def __iter__(self):
        """Leave the first batch as it is, so that only the class tells of this method."""
        return (batch | {"x": batch["x"] * (1 + number % 2)} for number, batch in enumerate(super().__iter__()))


class Dividing(DataLoader):
    def __init__(self, rows, sampler=None, **_):
        if sampler is not None:
            raise ValueError("it makes its own sampler")
        super().__init__(rows, 2, sampler=DistributedSampler(rows))


class Halves(IterableDataset):
    def __iter__(self):
        size = len(ROWS) // dist.get_world_size()
        return iter(ROWS[dist.get_rank() * size :][:size])


class Uneven(IterableDataset):
    """The last rank has four batches, and the others eight."""

    def __iter__(self):
        return iter(ROWS[16:24] if dist.get_rank() else ROWS[:16])


class Undivided(IterableDataset):
    def __iter__(self):
        return iter(ROWS[:20])


class Reshuffled(Dataset):
    """Each call changes what the last one has left."""

    def __init__(self):
        random.seed(0)
        self.rows = ROWS[:8]
        self.factor = 0

    def set_epoch(self, epoch):
        random.shuffle(self.rows)
        self.factor = 1 + epoch

    def __getitem__(self, index):
        return self.rows[index] | {"x": self.factor * self.rows[index]["x"]}

    def __len__(self):
        return len(self.rows)


def read(files):
    for rows in files:
        yield from (ROWS[row] for row in rows)


LOADERS = {
    "own class": Joined,
    "sampler": lambda: DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS), num_workers=1),
    "subclass": lambda: Scaled(ROWS, 2),
    "stream": lambda: DataLoader(Halves(), 2),
    "uneven": lambda: DataLoader(Uneven(), 2),
    "undivided": lambda: DataLoader(Undivided(), 3),
}


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layer = torch.nn.Linear(3, 4)

    def forward(self, x, labels, **options):
        logits = self.layer(x)
        loss = torch.nn.functional.cross_entropy(logits.view(-1, 2), labels.view(-1), reduction="sum")
        return {"loss": loss / options.get("num_items_in_batch", 4), "logits": logits}


def die_once(case, step):
    mark = Path(f"died in {case}")
    if step == 2 and KILLS.get(case) == dist.get_rank() and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def await_replacement(case, step):
    """Hold the survivor, which would otherwise finish the training alone."""
    if step == 4 and case in KILLS:
        from support.replaced import await_members

        await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, RANKS)


def with_trainer(case):
    import datasets
    import transformers

    class Plain(transformers.Trainer):
        def compute_loss(self, model, inputs, *rest, **more):
            die_once(case, self.state.global_step)
            return super().compute_loss(model, inputs, *rest, **more)

    class Loading(Plain):
        def get_train_dataloader(self):
            return LOADERS[case]()

    class Preparing(Plain):
        def get_train_dataloader(self):
            return self.accelerator.prepare(DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS)))

    def count_rounds(prediction, compute_result):
        sums.append(prediction.predictions.sum().item())
        return {trainer.compute_metrics.__name__: sum(sums.pop() for _ in sums[:])} if compute_result else {}

    class Sampling(Plain):
        def get_batch_samples(self, batches, number, device):
            batches, items = super().get_batch_samples(batches, number, device)
            self.offset = sum(batch["x"].mean() for batch in batches)
            largest = self.accelerator.gather(self.offset).max()
            for batch in batches:
                batch["x"] += largest + self.args.process_index
            return batches, items + 1

        def compute_loss(self, model, inputs, *rest, **more):
            return super().compute_loss(model, inputs | {"x": inputs["x"] - self.offset}, *rest, **more)

        def save_model(self, output_dir=None, _internal_call=False):
            if self.state.is_world_process_zero or IS_SHARDED:
                if "saving" in KILLS:
                    die_once("saving", 2)
                super().save_model(output_dir, _internal_call)
            ranks = self.accelerator.gather(torch.tensor(self.args.process_index)).tolist()
            Path(output_dir).mkdir(parents=True, exist_ok=True)
            Path(output_dir, f"rank-{self.args.process_index}.json").write_text(json.dumps(ranks))

    class Waiting(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            await_replacement(case, state.global_step)

    args = transformers.TrainingArguments(
        case,
        max_steps=10,
        per_device_train_batch_size=4 if case == "split" else 2,
        gradient_accumulation_steps=2,
        accelerator_config={"split_batches": case == "split"},
        train_sampling_strategy="sequential",
        optim="sgd",
        learning_rate=0.2,
        save_steps=5,
        disable_tqdm=True,
        **({"fsdp": True} if IS_SHARDED else {"use_cpu": True}),
    )
    data = {"epochs": Reshuffled(), "dispatched": Undivided()}.get(case, ROWS)
    if case == "files":
        files = [range(40), range(40, 44), range(44, 50)]
        data = datasets.IterableDataset.from_generator(read, gen_kwargs={"files": files})
        args.dataloader_num_workers = 2
    kind = Loading if case in LOADERS else {"sampling": Sampling, "prepared": Preparing}.get(case, Plain)
    trainer = kind(Net(), args, train_dataset=data, eval_dataset=ROWS[:11], callbacks=[Waiting()])
    counts = [len(trainer.get_train_dataloader())] if case in ("sampling", "split") else []
    if case == "prepared":
        args.set_evaluate("steps", steps=10, batch_size=2, delay=0)
        args.batch_eval_metrics, trainer.compute_metrics, sums = True, count_rounds, []
    trainer.train(RESUME and f"{RESUME}/{case}/checkpoint-5")
    counts += [json.loads(path.read_text()) for path in Path(case).glob("checkpoint-10/rank-*")]
    if case == "prepared":
        counts += [row["eval_count_rounds"] for row in trainer.state.log_history if "eval_loss" in row]
        rows = datasets.Dataset.from_list(ROWS[:12]).with_format("torch")
        trainer.accelerator.dataloader_config.dispatch_batches = False
        counts.append(trainer.evaluate(rows.to_iterable_dataset(RANKS).with_format("torch"))["eval_count_rounds"])
    if case == "split":
        counts.append(trainer.evaluate(ROWS[:16])["eval_loss"])
    if case == "subclass":
        trainer.get_eval_dataloader = lambda *_: Scaled(ROWS, 2, sampler=DistributedSampler(ROWS))
        counts.append(trainer.evaluate(ROWS)["eval_loss"])
    return trainer.model, [trainer.state.global_step, *counts]


def with_lightning(case):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def setup(self, stage):
            if case in ("sampler", "subclass"):  # Lightning makes the loader for this, before it has read a checkpoint
                assert self.trainer.estimated_stepping_batches

        def train_dataloader(self):
            return LOADERS[case]()

        def training_step(self, batch, _):
            die_once(case, self.global_step)
            return self.net(**batch)["loss"]

        def on_before_optimizer_step(self, _):
            await_replacement(case, self.global_step + 1)

        def on_after_backward(self):
            if case == "given":
                self.log("rank", float(self.global_rank), sync_dist=True)

        def predict_step(self, batch, _):
            return batch["x"].sum().item()

        def validation_step(self, batch, _):
            self.log("loss", self.net(**batch)["loss"], sync_dist=True)

        def val_dataloader(self):
            return Dividing(ROWS[:8]) if case in ("own class", "sampler") else DataLoader(ROWS[:4], 2)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.2)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    saving = lightning.pytorch.callbacks.ModelCheckpoint(case, "{step}", every_n_train_steps=1, save_top_k=-1)
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "callbacks": [saving]}
    options |= {"accelerator": "cpu", "devices": RANKS, "strategy": "fsdp" if IS_SHARDED else "ddp"}
    trainer = lightning.Trainer(max_epochs=2, accumulate_grad_batches=3 if case == "stream" else 2, **options)
    module = Module()
    given = DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS, RANKS, trainer.global_rank))
    trainer.fit(module, given if case == "given" else None, ckpt_path=RESUME and f"{RESUME}/{case}/step=5.ckpt")
    counts = [trainer.global_step, *(float(value) for _, value in sorted(trainer.callback_metrics.items()))]
    return module.net, counts + (trainer.predict(module, DataLoader(ROWS[:7], 2)) if case == "given" else [])


def with_fabric(case):
    import lightning

    fabric = lightning.Fabric(accelerator="cpu", devices=RANKS, strategy="ddp")
    fabric.launch()
    net = Net()
    model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.2))
    loader = fabric.setup_dataloaders(LOADERS[case]())
    step = 0
    for _ in range(2):
        for batch in loader:
            die_once(case, step)
            fabric.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            step += 1
    return net, [step]


def with_accelerate(case):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    net = Net()
    given = net, torch.optim.SGD(net.parameters(), 0.2), DataLoader(Reshuffled(), 2)
    model, optimizer, loader = accelerator.prepare(*given)
    for epoch in range(6):
        for batch in loader:
            die_once(case, epoch)
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    return net, []


if __name__ == "__main__":  # the processes of a loader import this file
    for case in os.environ["CASES"].split(","):
        net, counts = globals()[f"with_{FRAMEWORK}"](case)
        weight = net.layer.weight.full_tensor() if IS_SHARDED else net.layer.weight
        if dist.get_rank() == 0:
            os.write(1, f"RESULT {case} = {json.dumps([counts, weight.tolist()])};\n".encode())
