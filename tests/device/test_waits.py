"""How often the host waits for the device in a step, whatever the number of its parameters and micro-batches."""

import pretend
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device_copies import copy_to_device
from elaswave.lab.bench.parts.accelerator_checks import CONTENDERS, LAYERS, LOOP, PLAIN, step

DEVICE = torch.device("pretend", 0)


@pytest.mark.parametrize("contender", CONTENDERS)
def test_no_wait_is_hidden_in_an_operation(contender: str):
    assert step(DEVICE, contender, small=True)["host_waits"] == 0


@pytest.mark.parametrize(("contender", "most"), [(PLAIN, 0), (LOOP, 1), (LAYERS, 2)])
def test_the_device_runs_out_of_work_at_votes_and_at_the_commit_of_layers_only(
    contender: str, most: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(torch.get_device_module(DEVICE), "host_waits", lambda: pretend.counts().drains)
    found = step(DEVICE, contender, small=True)["host_waits"]
    assert found is not None
    assert found <= most


@pytest.mark.parametrize(("numerics", "most"), [("exact", 1), ("fast", 1)])
def test_statistics_and_logged_numbers_are_read_with_the_rest(numerics: str, most: int):
    model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(9)))
    counts = []
    with ew.join(ew.load_config(None, ["--run.progress=false", f"--training.numerics={numerics}"])) as job:
        model.to(job.device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        job.keep(model, optimizer)
        for one in job.steps(DataLoader(torch.randn(32, 4), 4), batches_per_step=4, epochs=2):
            for x in one:
                loss = model(copy_to_device(x, job.device)).square().sum()
                loss.backward()
                one.log(loss=loss)
            optimizer.step()
            counts.append(pretend.counts())
    assert counts[-1].waits == counts[-2].waits
    assert counts[-1].drains - counts[-2].drains <= most
