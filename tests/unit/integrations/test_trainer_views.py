"""What a Trainer's script sees of its sharding, its tokens and its gradients, and what it is told of these."""

import dataclasses
import pickle
import sys
from contextlib import nullcontext

import pytest
import torch
from support.lazy import Lazy, needs

from elaswave.base.log import Notices, log
from elaswave.errors import NotElastic

pytestmark = needs("dev", "transformers")
adapter = Lazy("elaswave.integrations.transformers")
ROWS = [{"input_ids": torch.full((3,), float(row))} for row in range(8)]


class Net(torch.nn.Linear):
    def forward(self, input_ids):
        return {"loss": super().forward(input_ids[:, :1]).mean()}


@pytest.fixture(autouse=True)
def fresh(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(adapter.role, "_notices", Notices(log))
    yield
    adapter.remove_plugin()


def make(kind=None, **more):
    usual = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 2, "save_strategy": "no"}
    args = adapter.TrainingArguments(use_cpu=True, **usual | more)
    return (kind or adapter.Trainer)(Net(1, 1), args, train_dataset=ROWS)


def test_arguments_and_their_copies_say_that_fsdp_is_on():
    args = adapter.TrainingArguments(use_cpu=True, fsdp="shard_grad_op", fsdp_config={"fsdp_min_num_params": 5})
    for copy in (args, dataclasses.replace(args, seed=1), pickle.loads(pickle.dumps(args))):
        assert not adapter.take_sharding(copy).reshard_after_forward
        assert copy.fsdp is True
        assert copy.fsdp_config["min_num_params"] == 5
        assert copy.fsdp_config["xla"] is False


def test_a_trainer_has_the_plugin_that_it_asks_for_and_not_an_earlier_one():
    plain_args = adapter.TrainingArguments(use_cpu=True)
    trainer = make(fsdp=True, fsdp_config={"reshard_after_forward": False})
    plugin = trainer.accelerator.state.fsdp_plugin
    assert trainer.is_fsdp_enabled is True
    assert plugin.fsdp_version == 2
    assert plugin.reshard_after_forward is False
    assert not adapter.Trainer(Net(1, 1), plain_args).is_fsdp_enabled


@pytest.mark.parametrize("generates", [False, True])
def test_a_trainer_that_says_that_fsdp_is_off_tells_so(generates, capfd):
    class Own(adapter.Trainer):
        def __init__(self, *args, **more):
            super().__init__(*args, **more)
            assert not self.is_fsdp_enabled

    trainer = make(Own, fsdp=True)
    adapter.FsdpState(trainer, adapter.take_sharding(trainer.args), generates=generates).begin_training()
    assert trainer.is_fsdp_enabled != generates
    assert "Own says that FSDP is off" in capfd.readouterr().err


def test_a_late_change_of_the_plugin_is_told(capfd):
    trainer = make(fsdp=True)
    state = adapter.FsdpState(trainer, adapter.take_sharding(trainer.args), generates=False)
    trainer.accelerator.state.fsdp_plugin.reshard_after_forward = False
    state.plugin.note_sharded(trainer.model)
    assert "have no effect: reshard_after_forward\n" in capfd.readouterr().err


@pytest.mark.parametrize("cuts", [False, True])
def test_tokens_are_counted_once_unless_the_batch_has_changed(cuts, capfd):
    class Counting(adapter.Trainer):
        def _track_num_input_tokens(self, inputs):
            sys.stdout.write("counts")
            super()._track_num_input_tokens(inputs)

        def training_step(self, model, inputs, items):
            if cuts:
                inputs["input_ids"] = inputs["input_ids"][:, :2]
            return super().training_step(model, inputs, items)

    trainer = make(Counting, include_num_input_tokens_seen=True)
    trainer.train()
    assert trainer.state.num_input_tokens_seen == len(ROWS) * (2 if cuts else 3)
    assert cuts or capfd.readouterr().out.count("counts") == 4


@pytest.mark.parametrize(("reads", "accumulation"), [(True, 2), (False, 2), (True, 1)])
def test_a_read_of_gradients_that_lack_other_batches_is_refused(reads, accumulation):
    class Clipping(adapter.Trainer):
        def training_step(self, model, *rest):
            loss = super().training_step(model, *rest)
            if reads:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
            return loss

    with pytest.raises(NotElastic, match="read within training_step") if reads and accumulation > 1 else nullcontext():
        make(Clipping, gradient_accumulation_steps=accumulation).train()
    assert "grad" not in vars(torch.nn.Parameter)
