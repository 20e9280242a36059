"""`model.module` is the model wherever a framework would have wrapped it, and nothing else sees a wrapper."""

import copy
import io
import os

import pytest
import torch
from support.lazy import Lazy
from torch import nn

from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched

elastic_accelerate, elastic_lightning, elastic_transformers = (
    Lazy(f"elaswave.integrations.{name}") for name in ("accelerate", "lightning", "transformers")
)
lightning, transformers = Lazy("lightning"), Lazy("transformers")


class Net(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, x):
        return {"loss": super().forward(x).sum()}


class Holder(nn.Module):
    def __init__(self):
        super().__init__()
        self.module = nn.Linear(1, 1)

    def forward(self, x):
        return self.module(x)


@pytest.fixture
def accelerator(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    accelerator = elastic_accelerate.Accelerator(cpu=True)
    yield accelerator
    accelerator.end_training()


def test_a_prepared_model_is_its_own_module(accelerator):
    plain = Net()
    model = accelerator.prepare(plain)
    assert model.module is plain
    assert torch.compile(model).module is plain
    assert model.module(torch.ones(1)) == plain(torch.ones(1))
    assert [*model.state_dict()] == [*model.module.state_dict()] == ["weight", "bias"]


def test_code_that_asks_finds_no_wrapper(accelerator):
    model = accelerator.prepare(Net())
    assert not hasattr(model, "module")
    assert getattr(model, "module", None) is None
    assert accelerator.unwrap_model(model) is model
    assert transformers.modeling_utils.unwrap_model(model, recursive=True) is model


def test_other_models_of_the_class_have_no_module(accelerator):
    model = accelerator.prepare(Net())
    file = io.BytesIO()
    torch.save(model, file)
    for other in (Net(), copy.deepcopy(model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        with pytest.raises(AttributeError, match="'Net' object has no attribute 'module'"):
            _ = other.module


def test_a_submodule_of_that_name_stays_and_a_script_that_reads_it_is_refused(accelerator):
    model = accelerator.prepare(Holder())
    (submodule,) = model.children()
    x = torch.ones(1)
    assert model(x) == torch.compile(model, backend="eager", fullgraph=True)(x) == submodule(x)
    with pytest.raises(NotElastic, match=r"at test_wrapped_models\.py:"):
        _ = model.module


def test_a_frozen_model_would_not_be_wrapped(accelerator):
    model = accelerator.prepare(Holder().requires_grad_(False))
    assert isinstance(model.module, nn.Linear)


def test_the_trainer_passes_a_model_with_a_module(tmp_path):
    class Trainer(elastic_transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return model.module(**inputs)["loss"]

    arguments = transformers.TrainingArguments(str(tmp_path), max_steps=1, save_strategy="no", use_cpu=True)
    trainer = Trainer(Net(), arguments, train_dataset=[{"x": torch.ones(1)}] * 8)
    assert trainer.train().global_step == 1
    assert trainer.model_wrapped.module is trainer.model


@pytest.mark.filterwarnings("ignore")
def test_lightning_and_fabric_have_a_module(monkeypatch):
    class Model(Lazy("lightning.pytorch.demos.boring_classes").BoringModel):
        def on_train_batch_end(self, *_):
            self.unwrapped = [self.trainer.model.module, self.trainer.strategy.model.module]

    model = Model()
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(strategy=elastic_lightning.NAME, max_steps=1, **options).fit(model)
    assert model.unwrapped == [model, model]

    fabric = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.FabricStrategy())
    holder = Holder()
    assert fabric.setup(holder).module is holder
    launched.release_job(fabric.strategy.job)
    monkeypatch.setenv("WORLD_SIZE", "1")
    fabric.strategy.teardown()
    assert "WORLD_SIZE" in os.environ, "a later job needs the launcher's variables"
