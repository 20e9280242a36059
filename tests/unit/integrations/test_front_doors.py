"""The front doors give what the frameworks themselves give in one process, and refuse by name what is not elastic."""

import json
import os
from typing import Any

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from elaswave.base.device import visible_device_name
from elaswave.errors import ConfigError
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.default_group import NoStore
from elaswave.integrations.interface.process_group import RankGroup
from elaswave.job import Job
from elaswave.script.loop.steps import evaluation
from elaswave.state.checkpoint.lease import NotOwner

pytestmark = pytest.mark.filterwarnings("ignore")
accelerate, transformers = Lazy("accelerate"), Lazy("transformers")
datasets, distributed = Lazy("datasets"), Lazy("datasets.distributed")
lightning, callbacks, peft = Lazy("lightning"), Lazy("lightning.pytorch.callbacks"), Lazy("peft")
elastic_accelerate, elastic_lightning, elastic_transformers = (
    Lazy(f"elaswave.integrations.{name}") for name in ("accelerate", "lightning", "transformers")
)
SMALL = {"n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
BERT = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
ARGUMENTS = {"learning_rate": 1e-2, "logging_steps": 1, "report_to": [], "use_cpu": True, "disable_tqdm": True}


@pytest.fixture
def runs(monkeypatch):
    """Open runs of trackers; a job that goes on gets their ids from its checkpoint, and tells them by variables."""
    for name in ("WANDB_RUN_ID", "WANDB_RESUME"):
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)
    found = {"wandb": "first"}
    monkeypatch.setattr("elaswave.script.loop.main_worker.trackers.open_run_ids", lambda: dict(found))
    return found


def weights(model: nn.Module) -> torch.Tensor:
    return torch.cat([one.detach().flatten() for one in model.parameters() if one.requires_grad])


def text(index: int) -> dict[str, torch.Tensor]:
    ids = (torch.arange(12) * (1 + index % 7) + index) % 32
    return {"input_ids": ids, "labels": ids.masked_fill(torch.arange(12) < index % 9, -100)}


def causal() -> nn.Module:
    return transformers.GPT2LMHeadModel(
        transformers.GPT2Config(vocab_size=32, **SMALL, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
    )


def lora() -> nn.Module:
    config = peft.LoraConfig(
        r=2, lora_dropout=0.0, target_modules=["c_attn"], task_type="CAUSAL_LM", fan_in_fan_out=True
    )
    return peft.get_peft_model(causal(), config)


def classes() -> nn.Module:
    return transformers.BertForSequenceClassification(
        transformers.BertConfig(vocab_size=32, **BERT, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    )


@pytest.fixture
def default_dtype(request):
    torch.set_default_dtype(request.param)
    yield request.param
    torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize(
    ("make", "accumulate", "default_dtype"),
    [(causal, 3, torch.float32), (lora, 2, torch.float32), (classes, 1, torch.float32), (classes, 1, torch.float64)],
    indirect=["default_dtype"],
)
def test_transformers(make, accumulate, default_dtype, tmp_path):
    data = [text(index) for index in range(31)]
    if make is classes:
        data = [{"input_ids": one["input_ids"], "labels": number % 2} for number, one in enumerate(data)]
    found, losses = [], []
    for kind in (transformers.Trainer, elastic_transformers.Trainer):
        torch.manual_seed(0)
        model = make()
        sizes = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": accumulate, "num_train_epochs": 2}
        arguments = transformers.TrainingArguments(str(tmp_path), save_strategy="no", **sizes, **ARGUMENTS)
        trainer = kind(model, arguments, train_dataset=data)
        trainer.train()
        found.append(weights(model))
        losses.append([one["loss"] for one in trainer.state.log_history if "loss" in one])
    torch.testing.assert_close(found[1], found[0], rtol=1e-3, atol=1e-4)
    assert found[1].dtype == default_dtype
    assert losses[1] == pytest.approx(losses[0], abs=1e-3)


def test_transformers_resumes_with_the_same_bits(tmp_path, monkeypatch, runs):
    """The steps are those of three workers, also when fewer go on."""
    found = []
    for workers, resume in (("3", False), ("1", True)):
        monkeypatch.setenv("ELASWAVE_WORKERS", workers)
        transformers.set_seed(0)
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=32, **SMALL))
        arguments = transformers.TrainingArguments(
            str(tmp_path), per_device_train_batch_size=2, num_train_epochs=3, save_steps=4, **ARGUMENTS
        )
        trainer = elastic_transformers.Trainer(model, arguments, train_dataset=[text(index) for index in range(31)])
        trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-8") if resume else None)
        found.append((weights(model), trainer.state.global_step, trainer.state.log_history[-2]["loss"]))
        runs.clear()
    assert os.environ["WANDB_RUN_ID"] == "first"
    assert torch.equal(found[0][0], found[1][0])
    assert found[0][1:] == found[1][1:]


