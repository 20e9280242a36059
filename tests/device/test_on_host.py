"""An understudy never touches the device, and its tensors are there once it has a rank."""

import copy

import pretend
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from elaswave.launch import on_host


def test_tensors_say_where_they_will_be_and_move_there_with_their_hooks():
    device, data = torch.device(pretend.NAME, 0), torch.arange(8.0).view(2, 4)
    before = pretend.counts()
    on_host.begin()
    try:
        on_host.before_move(lambda: None)
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).to(device)
        optimizer, average = torch.optim.Adam(model.parameters()), copy.deepcopy(model)
        model[0].weight.register_hook(torch.zeros_like)
        batch = data.to(device)
        row = batch[1]
        model(batch).sum().backward()
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        there = [batch, row, data.type_as(batch), data.to(batch), torch.ones(2, device=pretend.NAME), batch.double()]
        there += [average[1].running_mean, optimizer.state[model[0].bias]["exp_avg"], model[0].bias.grad]
        here = [data, batch.cpu(), torch.zeros_like(batch, device="cpu"), torch.empty(2, 4).copy_(batch)]
        said = [tensor.device for tensor in (*there, *here)]
        assert pretend.counts() == before
    finally:
        on_host.end(0)
    assert said == [tensor.device for tensor in (*there, *here)] == [device] * 9 + [torch.device("cpu")] * 4
    batch += 1
    assert (row.tolist(), data[1].tolist()) == ([5, 6, 7, 8], [4, 5, 6, 7])
    optimizer.zero_grad()
    model(batch)[0, 0].backward()
    assert not model[0].weight.grad.any()
    assert model[1].bias.grad.any()
    optimizer.step()


def test_an_understudy_waits_for_a_rank_before_it_shards_a_model():
    def wait_for_rank() -> None:
        raise TimeoutError

    on_host.begin()
    try:
        on_host.before_move(lambda: None)
        on_host.before_sharding(wait_for_rank)
        with pytest.raises(TimeoutError):
            init_device_mesh(pretend.NAME, (1,))
    finally:
        on_host.end(0)
