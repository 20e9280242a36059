"""What scripts do with a sharded model gives torch's result, or is refused by name; in one process."""

from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_optimizer_state_dict, set_optimizer_state_dict
from torch.distributed.fsdp import DataParallelMeshDims, fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.distributed.tensor import DTensor, Shard, distribute_module
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.cli.main import main
from elaswave.engines.selection import engine_of, sharded_engine
from elaswave.engines.sharded.fsdp.unit_collectives import AllGather, ReduceScatter
from elaswave.engines.sharded.gathered_parameters import gathered
from elaswave.errors import ConfigError
from elaswave.job import loop_of

pytestmark = pytest.mark.usefixtures("as_in_a_new_process")
DATA = TensorDataset(torch.randn(64, 9, generator=torch.Generator().manual_seed(0)))


@pytest.fixture
def job():
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        yield job


def make(**options):
    model = fully_shard(nn.Linear(9, 5))
    return model, torch.optim.AdamW(model.parameters(), **options)


def train(job, model, optimizer, *, in_batch=lambda: None, in_step=lambda step: None, steps=2):
    job.keep(model, optimizer)
    for step in job.steps(DataLoader(DATA, 4), batches_per_step=2, steps=steps):
        for (x,) in step:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            in_batch()
        in_step(step)
        optimizer.step()


@contextmanager
def refused(match):
    with pytest.raises(ConfigError, match=match), ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        yield job


@pytest.mark.parametrize(
    ("habit", "match"),
    [
        (lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.1), "after that loop"),
        (lambda model: model.weight.grad.data.clamp_(-1, 1), "after that loop"),
        (lambda model: model.weight.grad.to_local(), "after that loop"),
        (lambda model: model.zero_grad(), "after that loop"),
        (lambda model: model.weight.square().sum().backward(), "after that loop"),
        (lambda model: dist.all_reduce(torch.ones(1)), r"use step\.weigh"),
    ],
)
def test_what_one_batch_can_not_do_is_refused(habit, match):
    with refused(match) as job:
        model, optimizer = make()
        train(job, model, optimizer, in_batch=lambda: habit(model))


def test_a_save_after_an_error_has_ended_the_job_is_written(tmp_path):
    with refused("after that loop") as job:
        model, optimizer = make()
        train(job, model, optimizer, in_batch=model.zero_grad)
    dcp.save({"value": torch.ones(2)}, checkpoint_id=tmp_path)
    dcp.load(loaded := {"value": torch.zeros(2)}, checkpoint_id=tmp_path)
    assert loaded["value"].tolist() == [1, 1]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_script_that_has_sharded_nothing_saves_as_with_torch(job, tmp_path):
    engine_of(job.member, sharded_engine())  # as for a script that has imported `fully_shard`
    model = nn.Linear(9, 5)

    def save(step):
        dcp.save(model.state_dict(), checkpoint_id=tmp_path, no_dist=True)

    train(job, model, torch.optim.SGD(model.parameters()), in_step=save, steps=1)
    assert loop_of(job).engine.computes_alone
    assert (tmp_path / ".metadata").exists()


def test_a_save_before_the_first_loop_is_refused_as_it_would_write_nothing(tmp_path):
    with refused("save in the first step") as job:
        model, optimizer = make()
        job.keep(model, optimizer)
        dcp.save(model.state_dict(), checkpoint_id=tmp_path)


def test_a_penalty_on_the_local_shards_is_refused():
    with refused("compute that in forward") as job:
        model, optimizer = make()
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(DATA, 4)):
            for (x,) in step:
                penalty = model.bias.full_tensor().square().sum()
                (model(x).mean() + penalty).backward()


@pytest.mark.parametrize(("reduces", "match"), [(False, "return its to_local"), (True, "compute it of to_local")])
def test_with_dp_mesh_dims_a_mean_over_the_batches_of_all_workers_is_refused(reduces, match):
    class Spanning(nn.Linear):
        def forward(self, x):
            output = super().forward(DTensor.from_local(x, self.weight.device_mesh, [Shard(0)]))
            return output.mean().to_local() if reduces else output

    with refused(match) as job:
        mesh = job.mesh()["dp"]
        model = distribute_module(Spanning(9, 5), mesh)
        fully_shard(model, mesh=mesh, dp_mesh_dims=DataParallelMeshDims(shard="dp"))
        train(job, model, torch.optim.AdamW(model.parameters()))


