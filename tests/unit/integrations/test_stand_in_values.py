"""A result that a script makes of a value which its rank didn't have fails the job; an unused such value doesn't."""

from importlib import import_module
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.overrides import handle_torch_function, has_torch_function
from torch.utils.data import DataLoader

from elaswave.core.ending import failures_at_exit
from elaswave.errors import NotElastic
from elaswave.integrations.interface import divided_work, framework_seed
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.ranks.stale_tensors import StaleTensors

accelerate = Lazy("accelerate.data_loader")


@pytest.fixture
def behind_backward():
    model = nn.Linear(2, 2)
    model(torch.ones(2)).sum().backward()
    stale = StaleTensors(1, 5)
    stale.mark([*model.parameters(), *(weight.grad for weight in model.parameters())], "gradients")
    yield model, stale
    stale.stop()


def store_entry(model):
    norms = torch.zeros(2)
    norms[0] = model.bias.grad.norm()
    return norms.tolist()


@pytest.mark.parametrize(
    "line",
    [
        lambda model: model.weight.grad.norm().item(),
        lambda model: f"{nn.utils.clip_grad_norm_(model.parameters(), 1.0):.3f}",
        lambda model: str(model(torch.ones(2))),
        lambda model: model.bias.detach().numpy(),
        store_entry,
    ],
)
def test_a_number_that_comes_from_stale_tensors_fails_the_job(line, behind_backward):
    line(behind_backward[0])
    (why,) = failures_at_exit.values()
    assert f"rank 1 has computed a value at {__file__}:" in why


def test_clipping_updating_and_reading_other_tensors_fail_no_job(behind_backward):
    model, stale = behind_backward
    assert nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite()
    torch.optim.Adam(model.parameters()).step()
    assert (torch.ones(model.weight.shape).sum().item(), len(model.bias)) == (4, 2)
    stale.clear(model.parameters())
    model.weight.norm().item()
    stale.stop()
    model.weight.grad.norm().item()
    assert not failures_at_exit
    assert stale.lacking_in([model.weight.grad]) == "gradients"


def test_a_join_within_a_collective_leaves_no_mode_behind(behind_backward):
    model, stale = behind_backward
    handle_torch_function(lambda _: stale.stop(), [model.bias], model.bias)
    model.bias.sum().item()
    stale.stop()
    assert not failures_at_exit
    assert not has_torch_function([model.bias])


def test_a_new_worker_names_what_it_has_drawn_and_not_been_sent(tmp_path):
    def setup(seed, rank):
        drawn = torch.randn(8, generator=torch.Generator().manual_seed(seed))
        script = SimpleNamespace(seed=seed, noise=drawn, average=drawn + 1, of_rank=torch.full([2], rank))
        return script, SimpleNamespace(script=SimpleNamespace(roots=lambda: {"script": script}, kept_ids=set))

    for rank in 0, 1:
        framework_seed._leave_digests(tmp_path / "seed-1", setup(1, rank)[1])
    script, loop = setup(2, 1)
    of_setup = framework_seed._digests_in(loop)
    script.average.zero_()
    framework_seed._check_drawn(tmp_path / "seed-1", of_setup, loop)
    assert [*failures_at_exit.values()] == [framework_seed.DRAWN.format(paths="script.noise")]


@pytest.fixture
def evaluation(monkeypatch):
    """The loader of a Trainer's rank, which has two of four batches, and the state of its job."""
    job = SimpleNamespace(is_divided=True, may_fall_back=False, inexact=[])
    world = SimpleNamespace(place=ScriptRegion.OUTSIDE, imitated=None, is_repeating=False)
    world.collectives = SimpleNamespace(note_inexact=job.inexact.append)
    monkeypatch.setattr(divided_work, "divides_loop", lambda _: job.is_divided)
    monkeypatch.setattr(divided_work, "rank_for_loop", lambda *_: None)
    monkeypatch.setattr(divided_work, "this_worker", job)
    for name, value in {"world": world, "role": mock.Mock()}.items():
        monkeypatch.setattr(f"elaswave.integrations.trainer.loaders.{name}", value)
    monkeypatch.setattr("elaswave.integrations.interface.loops.prepared_loader.is_of_script", lambda _: True)
    loaders = import_module("elaswave.integrations.trainer.loaders")
    whole = DataLoader(range(4))
    loader = loaders._as(loaders.EvaluationLoader, accelerate.prepare_data_loader(whole, None, 2, 0))
    vars(loader)[loaders.ORIGIN] = loaders.Origin(whole, loaders._settings_of(loader))
    return loader, job


def test_a_length_that_was_a_share_is_not_used_with_all_batches(evaluation):
    loader, job = evaluation
    length = len(loader)
    job.is_divided = False
    assert (length, sum(1 for _ in loader), len(job.inexact)) == (2, 4, 1)
    job.may_fall_back = True
    with pytest.raises(NotElastic, match="one rank's share"):
        next(iter(loader))


def test_a_length_that_is_asked_for_each_loop_is_right(evaluation):
    loader, job = evaluation
    lengths = []
    for job.is_divided in True, False:
        lengths.append(len(loader))
    assert (lengths, sum(1 for _ in loader), job.inexact) == ([2, 4], 4, [])
