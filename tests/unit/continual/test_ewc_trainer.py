"""EWC under the Trainer measures and trains what plain torch does; in one process, with the steps of three workers."""

import copy

import pytest
import torch
from support.lazy import needs
from support.scripts.continual_script import language_model, trainer_arguments

from elaswave.continual.ewc import ElasticWeights, mean_squares
from elaswave.errors import ConfigError

pytestmark = needs("transformers", "transformers")
STRENGTH = 2000.0


@pytest.fixture(autouse=True)
def _three_workers(monkeypatch, as_in_a_new_process):
    monkeypatch.setenv("ELASWAVE_WORKERS", "3")


def trainer_of(model, data, folder, ewc=None, kind="trainer", **options):
    from elaswave.continual.ewc_trainer import EWCTrainer

    arguments = trainer_arguments(kind, output_dir=str(folder), **options)
    trainer = EWCTrainer(model, arguments, train_dataset=data, ewc=ewc or ElasticWeights(model, STRENGTH))
    trainer.model_accepts_loss_kwargs = False  # otherwise it divides by the labels before they are shifted
    return trainer


def loss_of(model, samples):
    ids = torch.stack([sample["input_ids"] for sample in samples])
    return model(input_ids=ids, labels=ids).loss


def by_autograd(model, samples):
    plain = copy.deepcopy(model).eval()
    return mean_squares(dict(plain.named_parameters()), (loss_of(plain, [sample]) for sample in samples))


@pytest.mark.parametrize("kind", ["trainer", "zero2"])
def test_importances_are_those_of_single_samples_whatever_the_batches_and_the_clipping(tmp_path, kind):
    model, (old, new, _) = language_model()
    expected = by_autograd(model, old[:15])
    before = copy.deepcopy(model.state_dict())
    trainer = trainer_of(model, new, tmp_path, kind=kind, gradient_accumulation_steps=2, dataloader_drop_last=True)
    trainer.measure(old[:15])
    torch.testing.assert_close(trainer.ewc.importances, expected, rtol=1e-4, atol=1e-8)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert trainer.optimizer is None
    assert not trainer.state.log_history
    assert not [*tmp_path.glob("checkpoint-*")]


def test_it_trains_what_the_penalty_in_the_loss_trains_and_its_checkpoints_have_the_importances(tmp_path):
    def without_dropout():
        model, tasks = language_model()
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
        return model, tasks

    plain, (old, new, _) = without_dropout()
    importances = by_autograd(plain, old[:5])
    anchors = copy.deepcopy(plain.state_dict())
    optimizer = torch.optim.AdamW(plain.parameters(), lr=0.01, eps=1e-3, weight_decay=0.0)
    for start in range(0, 18, 6):
        terms = [(importances[name] * (w - anchors[name]).square()).sum() for name, w in plain.named_parameters()]
        optimizer.zero_grad()
        (loss_of(plain, new[start : start + 6]) + STRENGTH / 2 * sum(terms)).backward()
        optimizer.step()

    options = {"train_sampling_strategy": "sequential", "lr_scheduler_type": "constant"}
    options |= {"max_grad_norm": 0.0, "adam_epsilon": 1e-3}
    model, _ = without_dropout()
    trainer = trainer_of(model, new, tmp_path, **options)
    trainer.measure(old[:5])
    trainer.train()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-3, atol=1e-4)

    resumed, _ = without_dropout()
    trainer_of(resumed, new, tmp_path, **options).train(str(tmp_path / "checkpoint-2"))
    torch.testing.assert_close(resumed.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_a_trainer_of_trl_measures_by_its_own_loss_and_counts_no_tokens_for_that(tmp_path):
    trl = pytest.importorskip("trl")
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast

    from elaswave.continual.ewc_trainer import EWCTrainer

    class Mine(EWCTrainer, trl.SFTTrainer):
        pass

    model, (old, _, _) = language_model()
    expected = by_autograd(model, old[:7])
    words = Tokenizer(models.WordLevel({str(number): number for number in range(31)}, unk_token="0"))
    trainer = Mine(
        model,
        trl.SFTConfig(str(tmp_path), per_device_train_batch_size=2, max_steps=2, bf16=False, use_cpu=True),
        train_dataset=Dataset.from_list([{"input_ids": sample["input_ids"].tolist()} for sample in old[:7]]),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0"),
        ewc=ElasticWeights(model, STRENGTH),
    )
    trainer.measure(trainer.train_dataset)
    torch.testing.assert_close(trainer.ewc.importances, expected, rtol=1e-4, atol=1e-8)
    assert not any(values for metrics in trainer._metrics.values() for values in metrics.values())
    trainer.train()
    assert trainer.ewc.penalty() > 0


def test_the_importances_of_another_model_are_refused(tmp_path):
    model, (data, _, _) = language_model()
    with pytest.raises(ConfigError, match="another model"):
        trainer_of(model, data, tmp_path, ElasticWeights(copy.deepcopy(model), STRENGTH)).train()
