"""An unedited script that trains each case of cases.json with a framework, and writes a file with its result.

Usage: parity_script.py trainer|trl|accelerate|lightning|fabric|torchtitan WORKERS
"""

import csv
import json
import os
import random
import re
import signal
import sys
import time
import warnings
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

FEATURES = 4
IGNORED = -100
EPOCHS = 2
STOP_STEP = 3  # for frameworks that save at a stop; the others save their first epoch, and stop in the second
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
        return {"loss": errors[labels != IGNORED].sum() / more["num_items_in_batch"], "errors": errors}


class Backwards(torch.utils.data.Sampler):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return reversed(range(self.rows))

    def __len__(self):
        return self.rows


class Growing(torch.utils.data.Dataset):
    """Its samples show the epoch that the framework has set, if any."""

    def __init__(self, rows, make_sample=lambda x, row: x):
        self.rows = rows
        self.make_sample = make_sample
        self.factor = 0.5

    def set_epoch(self, epoch):
        self.factor = 1 + epoch / 4

    def __getitem__(self, row):
        return self.make_sample(self.factor * self.rows[row], row)

    def __len__(self):
        return len(self.rows)


def samples(case):
    return torch.randn(case["rows"], FEATURES, generator=torch.Generator().manual_seed(1))


def evaluated_rows(case):
    """They fill neither the last round nor its last batch."""
    return (workers + 1) * case["batch"] + 1 + case["number"] % (case["batch"] - 1) + workers * case["batch"]


def checksum(values):
    """It shows their number and order, too."""
    values = torch.as_tensor(values).flatten().double()
    return float(len(values) + values @ torch.linspace(0, 1, len(values)).double())


def loader_of(case):
    sampler = Backwards(case["rows"]) if case["own_sampler"] else None
    return DataLoader(Growing(samples(case)), case["batch"], sampler=sampler, drop_last=case["drop_last"])


def rate_of(case, world_size):
    assert world_size == int(os.environ["WORLD_SIZE"]) == workers
    return 0.04 * world_size if case["scales_rate"] else 0.1


def optimizer_of(model, steps, rate):
    """Plain SGD shows a gradient's scale, and the schedule shows the number of steps that the script expects."""
    optimizer = torch.optim.SGD(model.parameters(), rate)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.2, steps)


def stop_if(is_due, job=None):
    """Tell the agent to stop, as a cluster does, and wait until this worker knows."""
    if is_due:
        member = (job or sys.modules["elaswave.integrations.interface.launched"].role.job).member
        if member.engine.loop.is_main and not member.client.is_leaving:
            os.kill(os.getppid(), signal.SIGTERM)
        deadline = time.monotonic() + 100
        while not (member.client.is_leaving or member.engine.loop.is_catching_up):
            assert time.monotonic() < deadline
            member.communicator.poll(0.01)


