"""A data set's `set_epoch` is called as its framework calls it, also after a resume."""

import json

import pytest
import torch
from support.alone import joined
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, SequentialSampler

from elaswave.integrations.interface import launched

pytestmark = pytest.mark.filterwarnings("ignore")
stock_loaders = Lazy("accelerate.data_loader")
accelerate, lightning = Lazy("accelerate"), Lazy("lightning")
data_parallel = Lazy("elaswave.integrations.interface.data_parallel")
elastic_accelerate = Lazy("elaswave.integrations.accelerate")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_transformers = Lazy("elaswave.integrations.transformers")
UNSET = -1


@pytest.fixture(autouse=True)
def two_workers(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")


class Epochs(Dataset):
    """Each sample is the epoch that was set last. `growth`: the samples that each epoch adds."""

    def __init__(self, growth=0):
        self.epoch = UNSET
        self.growth = growth
        self.calls = []

    def set_epoch(self, epoch):
        self.epoch = epoch
        self.calls.append(epoch)

    def __getitem__(self, index):
        return {"x": torch.tensor([float(self.epoch)])}

    def __len__(self):
        return 4 + self.growth * (self.epoch + 1)


class EpochStream(Epochs, IterableDataset):
    def __iter__(self):
        return (self[index] for index in range(4))


class WithEpoch(SequentialSampler):
    def set_epoch(self, epoch):
        pass


class Model(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, x):
        return {"loss": super().forward(x).mean()}


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("kind", ["plain", "shuffled", "sampler with epochs", "batch sampler", "stream"])
@pytest.mark.parametrize("is_seedable", [False, True])
def test_the_rule_is_that_of_accelerate(kind, workers, is_seedable):
    accelerate.PartialState(cpu=True)
    data = EpochStream() if kind == "stream" else Epochs()
    options = {"sampler with epochs": {"sampler": WithEpoch(data)}, "batch sampler": {"batch_sampler": [[0], [1]]}}
    loader = DataLoader(data, shuffle=kind == "shuffled", **options.get(kind, {}))
    sizes = {"num_processes": workers, "process_index": 0, "even_batches": False}
    stock_loaders.prepare_data_loader(loader, put_on_device=True, use_seedable_sampler=is_seedable, **sizes).set_epoch(
        3
    )
    assert data_parallel.accelerate_sets_epoch(loader, workers, is_seedable=is_seedable) == (data.calls == [3])


class Script:
    """Of Accelerate, with two steps in an epoch."""

    def __init__(self, data, **options):
        self.accelerator = elastic_accelerate.Accelerator(cpu=True, **options)
        model = Model()
        given = model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(data), DataLoader(Epochs())
        self.model, self.optimizer, self.loader, self.held_out = self.accelerator.prepare(*given)

    def train(self, skipped=0, after_step=lambda: False):
        """The epoch that the samples of each step have."""
        epochs = []
        for batch in self.accelerator.skip_first_batches(self.loader, skipped) if skipped else self.loader:
            self.accelerator.backward(self.model(**batch)["loss"])
            self.optimizer.step()
            if self.accelerator.sync_gradients:
                epochs.append(int(batch["x"]))
                if after_step():
                    break
        return epochs

    @torch.no_grad()
    def evaluate(self):
        return {int(batch["x"]) for batch in self.held_out}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.accelerator.end_training()


@pytest.mark.parametrize("data", [Epochs, EpochStream])
def test_accelerate_counts_the_finished_loops_of_each_loader_unless_the_script_sets_the_epoch(data):
    with Script(data()) as script:
        assert [script.train(), script.train(), script.evaluate()] == [[0, 0], [1, 1], {0}]
        assert [script.train(after_step=lambda: True), script.train(), script.evaluate()] == [[2], [2, 2], {1}]
        script.loader.set_epoch(7)
        assert [script.train(), script.train()] == [[7, 7], [8, 8]]


def test_an_epoch_has_the_length_that_it_was_given():
    with Script(Epochs(growth=2)) as script:
        assert [script.train(), script.train()] == [3 * [0], 4 * [1]]


@pytest.mark.parametrize(("skipped", "expected"), [(1, [[6], [7, 7]]), (0, [[7, 7], [8, 8]])])
def test_accelerate_counts_on_after_a_resume(skipped, expected, tmp_path):
    with Script(Epochs()) as script:
        script.loader.set_epoch(5)
        script.train()
        script.evaluate()
        script.train(after_step=lambda: script.accelerator.save_state(tmp_path))
    with Script(Epochs()) as script:
        script.accelerator.load_state(tmp_path)
        assert [script.train(skipped), script.train()] == expected
        assert script.evaluate() == {1}


def test_an_older_run_of_accelerate_has_the_calls_from_its_first_step_on(tmp_path):
    with Script(Epochs()) as script:
        script.train()
        script.train(after_step=lambda: script.accelerator.save_state(tmp_path))
    saved = json.loads((tmp_path / "elaswave.json").read_text())
    del saved["loader_epochs"]
    (tmp_path / "elaswave.json").write_text(json.dumps(saved))
    with Script(Epochs()) as script:
        script.accelerator.load_state(tmp_path)
        assert [script.train(1), script.train()] == [[1], [2, 2]]


@pytest.mark.parametrize(("steps", "expected"), [(1, [[0], [1, 1]]), (2, [[1, 1], [2, 2]])])
def test_a_stateful_loader_of_accelerate_goes_on_within_its_epoch(steps, expected, tmp_path):
    config = accelerate.DataLoaderConfiguration(use_stateful_dataloader=True)
    with Script(Epochs(), dataloader_config=config) as script:
        folders = (tmp_path / str(step) for step in (1, 2))
        script.train(after_step=lambda: not script.accelerator.save_state(next(folders)))
    with Script(Epochs(), dataloader_config=config) as script:
        script.accelerator.load_state(tmp_path / str(steps))
        assert [script.train(), script.train()] == expected


def test_a_trainer_calls_it_once_for_each_epoch_that_it_trains(tmp_path):
    def calls(resume=None, sampling="sequential"):
        data = Epochs()
        options = {"per_device_train_batch_size": 1, "save_steps": 3, "train_sampling_strategy": sampling}
        arguments = elastic_transformers.TrainingArguments(str(tmp_path), use_cpu=True, max_steps=6, **options)
        elastic_transformers.Trainer(Model(), arguments, train_dataset=data).train(resume)
        return data.calls

    assert calls(sampling="random") == []
    assert calls() == [0, 1, 2]
    assert calls(str(tmp_path / "checkpoint-3")) == [1, 2]


@pytest.mark.parametrize("data", [Epochs, EpochStream])
def test_fabric_leaves_it_to_the_script(data):
    data = data()
    fabric = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.NAME)
    model = Model()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
    loader = fabric.setup_dataloaders(DataLoader(data))
    for epoch in (4, 9):
        data.set_epoch(epoch)
        for batch in loader:
            fabric.backward(model(**batch)["loss"])
            optimizer.step()
    launched.release_job(fabric.strategy.job)
    assert data.calls == [4, 9]


@pytest.mark.parametrize(("data", "expected"), [(Epochs, []), (EpochStream, [0, 1])])
def test_an_own_loop_tells_only_a_stream_its_passes(data, expected):
    data = data()
    model = Model()
    with joined(model) as job:
        for step in job.steps(DataLoader(data), batches_per_step=2, steps=4):
            for batch in step:
                model(**batch)["loss"].backward()
    assert data.calls == expected