def data() -> TensorDataset:
    x = torch.randn(40, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, (x[:, 0] > 0).long())


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))


@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 3),
        lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.2, total_steps=14),  # ends before the loop
    ],
)
@pytest.mark.parametrize("default_dtype", [torch.float32, torch.float64], indirect=True)
def test_accelerate(schedule, default_dtype):
    found = []
    for kind in (accelerate.Accelerator, elastic_accelerate.Accelerator):
        accelerator, model = kind(gradient_accumulation_steps=2, cpu=True), net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        scheduler, loader = schedule(optimizer), DataLoader(data(), 4)
        model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
        for _ in range(2):
            model.train()
            for x, y in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(cross_entropy(model(x), y))
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 0.5)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
        accelerator.end_training()
        found.append(weights(model))
    torch.testing.assert_close(found[1], found[0])


@pytest.mark.parametrize("clip", ["clip_grad_norm_", "clip_grad_value_"])
def test_accelerate_clips_after_each_backward_with_scaled_gradients(clip):
    """The first scale is too large, so the first step is left out."""
    found = []
    for kind in (accelerate.Accelerator, elastic_accelerate.Accelerator):
        accelerator, model = kind(cpu=True), net()
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, backoff_factor=2.0**-110)
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(data(), 4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        accelerator.native_amp, accelerator.state._mixed_precision = True, "fp16"  # which needs a GPU otherwise
        for x, y in loader:
            accelerator.backward(100 * cross_entropy(model(x), y))
            getattr(accelerator, clip)(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
        accelerator.end_training()
        accelerator.state._reset_state(reset_partial_state=True)
        found.append((weights(model), accelerator.scaler.get_scale()))
    torch.testing.assert_close(found[1][0], found[0][0])
    assert found[0][1] == found[1][1] == 2.0**17


def test_accelerate_resumes_with_the_same_bits(tmp_path, runs):
    """In the middle of the second of three epochs."""
    found = []
    for resumes in (False, True):
        accelerator, model = elastic_accelerate.Accelerator(cpu=True), nn.Sequential(nn.Dropout(0.2), net())
        optimizer, loader = torch.optim.AdamW(model.parameters(), lr=0.1), DataLoader(data(), 4, shuffle=True)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        if resumes:
            place = tmp_path / "state/elaswave.json"
            saved = json.loads(place.read_text())
            place.write_text(json.dumps(saved | {"format": 2}))
            with pytest.raises(ConfigError, match="format 2; a newer release"):
                accelerator.load_state(tmp_path / "state")
            del saved["format"]  # as the first release wrote it
            place.write_text(json.dumps(saved))
            accelerator.load_state(tmp_path / "state")
        for epoch in range(1 if resumes else 0, 3):
            model.train()
            now = accelerator.skip_first_batches(loader, 4) if resumes and epoch == 1 else loader
            for number, (x, y) in enumerate(now, start=1):
                accelerator.backward(cross_entropy(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
                if (resumes, epoch, number) == (False, 1, 4):
                    accelerator.save_state(tmp_path / "state")
        accelerator.end_training()
        found.append(weights(model))
        runs.clear()
    assert os.environ["WANDB_RUN_ID"] == "first"
    assert torch.equal(found[0], found[1])


def test_accelerate_goes_on_with_other_workers_after_the_last_batch(tmp_path, monkeypatch):
    """Every sample of the epoch once, with steps of another size; a script that counts otherwise is refused."""
    seen, rows = tmp_path / "seen", TensorDataset(torch.arange(40.0)[:, None])
    for workers, accumulate, skipped in ((1, 1, 0), (2, 2, 2), (2, 2, 4)):
        monkeypatch.setenv("ELASWAVE_WORKERS", str(workers))
        accelerator = elastic_accelerate.Accelerator(accumulate, cpu=True)
        torch.manual_seed(5)  # counts for the order, and differs later
        model, loader = nn.Linear(1, 1), DataLoader(rows, 4, shuffle=True)
        model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-6), loader)
        if skipped:
            torch.manual_seed(6)
            accelerator.load_state(tmp_path / "state")
            loader = accelerator.skip_first_batches(loader, skipped)
        if skipped == 4:
            with pytest.raises(ConfigError, match="saved after 2 batches of this epoch for each of 2 workers"):  # noqa: PT012
                for (x,) in loader:
                    accelerator.backward(model(x).mean())
            continue
        for (x,) in loader:
            with seen.open("a") as file:  # a list would only have the batches of one of the workers
                file.writelines(f"{int(one)}\n" for one in x)
            accelerator.backward(model(x).mean())
            optimizer.step()
            optimizer.zero_grad()
            if (accelerator.job.step, skipped) == (3, 0):
                accelerator.save_state(tmp_path / "state")
                break
    assert sorted(map(int, seen.read_text().split())) == list(range(40))


class Rows(IterableDataset):
    """Iterable data, of which nobody knows the length."""

    def __iter__(self):
        return iter(data())


def test_accelerate_resumes_with_the_same_bits_from_the_newest_checkpoint_that_it_has_named(tmp_path):
    def train(first_epoch: int) -> torch.Tensor:
        torch.manual_seed(0)
        project = accelerate.utils.ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True)
        accelerator = elastic_accelerate.Accelerator(project_config=project)
        model = net()
        model, optimizer, loader = accelerator.prepare(
            model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(data(), 16, shuffle=True)
        )
        if first_epoch:
            accelerator.load_state()
        for epoch in range(first_epoch, 3):
            for inputs, labels in loader:
                accelerator.backward(cross_entropy(model(inputs), labels))
                optimizer.step()
            if epoch < 2:
                accelerator.save_state()
        accelerator.end_training()
        return weights(model)

    assert torch.equal(train(0), train(2))


def test_a_loop_without_gradients_evaluates_although_another_model_is_in_training_mode():
    accelerator = elastic_accelerate.Accelerator()
    folds = [accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1)) for model in (net(), net())]
    loader = accelerator.prepare(DataLoader(data(), 16))
    for model, optimizer in folds:
        model.train()
        for inputs, labels in loader:
            accelerator.backward(cross_entropy(model(inputs), labels))
            optimizer.step()
        model.eval()
        with torch.no_grad():
            assert sum(len(model(inputs)) for inputs, _ in loader) == len(data())
    assert accelerator.job.step == 2 * len(loader)
    accelerator.end_training()