def die_once_if(is_due):
    if is_due and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def stopping(case):
    class Stopping(__import__("transformers").TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            stop_if(case["stops"] and state.global_step == STOP_STEP)

    return Stopping()


def with_trainer(case, name):
    transformers = __import__("transformers")

    class Doubling(transformers.Trainer):
        def get_batch_samples(self, batches, *rest):
            return super().get_batch_samples(({**batch, "x": 2 * batch["x"]} for batch in batches), *rest)

    class OwnLoss(transformers.Trainer):
        def compute_loss(self, model, inputs, **more):
            if not model.training:
                loss, outputs = super().compute_loss(model, inputs, **more)
                spread = (loss - self.accelerator.gather(loss).mean()).abs()
                die_once_if(self.is_in_train and case.get("dies") and self.args.process_index == 1)
                return loss + self.accelerator.reduce(spread, "sum") * self.args.process_index, outputs
            loss = model(inputs["x"])
            self.accelerator.gather(loss.detach())  # as for a metric
            return loss

    class Substeps(transformers.TrainerCallback):
        count = 0

        def on_substep_end(self, *_, **__):
            self.count += 1

    bases = [*[Doubling] * case["overrides"], *[OwnLoss] * case["own_loss"], transformers.Trainer]
    labels = [torch.arange(FEATURES).masked_fill(torch.arange(FEATURES) > row % 3, IGNORED) for row in range(3)]
    data = Growing(samples(case), lambda x, row: {"x": x, "labels": labels[row % 3]})
    evaluated = [data[row] for row in range(evaluated_rows(case))]

    def metrics_of(prediction):
        return {"errors": checksum(prediction.predictions), "labels": checksum(prediction.label_ids)}

    for resumes in (False, True)[: 1 + case["ignore_data_skip"]]:
        arguments = transformers.TrainingArguments(
            f"out-{name}",
            per_device_train_batch_size=case["batch"],
            per_device_eval_batch_size=case["batch"],
            eval_strategy="epoch",
            gradient_accumulation_steps=case["accumulate"],
            average_tokens_across_devices=not case["own_tokens"],
            dataloader_drop_last=case["drop_last"],
            train_sampling_strategy="sequential" if case["own_sampler"] else "random",
            ignore_data_skip=case["ignore_data_skip"],
            num_train_epochs=EPOCHS,
            optim="sgd",
            max_grad_norm=0,
            save_strategy="steps" if not resumes else "no",
            save_steps=1 if case["ignore_data_skip"] else 1000,
            use_cpu=True,
            disable_tqdm=True,
        )
        arguments.learning_rate = rate_of(case, arguments.world_size)
        assert (arguments.parallel_mode.value == "distributed") == (workers > 1)
        substeps = Substeps()
        trainer = type("Trainer", tuple(bases), {})(
            Model(),
            arguments,
            train_dataset=data,
            eval_dataset=evaluated,
            compute_metrics=metrics_of,
            callbacks=[substeps, stopping(case)],
        )
        trainer.train(f"out-{name}/checkpoint-1" if resumes else case["resumes"])
    rows = [row for row in [*trainer.state.log_history, trainer.evaluate()] if "eval_loss" in row]
    numbers = [row[f"eval_{key}"] for row in rows for key in ("loss", "errors", "labels")]
    numbers.append(checksum(trainer.predict(evaluated[:-1]).predictions))
    return trainer.model, [trainer.state.global_step, substeps.count, *numbers], lambda: arguments.process_index == 0


def with_trl(case, name):
    trl = __import__("trl")
    transformers = __import__("transformers")
    tokenizers = __import__("tokenizers")
    kind = ("SFT", "DPO", "Reward")[case["number"] % 3]
    draw = random.Random(case["rows"])
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: at for at, word in enumerate(".abcdefg")}, "a"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    columns = ["text"] if kind == "SFT" else ["prompt", "chosen", "rejected"]
    texts = {
        column: [" ".join(["", *draw.choices("abcdefg", k=draw.randint(2, 9))]) for _ in range(case["rows"])]
        for column in columns
    }
    data = __import__("datasets").Dataset.from_dict(texts)

    def model():
        torch.manual_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        config = transformers.LlamaConfig(vocab_size=8, num_labels=1, pad_token_id=0, initializer_range=0.3, **sizes)
        return getattr(transformers, "LlamaForSequenceClassification" if kind == "Reward" else "LlamaForCausalLM")(
            config
        )

    arguments = getattr(trl, f"{kind}Config")(
        f"out-{name}",
        per_device_train_batch_size=case["batch"],
        per_device_eval_batch_size=case["batch"],
        gradient_accumulation_steps=case["accumulate"],
        dataloader_drop_last=case["drop_last"],
        num_train_epochs=1,
        eval_strategy="epoch",
        logging_steps=1,
        optim="sgd",
        learning_rate=0.1,
        bf16=False,
        gradient_checkpointing=False,
        use_cpu=True,
        disable_tqdm=True,
    )

    class Norms(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            if state.is_world_process_zero and "grad_norm" in logs:
                Path(f"out-{name}/norm-{state.global_step}").write_text(str(logs["grad_norm"]))

    if arguments.should_log:  # so a successor takes over, and logs a step that it has only replayed
        transformers.logging.set_verbosity_error()
    trainer = getattr(trl, f"{kind}Trainer")(
        model(),
        args=arguments,
        train_dataset=data,
        eval_dataset=data.select(range(evaluated_rows(case))),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token=".", pad_token="."),
        callbacks=[stopping(case), Norms()],
        **({"ref_model": model()} if kind == "DPO" else {}),
    )
    trainer.train(case["resumes"])
    logged = {f"{key} {row['step']}": value for row in trainer.state.log_history for key, value in row.items()}
    logged |= trainer.evaluate(data.select(range(evaluated_rows(case) - 1)), metric_key_prefix="after")
    logged |= {path.name: float(path.read_text() or 0) for path in Path(f"out-{name}").glob("norm-*")}
    timeless = {key: value for key, value in logged.items() if not re.search("runtime|second", key)}
    return trainer.model, timeless, lambda: arguments.process_index == 0


