"""A model of FSDP2 is resharded in place, for any number of workers; the others are pretended."""

from functools import partial
from operator import call
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from elaswave.engines.sharded import torch_patches
from elaswave.engines.sharded.collectives.fsdp_collectives import FSDPReduceScatter
from elaswave.engines.sharded.collectives.process_group import JobGroup
from elaswave.engines.sharded.fsdp.default_group import leave_group, make_group
from elaswave.engines.sharded.fsdp.dtensors import gradient_of, shard_rows
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, dtensor_specs_of, reshard_units
from elaswave.engines.sharded.fsdp.meshes import Meshes, find_unregistered_and_meshes, grid_of
from elaswave.engines.sharded.fsdp.unit_collectives import pack_gradients_unwidened, replace_collectives, skip_gathers
from elaswave.engines.sharded.fsdp.units import units_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.block_buffers import BlockBuffers
from elaswave.errors import ConfigError
from elaswave.integrations.sharding.to_main import gather_to_main
from elaswave.script.replay.shortcuts import give_zero_gradients, give_zero_moments
from elaswave.state.placeholders import ShardedTensorInfo

PRIVATE = {
    "FSDPParam": {"mesh_info", "_shard_mesh", "_spmd_mesh", "_spmd_placements", "_sharding_spec", "_orig_size"}
    | {"sharded_size", "padded_sharded_param_size", "_sharded_param_data", "sharded_param", "all_gather_outputs"}
    | {"fsdp_placement", "is_dtensor", "pin_memory", "_unsharded_param", "orig_dtype", "mp_policy"},
    "FSDPParamGroup": {"modules", "fsdp_params", "mesh_info", "post_forward_mesh_info", "reduce_grads"} | {"device"},
    "FSDPState": {"_is_root", "_fsdp_param_groups"},
}


class Engine(SimpleNamespace):
    """Groups refer to theirs weakly."""


ENGINES = []


def join(rank: int, size: int, mp_size: int = 1) -> None:
    status = SimpleNamespace(is_computing=False, has_asked_for_main=False)
    loop = SimpleNamespace(replay=SimpleNamespace(is_on=False), status=status)
    grid = Grid(shards=size // mp_size, mp_size=mp_size)
    parts = {"snapshot_overlap": SimpleNamespace(must_wait=False), "unsharded_tensors": SimpleNamespace(writes=False)}
    parts["collectives"] = SimpleNamespace(check_not_ended=lambda what: None)
    ENGINES.append(Engine(loop=loop, grid=grid, **parts, can_communicate=False, has_begun=True))
    make_group(JobGroup(ENGINES[-1], rank, size))


@pytest.fixture(autouse=True)
def _leaves_no_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


class Known(AllGather):
    """Gathers the weights that the pretended others have, too."""

    def __init__(self, unit, weights):
        self._unit, self._weights = unit, weights

    def allocate(self, size, *, dtype, device):
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, group, async_op=False):
        parts = []
        for rank in range(group.size()):
            for one in self._unit.fsdp_params:
                unsharded = self._weights[id(one)]
                rows = shard_rows(len(unsharded), group.size(), rank)
                padded = torch.zeros(one.padded_sharded_param_size)
                padded[: len(rows)] = unsharded[rows.start : rows.stop]
                parts.append(padded.view(-1))
        found = torch.cat(parts)
        assert torch.equal(found.view(group.size(), -1)[group.rank()], input_tensor)
        output_tensor.copy_(found)


