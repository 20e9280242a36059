"""A script's handle of its job: what it offers, and that a job trains either layers or a loop."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.errors import ConfigError

TOLD = {"device", "is_main", "loss", "member", "rank", "size", "step"}
OF_LOOPS = {"keep", "mesh", "on_main", "on_stop", "position", "resume_epoch", "save", "share", "steps"}
OF_LAYERS = {"attempts", "pipeline", "shard"}
QUIET = "--run.progress=false"


def quiet() -> ew.Config:
    return ew.load_config(None, [QUIET])


def test_it_offers_what_the_manual_names():
    with ew.join(quiet()) as job:
        assert {name for name in dir(job) if not name.startswith("_")} == TOLD | OF_LOOPS | OF_LAYERS
        assert job.step == 0
        assert job.rank == 0
        assert job.is_main is True


def test_a_job_trains_either_layers_or_a_loop():
    net, data = nn.Sequential(nn.Linear(2, 1)), TensorDataset(torch.ones(4, 2), torch.ones(4, 1))
    with ew.join(quiet()) as job:
        job.keep(net)
        with pytest.raises(ConfigError, match=r"either layers .* or a loop of your own"):
            job.pipeline(net, data, loss=nn.MSELoss(reduction="sum"))


def test_around_the_training_of_layers_calls_work_or_are_refused(tmp_path):
    net, data = nn.Sequential(nn.Linear(2, 1)), TensorDataset(torch.ones(8, 2), torch.ones(8, 1))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    sizes = ["--training.steps=1", "--training.train_batch_size=2", "--training.micro_batch_size=1"]

    def use(why: str, *refused) -> None:
        assert job.on_main(lambda: 3) == 3
        job.save(tmp_path / "value.pt", why)
        assert torch.load(tmp_path / "value.pt") == why
        for call in (job.attempts, lambda: job.shard(optimizer, net), *refused):
            with pytest.raises(ConfigError, match=why):
                call()

    with ew.join(ew.load_config(None, ["--run.progress=false", *sizes])) as job:
        use(r"call job.pipeline\(model, dataset\) first")
        model = job.pipeline(net, data, loss=nn.MSELoss())
        sharded = job.shard(optimizer, model)
        for attempt in job.attempts():
            with attempt:
                assert model.eval().train() is model
                model.forward_backward(attempt.micro_batches)
                sharded.step()
        use("has ended", lambda: job.pipeline(net, data))
    use("has ended", lambda: job.pipeline(net, data))


@pytest.mark.parametrize("habit", ["forgets", "breaks in the block", "breaks after the block", "skips once"])
def test_attempts_without_a_step_are_an_error_unless_the_script_goes_on(habit):
    net, data = nn.Sequential(nn.Linear(2, 1)), TensorDataset(torch.ones(8, 2), torch.ones(8, 1))
    sizes = ["--training.steps=3", "--training.train_batch_size=2", "--training.micro_batch_size=1"]
    error = pytest.raises(ConfigError, match=r"step 2.*`step\(\)` of the handle that job.shard")
    with error if habit == "forgets" else nullcontext(), ew.join(ew.load_config(None, [QUIET, *sizes])) as job:
        model = job.pipeline(net, data, loss=nn.MSELoss())
        sharded = job.shard(torch.optim.SGD(net.parameters(), lr=0.1), model)
        for count, attempt in enumerate(job.attempts()):
            with attempt:
                if count == 1 and habit == "breaks in the block":
                    break
                model.forward_backward(attempt.micro_batches)
                if count == 0 or (count > 1 and habit == "skips once"):
                    sharded.step()
            if count == 1 and habit == "breaks after the block":
                break
    assert job.step == (3 if habit == "skips once" else 1)


def test_it_may_be_left_without_training():
    with ew.join(quiet()) as job:
        pass
    assert not job.member.has_finished
    with pytest.raises(ZeroDivisionError), ew.join(quiet()):
        _ = 1 / 0


def test_the_package_lists_its_names_and_has_no_others():
    assert dir(ew) == sorted(ew.__all__)
    with pytest.raises(AttributeError) as caught:
        ew.jion  # noqa: B018
    assert caught.value.name == "jion"