def test_a_checkpoint_has_the_parameters_and_not_what_hooks_compute_of_them(job, tmp_path):
    def on_save(module, state, *_):
        state["renamed"] = state.pop("weight") * 2

    def on_load(module, state, *_):
        state["weight"] = state.pop("renamed") / 2

    model, optimizer = make()
    model.register_state_dict_post_hook(on_save)
    model.register_load_state_dict_pre_hook(on_load)
    train(job, model, optimizer)
    job.save(tmp_path / "checkpoint")
    assert main(["export", str(tmp_path / "checkpoint"), str(tmp_path / "model.safetensors")]) == 0
    weight = load_file(tmp_path / "model.safetensors")["weight"]
    assert torch.equal(weight, model.weight.full_tensor())
    assert "renamed" in model.state_dict()


def test_the_state_of_fsdp_is_none_of_the_values_of_the_script(job):
    """It differs by rank, and a new worker must keep its own."""
    model, optimizer = make()
    train(job, model, optimizer)
    holders = {
        type(value.holder.thing) for value in loop_of(job).script.small_values(0).by_path.values() if value.holder
    }
    assert type(model) in holders
    assert not [kind for kind in holders if issubclass(kind, (FSDPParamGroup, AllGather, ReduceScatter))]


def test_an_average_that_is_not_registered_is_refused_in_the_second_step():
    with refused(r"shape \(5, 9\).* give that to job\.keep") as job:
        model, optimizer = make()
        average = model.weight.detach().clone()
        train(job, model, optimizer, in_step=lambda step: average.lerp_(model.weight.detach(), 0.1))


def test_one_that_begins_later_is_named_but_ends_no_training(job, capsys):
    model, optimizer = make()
    start, late = model.weight.detach().clone(), []

    def average(step):
        if step.number > 1:
            late[:] = [model.bias.detach() + sum(late)]

    train(job, model, optimizer, in_step=average, steps=5)
    assert capsys.readouterr().err.count("a tensor of shape (5,) is sharded") == 1
    assert float((model.weight.detach() - start).norm()) > 0


def test_norms_and_sums_are_those_of_unsharded_tensors(job):
    model, optimizer = make()
    train(job, model, optimizer)
    weight = model.weight.detach()
    for compute in (
        *(lambda x, order=order: x.norm(order) for order in (0, 1, 2, 3.5, torch.inf)),
        lambda x: x.norm(dim=1),
        lambda x: x.double().norm(),
        lambda x: (x * 1e-30).double().sum(),
        lambda x: x.bfloat16().mean(),
        lambda x: (x / 0).sum(),
        lambda x: (x > 0).sum(),
        lambda x: nn.utils.get_total_norm([x, x * 3]),
    ):
        expected = compute(weight.full_tensor())
        torch.testing.assert_close(compute(weight).full_tensor(), expected, equal_nan=True)


def test_an_optimizer_that_torch_has_saved_unsharded_is_loaded_again(job):
    model, optimizer = make()
    train(job, model, optimizer)
    unsharded = StateDictOptions(full_state_dict=True)
    saved, fresh = get_optimizer_state_dict(model, optimizer, options=unsharded), torch.optim.AdamW(model.parameters())
    job.keep(fresh)
    model.zero_grad()
    set_optimizer_state_dict(model, fresh, saved, options=unsharded)
    assert torch.equal(fresh.state[model.bias]["exp_avg"].full_tensor(), saved["state"]["bias"]["exp_avg"])


def test_a_gathered_parameter_is_unsharded_and_takes_no_gradient():
    with refused("would lose the gradient of a gathered parameter") as job:
        model, optimizer = make()

        def use(step):
            expected = model.weight.full_tensor()
            with gathered(job.member.engine, [model.weight], main_modifies=False):
                assert torch.equal(model.weight.full_tensor(), expected)
                model.weight.sum().backward()

        train(job, model, optimizer, in_step=use)


def test_before_the_steps_workers_may_meet_but_not_communicate(job):
    job.keep(*make())
    dist.barrier()
    with pytest.raises(ConfigError, match=r"communicates before job\.steps"):
        dist.all_reduce(torch.ones(1))


@pytest.mark.parametrize(("workers", "lost"), [(1, set()), (2, {"mean"})])
def test_a_resume_loses_a_tensor_that_belongs_to_the_shard_of_one_of_several_workers(job, workers, lost):
    train(job, *make())
    loop_of(job).engine.script_tensors.resume({"of_shards": [workers, ["mean"]]})
    assert loop_of(job).script.changes.lost == lost
    loop_of(job).script.changes.lost.clear()