def test_a_discarded_batch_runs_all_hooks_but_neither_gathers_nor_packs():
    join(1, 2)
    model = nn.Linear(3, 4, bias=False)
    weights = model.weight.detach()[2:].repeat(2, 1)
    fully_shard(model, reshard_after_forward=True)
    ((_, unit),) = units_of([model])
    gather = Mock(return_value=None, allocate=torch.zeros)
    add = Mock(return_value=False)
    buffers = Mock(BlockBuffers, empty=lambda size, *_: torch.full((size,), 7.0))
    reduce = FSDPReduceScatter(unit, add, buffers, lambda: True)
    replace_collectives(unit, gather, reduce, reduce.after_reduction)
    model.unshard()
    model.reshard()
    skip_gathers(unit, lambda: True)
    inputs = torch.randn(3, requires_grad=True)
    model(inputs).sum().backward()
    assert gather.call_count == 1
    assert add.call_args.args[1].eq(7).all()
    assert torch.allclose(inputs.grad, weights.sum(0))
    assert not model.weight.grad.to_local().any()
    leave_group()


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_a_replay_gives_adam_the_state_that_its_step_would(kind):
    join(1, 2)
    model = fully_shard(nn.Linear(3, 4))
    give_zero_gradients([model.weight])
    given, stepped = kind(model.parameters()), kind(model.parameters())
    stepped.step()
    assert give_zero_moments(given)
    assert repr(given.state_dict()) == repr(stepped.state_dict())
    assert not give_zero_moments(stepped)
    assert not give_zero_moments(kind(model.parameters(), amsgrad=True))
    leave_group()


def test_parameters_and_what_they_are_gathered_in_stay_the_same_objects():
    join(1, 4)
    model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3, bias=False), nn.LayerNorm(3))
    x, unsharded = torch.randn(2, 5), [one.detach().clone() for one in model.parameters()]
    expected = model(x)
    fully_shard(model[0])
    fully_shard(model)
    ((_, first), (_, second)) = units = units_of([model])
    parts = [*second.fsdp_params, *first.fsdp_params]
    weights = {id(one): value for one, value in zip(parts, unsharded, strict=True)}
    for module, unit in units:
        module.set_custom_all_gather(Known(unit, weights))
    optimizer, before, gathered = torch.optim.SGD(model.parameters()), [*model.parameters()], None
    meshes = Meshes()
    meshes.learn(find_unregistered_and_meshes(units)[1], units, grid_of(units))
    for rank, size in ((1, 4), (2, 3), (0, 1), (4, 5), (1, 4)):
        join(rank, size)
        meshes.renew(Grid(shards=size), rank)
        reshard_units(units)
        kinds = dtensor_specs_of(units)
        for one in parts:
            rows = shard_rows(one._orig_size[0], size, rank)
            own = dtensor_for(
                weights[id(one)][rows.start : rows.stop], ShardedTensorInfo(one._orig_size, torch.float32), kinds
            )
            with torch.no_grad():
                one.sharded_param.copy_(own)
        assert torch.equal(model(x), expected)
        for part in parts:  # torch keeps what it has worked out for a gradient
            gradient = gradient_of(part, torch.zeros(part.sharded_size))
            assert gradient._spec is part._sharding_spec
        now = [one._unsharded_param for one in parts]
        assert gathered is None or all(one is two for one, two in zip(now, gathered, strict=True))
        gathered = now
        model.reshard()
        assert all(one is two for one, two in zip(model.parameters(), before, strict=True))
        assert all(one is two for one, two in zip(optimizer.param_groups[0]["params"], before, strict=True))


def test_a_script_may_destroy_a_group_that_it_has_made():
    join(0, 2)
    for _ in range(2):
        group = dist.new_group([0])
        assert dist.get_world_size(group) == 1
        dist.destroy_process_group(group)
    assert dist.get_world_size() == 2


def test_the_private_fields_of_torch_that_are_used_exist():
    join(0, 2)
    model = nn.Linear(4, 4)
    fully_shard(model)
    model.unshard()
    ((module, unit),) = units_of([model])
    known = {type(one).__name__: one for one in (unit.fsdp_params[0], unit, module._get_fsdp_state())}
    missing = {name: sorted(one for one in names if not hasattr(known[name], one)) for name, names in PRIVATE.items()}
    assert missing == {name: [] for name in PRIVATE}
    assert unit.fsdp_params[0].sharded_param._local_tensor.shape == (2, 4)