def test_an_epoch_of_iterable_data_ends_with_it():
    found = []
    for source in (data(), Rows()):
        accelerator, model = elastic_accelerate.Accelerator(gradient_accumulation_steps=3, cpu=True), net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(source, 4))
        for _ in range(2):
            model.train()
            for x, y in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(cross_entropy(model(x), y))
                    optimizer.step()
                    optimizer.zero_grad()
        assert accelerator.job.step == 8
        accelerator.end_training()
        found.append(weights(model))
    assert torch.equal(*found)


class Named(nn.Module):
    """Called by name, with a number of its own, and gives a dict, as models of the hub do."""

    def __init__(self):
        super().__init__()
        self.net, self.seen = net(), []

    def forward(self, x, scale=1.0):
        self.seen.append(len(x))
        return {"logits": scale * self.net(x), "loss": None}


def test_a_loop_that_gathers_has_its_outputs_from_all_workers(monkeypatch):
    shared, make = [], evaluation.Evaluation
    monkeypatch.setattr(evaluation, "Evaluation", lambda *given: shared.append(1) or make(*given))
    monkeypatch.setattr(Job, "on_main", lambda job, work: work() or True)  # who is asked whether to share them agrees
    accelerator, model = elastic_accelerate.Accelerator(cpu=True), Named()
    loaders = DataLoader(data(), 8), DataLoader([{"x": x, "y": y} for x, y in data()], 6)
    model, optimizer, train, test = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), *loaders)
    for x, y in train:
        accelerator.backward(cross_entropy(model(x)["logits"], y))
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    for gathers in (False, True):
        shared.clear()
        found = []
        for batch in test:
            inputs = {"x": batch["x"]}
            with torch.no_grad():
                logits = model(**inputs, scale=2.0)["logits"]
                assert model(x=batch["x"] + 1)["loss"] is None  # no part of the batch: computed here
            found.append(accelerator.gather_for_metrics(logits) if gathers else logits)
        assert len(shared) == (6 if gathers else 0)  # the first of seven has shown how the model is called
        with torch.no_grad():
            torch.testing.assert_close(torch.cat(found), 2 * model.net(data().tensors[0]))
    assert "forward" not in vars(model)
    accelerator.end_training()


