"""What a script holds is what was trained: its modules and the handle, between steps and after the loop."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from io import BytesIO
from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import TensorDataset

from elaswave import LayerSpec
from elaswave.config import Config
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.errors import ConfigError
from elaswave.job import Job, connect_job

STEPS = 5
X = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
Y = X.sum(1, keepdim=True)
Between = Callable[[int, ModelHandle], object]


def config(**training: object) -> Config:
    own = {"steps": STEPS, "train_batch_size": 32, "micro_batch_size": 8, **training}
    return Config.model_validate({"training": own, "optimizer": {"warmup_steps": 0}})


def net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), KeyedDropout(0.2, 2, 0), nn.Linear(8, 1))


def specs() -> list[LayerSpec]:
    return [LayerSpec(partial(nn.Linear, 4, 8)), LayerSpec(nn.Tanh), LayerSpec(partial(nn.Linear, 8, 1))]


def begin(job: Job, layers: object) -> ModelHandle:
    return job.pipeline(
        layers, TensorDataset(X, Y), loss=lambda output, y: mse_loss(output.float(), y, reduction="sum")
    )


def run(job: Job, model: ModelHandle, between: Between = lambda step, model: None) -> float:
    optimizer = job.shard(partial(torch.optim.AdamW, lr=1e-2), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
            between(attempt.step, model)
    return job.loss


def train(layers: object, between: Between = lambda step, model: None, **training: object) -> tuple[float, ModelHandle]:
    with connect_job(config(**training)) as job:
        model = begin(job, layers)
        return run(job, model, between), model


def same(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


def test_a_module_has_the_weights_of_now_between_steps_and_of_the_last_step_afterwards() -> None:
    module, states = net(), []

    def look(step: int, model: ModelHandle) -> None:
        states.append(module.state_dict())
        assert same(model.state_dict(), states[-1])
        module.eval()
        torch.testing.assert_close(module(X), model(X))
        module.train()

    loss, model = train(module, look)
    assert loss == train(net())[0], "looking changes nothing"
    assert not any(same(one, other) for one, other in pairwise(states))
    assert same(module.state_dict(), states[-1])
    assert same(model.state_dict(), states[-1])
    assert [name for name, _ in model.named_parameters()] == [name for name, _ in module.named_parameters()]
    saved = BytesIO()
    torch.save(module, saved)
    assert saved.tell() < 10_000, "no memory of the job goes with it"
    assert not module[0]._state_dict_hooks
    again = deepcopy(module).train()
    again(X).sum().backward()  # it is a module as any other


def test_evaluating_renormalises_no_rows_while_the_job_trains() -> None:
    tokens = torch.arange(32).view(8, 4) % 9

    def limited() -> nn.Sequential:
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(9, 4, max_norm=1.0), nn.Flatten(), nn.Linear(16, 1))

    def trained(module: nn.Sequential, between: Between) -> float:
        with connect_job(config(train_batch_size=8, micro_batch_size=2)) as job:
            data = TensorDataset(tokens, tokens.sum(1, keepdim=True).float())
            loss = lambda output, y: mse_loss(output, y, reduction="sum")  # noqa: E731
            return run(job, job.pipeline(module, data, loss=loss), between)

    def look(step: int, model: ModelHandle) -> None:
        before = module.state_dict()
        assert before["0.weight"].norm(dim=1).max() > 1.0
        assert torch.equal(module(tokens), model(tokens))
        assert same(module.state_dict(), before)

    module = limited()
    assert trained(module, look) == trained(limited(), lambda step, model: None)
    module(tokens)  # as in plain torch again
    assert module[0].weight.norm(dim=1).max() <= 1.0


def test_weights_in_bfloat16_are_there_between_steps_and_in_the_end() -> None:
    module = net()

    def look(step: int, model: ModelHandle) -> None:
        if step == 2:
            model.collect()
        assert same(model.state_dict(), module.state_dict())
        assert all(parameter.isfinite().all() for parameter in module.parameters())

    loss, model = train(module, look, precision="bf16")
    assert loss == train(net(), precision="bf16")[0]
    assert same(module.state_dict(), model.state_dict())
    assert all(parameter.dtype is torch.float32 and parameter.isfinite().all() for parameter in module.parameters())
    assert any(not torch.equal(one, one.bfloat16().float()) for one in module.parameters()), "in full precision"


class NewMemory(TorchDispatchMode):
    """Counts the bytes of all tensors that operations allocate."""

    total = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        known = {x.untyped_storage().data_ptr() for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)}
        result = function(*args, **kwargs or {})
        storages = [x.untyped_storage() for x in tree_leaves(result) if isinstance(x, torch.Tensor)]
        self.total += sum(storage.nbytes() for storage in storages if storage.data_ptr() not in known)
        return result


@pytest.mark.parametrize("precision", ["bf16", "fp32"])
def test_the_end_makes_one_copy_of_the_model_whose_files_have_the_usual_size(
    precision: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory, hand_back = NewMemory(), ModelHandle.hand_back

    def counted(model: ModelHandle) -> None:
        with memory:
            hand_back(model)

    def file_size(state: dict[str, torch.Tensor]) -> int:
        torch.save(state, file := BytesIO())
        return file.tell()

    monkeypatch.setattr(ModelHandle, "hand_back", counted)
    train(module := net(), precision=precision)
    assert memory.total == sum(parameter.nbytes for parameter in module.parameters())
    assert file_size(module.state_dict()) == file_size(net().state_dict())
    assert file_size(module[0].state_dict()) == file_size(net()[0].state_dict())


def test_layers_made_by_the_job_are_saved_and_loaded_by_the_names_of_checkpoints() -> None:
    loss, model = train(specs())
    state = model.state_dict()
    assert list(state) == ["0.weight", "0.bias", "2.weight", "2.bias"]
    plain = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    plain.load_state_dict(state)
    torch.testing.assert_close(plain(X), model(X))
    with connect_job(config(steps=1)) as job:
        other = begin(job, specs())
        with pytest.raises(ConfigError, match=r"the state lacks 2\.weight"):
            other.load_state_dict({name: state[name] for name in ("0.weight", "0.bias", "2.bias")})
        with pytest.raises(ConfigError, match=r"2\.weight is \(8, 1\), in the model it is \(1, 8\)"):
            other.load_state_dict(state | {"2.weight": state["2.weight"].t()})
        other.load_state_dict(state)
        torch.testing.assert_close(other(X), model(X))
        assert run(job, other) < loss
        with pytest.raises(ConfigError, match="the job has begun"):
            other.load_state_dict(state)


def test_weights_that_are_loaded_before_the_loop_count() -> None:
    state = {name: value + 0.5 for name, value in net().state_dict().items()}
    other = net()
    other.load_state_dict(state)
    wanted, _ = train(other)
    with connect_job(config()) as job:
        module = net()
        model = begin(job, module)
        module.load_state_dict(state)
        assert run(job, model) == wanted
    with connect_job(config()) as job:
        model = begin(job, net())
        model.load_state_dict(state)
        assert run(job, model) == wanted


def test_weights_may_be_exchanged_for_an_evaluation() -> None:
    module = net()

    def exchange(step: int, model: ModelHandle) -> None:
        for parameter in module.parameters():
            before = parameter.data
            parameter.data = torch.zeros_like(before)
            parameter.data = before.clone()

    assert train(module, exchange)[0] == train(net())[0]


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_hooks_that_are_registered_while_the_job_trains_count(precision: str) -> None:
    module, calls = net(), {"parameter": 0, "forward": 0, "backward": 0}

    def note(name: str, *told: object) -> None:
        calls[name] += 1

    def register(step: int, model: ModelHandle) -> None:
        if step == 2:
            module[3].weight.register_hook(partial(note, "parameter"))
            module[3].register_forward_hook(partial(note, "forward"))
            module[3].register_full_backward_hook(partial(note, "backward"))

    train(module, register, precision=precision)
    assert set(calls.values()) == {(STEPS - 2) * 4}, calls