def test_gradients_are_reduced_unwidened_only_where_that_changes_no_value():
    join(0, 2)
    narrow = {"param_dtype": torch.bfloat16}
    cases = [(narrow, True), (narrow | {"reduce_dtype": torch.float32}, True), ({}, False)]
    cases.append((narrow | {"reduce_dtype": torch.float16}, False))
    cases.append((narrow | {"param_dtype_override_fn": lambda p: p.dtype if p.ndim == 1 else None}, False))
    for options, is_unwidened in cases:
        model = nn.Linear(4, 4)
        fully_shard(model, mp_policy=MixedPrecisionPolicy(**options))
        ((_, unit),) = units_of([model])
        pack_gradients_unwidened(unit)
        model.unshard()
        assert (unit._reduce_dtype is torch.bfloat16) is is_unwidened, options


def test_what_can_not_be_resharded_is_refused_by_name():
    join(0, 4)
    columns, number = nn.Linear(4, 4), nn.Linear(4, 4)
    fully_shard(columns, shard_placement_fn=lambda one: torch.distributed.tensor.Shard(one.ndim - 1))
    with pytest.raises(ConfigError, match="leave out shard_placement_fn"):
        units_of([columns])
    fully_shard(number, reshard_after_forward=2)
    with pytest.raises(ConfigError, match="give True or False"):
        units_of([number])
    wide = nn.Linear(4, 4).bfloat16()
    fully_shard(wide)
    wide.weight.grad_dtype = torch.float32
    with pytest.raises(ConfigError, match="grad_dtype of their own"):
        units_of([wide])


def test_a_layer_that_tensor_parallelism_can_not_split_is_named():
    join(0, 2, mp_size=2)
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("dp", "tp"))
    model = nn.ModuleDict({"head": nn.Linear(4, 7, bias=False)})
    parallelize_module(model, mesh["tp"], {"head": ColwiseParallel()}, src_data_rank=None)
    fully_shard(model.head, mesh=mesh["dp"])
    with pytest.raises(ConfigError, match=r"'Linear': has weight of shape \(7, 4\).* pad 7 to 8"):
        units_of([model])


@pytest.mark.parametrize("rank", range(4))
def test_a_truncated_normal_draws_as_for_the_unsharded_parameter(rank):
    join(rank, 4)
    torch_patches.patch_random_init()
    weights = torch.empty(4, 3), fully_shard(nn.Linear(3, 4)).weight
    next_draws = set()
    for weight in weights:
        torch.manual_seed(0)
        nn.init.trunc_normal_(weight, a=-0.6, b=0.6)
        next_draws.add(torch.rand(1).item())
    assert torch.equal(weights[1].to_local()[0], weights[0][rank])
    assert len(next_draws) == 1


@pytest.mark.parametrize("shape", [(4,), (2, 2)])
def test_for_a_file_each_local_shard_is_sent_once_and_rounded(shape):
    """Five rows leave the last of four workers without any."""
    expected, sent = torch.randn(5, 3), {}

    def shift(rank, sends, receives):
        sent.update({(rank, receiver): rows for receiver, rows in sends})
        for sender, rows in receives:
            if rows.numel():  # as in `Group.shift`
                rows.copy_(sent[sender, rank])

    for rank in reversed(range(4)):
        join(rank, 4)
        mesh = init_device_mesh("cpu", shape)
        tensor = distribute_tensor(expected, mesh, [Replicate(), Shard(0)][-len(shape) :], src_data_rank=None)
        engine = Mock(collectives=Mock(communicate=call), unsharded_tensors=Mock(gather=call))
        group = Mock(rank=rank, shift=partial(shift, rank), communicator=Mock(read=list))
        engine.loop.workers = Mock(ids="abcd", is_first=rank == 0, group=group)
        unsharded = gather_to_main(engine, tensor, torch.bfloat16)
        assert (unsharded is None) == (rank > 0)
        dist.destroy_process_group()
    assert torch.equal(unsharded, expected.bfloat16())
    assert sum(rows.nbytes for rows in sent.values()) == unsharded[len(tensor.to_local()) :].nbytes