def lightning_module(*more: type) -> Any:
    """A module for Lightning; classes may add to what it does."""

    class Plain(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net()

        def training_step(self, batch, number):
            loss = cross_entropy(self.net(batch[0]), batch[1])
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    return type("Module", (*more, Plain), {})()


def trainer(strategy: str, **more: object) -> Any:
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    more = {"enable_checkpointing": False} | quiet | more
    return lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=2, **more)


def test_lightning():
    found, losses = [], []
    for strategy in ("auto", elastic_lightning.NAME):
        module, one = lightning_module(), trainer(strategy, accumulate_grad_batches=2, gradient_clip_val=0.5)
        one.fit(module, DataLoader(data(), 4))
        found.append(weights(module))
        losses.append(one.global_step)
    torch.testing.assert_close(found[1], found[0])
    assert losses[0] == losses[1] == 10


def test_lightning_resumes_with_the_same_bits(tmp_path, monkeypatch, runs):
    """The steps are those of two workers, also when one goes on, and so is the schedule that the module makes."""

    class Scheduled:
        def configure_optimizers(self):
            optimizer, last = torch.optim.SGD(self.parameters(), lr=0.1), self.trainer.estimated_stepping_batches
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / last)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    found = []
    for workers, path in (("2", None), ("1", tmp_path / "epoch=1-step=8.ckpt")):
        monkeypatch.setenv("ELASWAVE_WORKERS", workers)
        module = lightning_module(Scheduled)
        module.net = nn.Sequential(nn.Dropout(0.2), module.net)
        saved = callbacks.ModelCheckpoint(tmp_path, every_n_train_steps=4, save_top_k=-1)
        one = trainer(elastic_lightning.NAME, callbacks=[saved], enable_checkpointing=True)
        one.fit(module, DataLoader(data(), 4, shuffle=True), ckpt_path=path)
        found.append((weights(module), one.global_step))
        runs.clear()
    assert os.environ["WANDB_RUN_ID"] == "first"
    assert torch.equal(found[0][0], found[1][0])
    assert found[0][1] == found[1][1] == 10


def test_a_lightning_job_may_go_on_from_the_checkpoint_of_its_first_fit(tmp_path):
    found = []
    with launched.join(3) as job:
        for path in (None, tmp_path / "epoch=1-step=12.ckpt"):
            module = lightning_module()
            saved = callbacks.ModelCheckpoint(tmp_path, every_n_train_steps=4, save_top_k=-1)
            one = trainer(elastic_lightning.TrainerStrategy(job=job), callbacks=[saved], enable_checkpointing=True)
            one.fit(module, DataLoader(data(), 4, shuffle=True), ckpt_path=path)
            found.append(weights(module))
    assert torch.equal(*found)


def test_accelerate_refuses_iterable_data_that_is_split_already():
    rows = datasets.Dataset.from_dict({"x": [1.0, 2.0]}).to_iterable_dataset()
    loader = DataLoader(distributed.split_dataset_by_node(rows, rank=0, world_size=2), 1)
    with pytest.raises(ConfigError, match="'split_dataset_by_node': gives each process other samples"):
        elastic_accelerate.Accelerator(cpu=True).prepare(loader)