def with_accelerate(case, _):
    accelerator = __import__("accelerate").Accelerator(cpu=True, gradient_accumulation_steps=case["accumulate"])
    model = Model()
    loader = accelerator.prepare(loader_of(case))
    rate = rate_of(case, accelerator.num_processes)
    prepared, optimizer, schedule = accelerator.prepare(model, *optimizer_of(model, len(loader) * workers, rate))
    steps = 0
    if case["resumes"]:
        accelerator.load_state("state")
    for epoch in range(case["resumes"], EPOCHS):
        for x in loader:
            with accelerator.accumulate(prepared):
                loss = prepared(x)
                if case["own_loss"]:
                    accelerator.gather(loss.detach())  # as for a metric
                accelerator.backward(loss * (1 + accelerator.gradient_state.end_of_dataloader))
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                steps += accelerator.sync_gradients
            stop_if(case["stops"] and epoch and accelerator.sync_gradients)
        if case["stops"]:
            accelerator.save_state("state")
    return (
        model,
        [steps, len(loader), len(accelerator.skip_first_batches(loader, 2))],
        lambda: accelerator.is_main_process,
    )


def with_lightning(case, name):
    lightning = __import__("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()
            self.register_buffer("validations", torch.zeros(()))
            self.register_buffer("seen", torch.zeros(3))

        def training_step(self, x):
            for name in LOGGED:
                self.log(name, getattr(x, name)(), on_step=False, on_epoch=True, sync_dist=True, reduce_fx=name)
            return self.model(x)

        def optimizer_step(self, epoch, batch_idx, *rest):
            super().optimizer_step(epoch, batch_idx, *rest)
            trainer = self.trainer
            lengths = trainer.num_training_batches, trainer.accumulate_grad_batches
            self.seen += torch.tensor([batch_idx, *lengths])
            stop_if(case["stops"] and epoch)

        def validation_step(self, x):
            self.log("validated", self.model(x), sync_dist=True)
            self.log("of rank 0", self.model(x))
            for name in ("mean", *LOGGED):
                self.log(f"validated {name}", x.sum(), on_step=True, sync_dist=True, reduce_fx=name)

        test_step = validation_step

        def on_validation_end(self):
            self.validations += self.trainer.global_step

        def configure_optimizers(self):
            rate = rate_of(case, self.trainer.world_size)
            optimizer, schedule = optimizer_of(self, self.trainer.estimated_stepping_batches, rate)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    lightning.seed_everything(case["rows"], verbose=False)
    module = Module()
    saving = lightning.pytorch.callbacks.ModelCheckpoint("saved", "{epoch}", save_on_train_epoch_end=True)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=workers,
        max_epochs=EPOCHS,
        accumulate_grad_batches=case["accumulate"],
        limit_train_batches=case["limit"],
        val_check_interval=case["accumulate"] if case["validates_each_step"] else None,
        num_sanity_val_steps=0,
        logger=lightning.pytorch.loggers.CSVLogger(f"logs-{name}", version=0) if not case["stops"] else False,
        limit_val_batches=(1.0, 2, 0.7)[case["number"] % 3],
        enable_checkpointing=case["stops"],
        log_every_n_steps=1,
        callbacks=[saving if case["stops"] else lightning.pytorch.callbacks.LearningRateMonitor()],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    evaluated = DataLoader(samples(case)[: evaluated_rows(case)], case["batch"])
    trainer.fit(module, loader_of(case), evaluated, ckpt_path="saved/epoch=0.ckpt" if case["resumes"] else None)
    logged = [float(value) for _, value in sorted(trainer.callback_metrics.items())] + module.seen.tolist()
    logged += [value for _, value in sorted(trainer.test(module, evaluated, verbose=False)[0].items())]
    if trainer.global_rank == 0:
        rows = [*csv.DictReader(Path(trainer.logger.log_dir, "metrics.csv").read_text().splitlines())]
        for column in sorted(rows[0]):  # stock repeats the rate for each accumulated batch
            cells = dict.fromkeys((row["step"], row[column]) for row in rows if row[column])
            logged.append(checksum(sorted(int(step) + float(value) for step, value in cells)))
    return module.model, [trainer.global_step, int(module.validations), *logged], lambda: trainer.global_rank == 0


def with_fabric(case, _):
    fabric = __import__("lightning").Fabric(accelerator="cpu", devices=workers)
    fabric.launch()
    model = Model()
    loader = fabric.setup_dataloaders(loader_of(case))
    optimizer, schedule = optimizer_of(model, len(loader), rate_of(case, fabric.world_size))
    prepared, optimizer, schedule = fabric.setup(model, optimizer, scheduler=schedule)
    steps = 0
    state = {"model": prepared, "optimizer": optimizer, "schedule": schedule}
    if case["resumes"]:
        fabric.load("state", state)
    for epoch in range(case["resumes"], EPOCHS):
        for x in loader:
            fabric.backward(prepared(x))
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            steps += 1
            stop_if(case["stops"] and epoch and fabric.strategy.is_whole)
        if case["stops"]:
            fabric.save("state", state)
    return model, [steps, len(loader)], lambda: fabric.is_global_zero


def with_torchtitan(case, name):
    import_module("support.frameworks.titan_on_cpu")
    config = import_module("support.frameworks.titan_recipes").llama()
    config.dump_folder = f"out-{name}"
    config.debug.seed = case["rows"]
    config.parallelism.spmd_backend = "partial_dtensor"
    config.optimizer = import_module("torchtitan.components.optimizer").default_adamw(lr=0.1, eps=0.1)
    sizes = {"local_batch_size": case["batch"], "global_batch_size": case["batch"] * workers, "steps": 5}
    config.training = replace(config.training, **sizes, mixed_precision_param="float32", disable_cuda_graphs=True)
    trainer = config.build()
    torch.manual_seed(case["resumes"])
    for weight in trainer.model_parts[0].parameters():  # on a CPU, torchtitan's own draws depend on the ranks
        whole = torch.randn(weight.shape) / 4
        shard = torch.distributed.tensor.distribute_tensor(
            whole, weight.device_mesh, weight.placements, src_data_rank=None
        )
        weight.detach().copy_(shard)
    if case["stops"]:
        trainer.metrics_processor.log = lambda step, *_, **__: stop_if(step == STOP_STEP, trainer._job)
    trainer.train()
    outer = ("tok_embeddings.weight", "norm.weight", "lm_head.weight")  # a checkpoint has other names for fused ones
    weights = {key: torch.empty(trainer.model_parts[0].get_parameter(key).shape) for key in outer}
    torch.distributed.checkpoint.load(weights, checkpoint_id=f"out-{name}/checkpoint/step-5", no_dist=True)
    return nn.ParameterList(weights.values()), [trainer.step, trainer.ntokens_seen], lambda: os.environ["RANK"] == "0"


for name, case in json.loads(Path("cases.json").read_text()).items():
    model, counts, is_main = globals()[f"with_{framework}"](case, name)
    if is_main():
        weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
        Path(f"{name}.result").write_text(json.dumps({"counts": counts, "weights": weights.tolist()}))
