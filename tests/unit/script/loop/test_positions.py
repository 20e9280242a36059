"""What a script changes between epochs counts in the next one, its seed counts, and resumed runs go on at a batch."""

import random

import pytest
import torch
from support.alone import joined
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import elaswave
from elaswave.errors import ConfigError


def run(loader, *settings, keep=(), stop=None, **length):
    """Train nothing, and return the steps with the values of their batches."""
    net = nn.Linear(1, 1)
    found = []
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false", *settings])) as job:
        job.keep(net, torch.optim.SGD(net.parameters(), lr=0.0), *keep)
        for step in job.steps(loader, **length):
            seen = []
            for (x,) in step:
                net(x).mean().backward()
                seen += x.flatten().tolist()
            found.append((step, seen[-len(step.batches) :]))
            if step.number == stop:
                break
    return found


class Images(Dataset):
    mosaic = 1.0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return (torch.tensor([self.mosaic]),)


@pytest.mark.parametrize("persistent", [False, True])
def test_loader_processes_see_what_the_script_changes_between_epochs(persistent):
    data, net, seen = Images(), nn.Linear(1, 1), []
    loader = DataLoader(data, 2, num_workers=1, persistent_workers=persistent)
    with joined(net) as job:
        for step in job.steps(loader, batches_per_step=2, epochs=3):
            for (x,) in step:
                net(x).mean().backward()
                step.log(mosaic=x.mean())
            seen.append(step["mosaic"])
            data.mosaic -= step.epoch  # unchanged after the first epoch
    assert seen == [1.0, 1.0, 0.0]


def test_loader_processes_that_persist_go_on_in_the_next_epoch():
    data = TensorDataset(torch.arange(6.0).view(6, 1))
    steps = run(DataLoader(data, 2, num_workers=1, persistent_workers=True), batches_per_step=3, epochs=3)
    assert [one.epoch for one, _ in steps] == [0, 1, 2]


class Filled:
    """A batch sampler with 3 or 4 batches, and no length."""

    def __init__(self):
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter([[0, 1], [2, 3], [4], [5]] if self.epoch % 2 else [[0, 1], [2, 3], [4, 5]])


def test_every_sample_is_used_in_epochs_of_different_length():
    data = TensorDataset(torch.arange(6.0).view(6, 1))
    steps = run(DataLoader(data, batch_sampler=Filled()), batches_per_step=3, epochs=3)
    assert [(one.epoch, len(one.batches), one.ends_epoch) for one, _ in steps] == [
        (0, 3, True), (1, 3, False), (1, 1, True), (2, 3, True)
    ]  # fmt: skip


def order(seed, *settings):
    torch.seed() if seed is None else torch.manual_seed(seed)
    steps = run(DataLoader(TensorDataset(torch.arange(8.0).view(8, 1)), shuffle=True), *settings)
    return [value for _, seen in steps for value in seen], torch.initial_seed()


def test_the_seed_of_the_script_decides_the_order_unless_the_config_does():
    (one, seed), (other, _) = order(1), order(2)
    assert one != other
    assert seed == 1  # a script that saves the states of generators saves its seed with them
    assert order(1)[0] == one
    assert order(1, "--training.seed=3")[0] == order(2, "--training.seed=3")[0]
    assert order(None)[0] == order(None)[0]  # torch's own seed differs in each process


@pytest.mark.parametrize("is_old", [False, True])
def test_a_run_goes_on_at_the_next_batch_with_steps_of_another_size_and_its_own_seed(tmp_path, is_old):
    def part(seed, per_step, **more):
        torch.manual_seed(seed)
        loader = DataLoader(TensorDataset(torch.arange(16.0).view(16, 1)), shuffle=True)
        settings = "--checkpoint.every_steps=2", f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto"
        settings += ("--elasticity.script_state=off",)  # so that a part has its own steps only
        steps = run(loader, *settings, batches_per_step=per_step, epochs=2, **more)
        return [value for _, seen in steps for value in seen]

    found = part(0, 3, stop=2)
    if is_old:  # the first release with loops counted steps only
        path = tmp_path / "step-00000002" / "kept.pt"
        state = torch.load(path)
        del state["place"]
        torch.save(state, path)
    found += part(1, 4)
    assert [sorted(found[:16]), sorted(found[16:])] == [list(range(16))] * 2


def test_code_before_the_batches_draws_what_belongs_to_the_step():
    net, drawn = nn.Linear(1, 1), []
    loader = DataLoader(TensorDataset(torch.ones(4, 1)))
    for noise in (0, 3):
        with joined(net) as job:
            for step in job.steps(loader):
                drawn.append((random.random(), float(torch.rand(()))))
                for (x,) in step:
                    net(x).mean().backward()
                random.seed(noise * step.number)
    assert drawn[:4] == drawn[4:]
    assert len(set(drawn)) == 4


def test_a_script_can_ask_for_the_number_of_steps():
    net = nn.Linear(1, 1)
    with joined(net) as job:
        loader = DataLoader(TensorDataset(torch.ones(10, 1)))
        steps = job.steps(loader, batches_per_step=4, epochs=2)
        assert len(steps) == 6
        assert len(job.steps(loader, steps=5)) == 5
        assert len([batch for step in steps for batch in step]) in (20, 21)


def test_a_resume_within_an_epoch_may_change_the_batches_per_step_but_not_their_size(tmp_path):
    data = TensorDataset(torch.arange(16.0).view(16, 1))
    run(DataLoader(data, 2), f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=2", steps=2)
    resume = f"--checkpoint.resume={tmp_path}"
    assert run(DataLoader(data, 2), resume, batches_per_step=2, steps=3)[-1][0].batches == range(2, 4)
    with pytest.raises(ConfigError, match="within an epoch of batches of 2"):
        run(DataLoader(data, 4), resume, steps=3)