def test_fabric_clips_by_value_and_its_loader_has_the_attributes_of_the_given_one():
    found = []
    for strategy in ("auto", elastic_lightning.NAME):
        fabric, model = lightning.Fabric(accelerator="cpu", strategy=strategy), net()
        model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.1))
        loader = fabric.setup_dataloaders(DataLoader(data(), 4))
        assert loader._dataloader.multiprocessing_context is None
        for x, y in loader:
            fabric.backward(cross_entropy(model(x), y))
            fabric.clip_gradients(model, optimizer, clip_val=0.01)
            optimizer.step()
            optimizer.zero_grad()
        found.append(weights(model))
    launched.release_job(fabric.strategy.job)
    torch.testing.assert_close(found[1], found[0])


def test_fabric_resumes_with_the_same_bits(tmp_path):
    found = []
    for resumes in (False, True):
        lightning.seed_everything(3)
        fabric, model = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.NAME), net()
        model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.1))
        loader = fabric.setup_dataloaders(DataLoader(data(), 4, shuffle=True))
        state = {"model": model, "optimizer": optimizer, "epoch": 0}
        if resumes:
            fabric.load(tmp_path / "state", state)
        for epoch in range(state["epoch"], 3):
            for x, y in loader:
                fabric.backward(cross_entropy(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
            if (resumes, epoch) == (False, 0):
                fabric.save(tmp_path / "state", state | {"epoch": 1})
        found.append((weights(model), fabric.strategy.job.step))
        launched.release_job(fabric.strategy.job)
    assert torch.equal(found[0][0], found[1][0])
    assert found[0][1] == found[1][1] == 30


def test_averaged_weights_that_differ_between_workers_are_named(monkeypatch):
    monkeypatch.setattr(Job, "on_main", lambda job, work: dict.fromkeys(work(), "other"))
    one = trainer(elastic_lightning.NAME, callbacks=[callbacks.EMAWeightAveraging()])
    with pytest.raises(ConfigError, match=r"checkpoint = .*'state_dict'.*: differs between workers"):
        one.fit(lightning_module(), DataLoader(data(), 4))


def test_a_part_of_a_checkpoint_that_cant_be_sent_is_told_and_left_out(capsys):
    class Saving:
        def on_save_checkpoint(self, checkpoint):
            checkpoint["time"] = object()

    trainer(elastic_lightning.NAME).fit(lightning_module(Saving), DataLoader(data(), 4))
    assert capsys.readouterr().err.count("new workers keep their own value, as job.keep = \"checkpoint['time']\"") == 1


def test_the_loaders_of_a_lightning_trainer_can_be_asked_for_their_data():
    class Asking:
        def validation_step(self, batch, number):
            assert len(self.trainer.val_dataloaders.dataset) == len(self.trainer.train_dataloader.dataset) == 40
            seen.append(batch[0])

    seen = []
    trainer("elaswave", num_sanity_val_steps=0).fit(
        lightning_module(Asking), DataLoader(data(), 4), DataLoader(data(), 7)
    )
    assert torch.equal(torch.cat(seen), data().tensors[0].repeat(2, 1))


def test_lightning_takes_iterable_data_when_it_knows_how_much_an_epoch_is():
    module, one = lightning_module(), trainer(elastic_lightning.NAME, limit_train_batches=3)
    one.fit(module, DataLoader(Rows(), 4))
    assert (one.global_step, one.current_epoch) == (6, 2)


@pytest.mark.parametrize(
    ("start", "told"),
    [
        (
            lambda: elastic_transformers.Trainer(
                net(), transformers.TrainingArguments(use_cpu=True, auto_find_batch_size=True)
            ),
            r"TrainingArguments.auto_find_batch_size = 'True': .*set per_device_train_batch_size",
        ),
        (
            lambda: elastic_transformers.Trainer(
                net(), transformers.TrainingArguments(use_cpu=True)
            ).hyperparameter_search(),
            "hyperparameter_search.*transformers' own Trainer",
        ),
        (lambda: NoStore().get("peer"), "a further backend"),
        (lambda: RankGroup(launched.world, lambda: None).recv_anysource(), "recv"),
        (lambda: Lazy("elaswave.integrations.sharding.zero_functions").Backend().scatter(), "comm.scatter"),
        (
            lambda: elastic_accelerate.Accelerator(megatron_lm_plugin=object()),
            r"Accelerator.megatron_lm_plugin = 'object': .*leave it out",
        ),
        (
            lambda: trainer("elaswave", reload_dataloaders_every_n_epochs=1, limit_train_batches=2).fit(
                lightning_module(), DataLoader(Rows(), 4)
            ),
            r"Trainer\(reload_dataloaders_every_n_epochs\) = 1: is elastic only for .* data with a length",
        ),
    ],
)
def test_what_is_not_elastic_is_refused_with_the_remedy(start, told):
    with pytest.raises(ConfigError, match=told):
        start()


def test_each_worker_sees_a_device_of_its_own():
    assert [visible_device_name("", 4, rank) for rank in (0, 3, 5)] == ["0", "3", "1"]
    assert visible_device_name("2, 6", 2, 1) == "6"
    assert visible_device_name("2", 4, 2) == "2"  # chosen already, for another framework


@pytest.mark.parametrize(("gpus", "waits"), [(0, False), (1, True), (8, True)])
def test_a_spare_waits_for_its_rank_before_a_framework_puts_a_second_model_on_a_gpu(gpus, waits, monkeypatch):
    waited = []
    monkeypatch.setattr(os, "environ", {launched.NODE_SOCKET: "a job's", "LOCAL_RANK": "0"})
    monkeypatch.setattr(launched, "hidden_variables", {})
    monkeypatch.setattr(launched.arrival, "is_spare", lambda: True)
    monkeypatch.setattr("elaswave.integrations.interface.single_gpu.wait_for_local_rank", lambda: waited.append(True))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", lambda: 1, raising=False)
    launched.hide_launcher()
    assert bool(waited) is waits


@pytest.mark.parametrize(("seen", "index"), [(1, None), (4, 2)])
def test_a_worker_takes_its_device_also_if_another_package_has_looked_for_devices_before(seen, index, monkeypatch):
    """The driver reads the variable once: a stand-in for it still counts all four GPUs."""
    chosen = []
    for name in (*launched.LAUNCHER_VARIABLES, launched.LOCAL_RANK, "CUDA_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "2")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv(launched.NODE_SOCKET, "a job's")
    monkeypatch.setattr(launched, "hidden_variables", {})
    monkeypatch.setattr(launched, "device_index", None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "set_device", chosen.append)
    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", lambda: seen, raising=False)
    launched.hide_launcher()
    assert launched.device_index == index
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "2"
    monkeypatch.setattr("elaswave.integrations.training_arguments._choose_device", lambda args: torch.device("cuda:0"))
    arguments = type("Arguments", (), {"_n_gpu": seen})()
    assert Lazy("elaswave.integrations.training_arguments").choose_device(arguments) == torch.device("cuda", index or 0)
    assert arguments._n_gpu == 1
    assert chosen == ([] if index is None else [index, index])


def test_a_superseded_trainer_neither_saves_nor_deletes(tmp_path):
    class Superseded(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 2:
                (tmp_path / ".out.elaswave-owner/2-another").touch()

    saving = {"save_steps": 1, "save_total_limit": 1}
    arguments = transformers.TrainingArguments(str(tmp_path / "out"), report_to=[], use_cpu=True, **saving)
    trainer = elastic_transformers.Trainer(causal(), arguments, train_dataset=[text(0)], callbacks=[Superseded()])
    with pytest.raises(NotOwner):
        trainer.train()
    assert os.listdir(tmp_path / "out") == ["checkpoint-1"]


def test_a_superseded_trainer_of_lightning_neither_saves_nor_deletes(tmp_path):
    class Superseded:
        def on_train_batch_end(self, *_):
            (tmp_path / ".out.elaswave-owner/2-another").touch()

    saving = callbacks.ModelCheckpoint(tmp_path / "out", every_n_train_steps=1)
    trainer = lightning.Trainer(strategy=elastic_lightning.NAME, max_steps=3, logger=False, callbacks=saving)
    with pytest.raises(NotOwner):
        trainer.fit(lightning_module(Superseded), DataLoader(data(), 16))
    assert os.listdir(tmp_path / "out") == ["epoch=0-step=1.ckpt"]
