"""What a new worker gets of a Trainer beside the model that it trains."""

from types import SimpleNamespace

import torch
from support.lazy import Lazy
from torch import nn

trainer_state = Lazy("elaswave.integrations.trainer.progress")
callbacks = Lazy("transformers.trainer_callback")
transformers = Lazy("transformers")


def trainer() -> SimpleNamespace:
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    return SimpleNamespace(model=model, model_wrapped=model, reference=nn.Linear(2, 2), judge=nn.Linear(2, 2), name="x")


def test_of_other_models_only_those_that_have_changed_are_sent():
    old, new = trainer(), trainer()
    sent, taken = trainer_state.OtherModules(old), trainer_state.OtherModules(new)
    assert sent.state_dict() == {}
    old.model.weight.data.add_(1)
    old.reference.weight.data.lerp_(old.model.weight.data, 0.5)  # as TRL does, past torch's counters of changes
    assert sent.state_dict().keys() == {"reference"}
    taken.load_state_dict(sent.state_dict())
    assert torch.equal(new.reference.weight, old.reference.weight)


def test_a_new_main_worker_also_opens_the_progress_bar_of_a_library():
    from elaswave.integrations.transformers import _is_built_in

    assert _is_built_in(type("OfLibrary", (callbacks.ProgressCallback,), {})())
    assert not _is_built_in(type("OfScript", (callbacks.TrainerCallback, callbacks.ExportableState), {})())


def test_a_successor_gets_the_norm_and_the_rate_of_the_step_that_it_has_only_replayed(tmp_path):
    def progress():
        arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, report_to=[])
        return trainer_state.Progress(transformers.Trainer(nn.Linear(2, 2), arguments))

    survivor, successor = progress(), progress()
    survivor.last_update = torch.tensor(1.5), 0.25
    successor.last_update = torch.tensor(0.0), 0.25
    successor.load_state_dict(survivor.state_dict())
    assert [*successor.last_update] == [1.5, 0.25]
