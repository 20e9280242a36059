"""What a script lists as modules: told apart by its values, and aligned between members."""

import torch
from torch import nn

from elaswave.engines.pipeline.layers.layers import Layers


class Noisy(nn.Module):
    def __init__(self, noise: float) -> None:
        super().__init__()
        self.line = nn.Linear(2, 2)
        self.register_buffer("noise", torch.full((3,), noise))
        self.register_buffer("cache", torch.zeros(2), persistent=False)


def layers_of(*modules: nn.Module) -> Layers:
    return Layers(list(modules), seed=1, loss=lambda output, targets: output.sum())


def test_buffers_are_told_apart_by_their_values_and_shapes() -> None:
    one, same, other = (layers_of(Noisy(noise), nn.Tanh()).script_modules for noise in (1.0, 1.0, 2.0))
    assert one.buffers_digest() == same.buffers_digest() != other.buffers_digest()
    assert one.buffer_shapes_digest() == other.buffer_shapes_digest() != ""
    plain = layers_of(nn.Linear(2, 2)).script_modules
    assert (plain.buffers_digest(), plain.buffer_shapes_digest()) == ("", "")
    assert one.buffers().keys() == {"0.noise", "0.cache"}
    assert one.persistent_buffers().keys() == {"0.noise"}


def test_workers_align_the_buffers_with_which_the_training_has_begun() -> None:
    modules = layers_of(layer := Noisy(1.0)).script_modules
    modules.freeze_buffers()
    digests = modules.buffers_digest(), modules.buffer_shapes_digest()
    layer.noise, layer.cache = torch.full((3,), 2.0), torch.ones(5)
    layer.register_buffer("mask", torch.ones(1))
    saved = modules.buffers(copies=True)
    layer.noise += 1
    assert (modules.buffers_digest(), modules.buffer_shapes_digest()) == digests
    assert {name: buffer.tolist() for name, buffer in saved.items()} == {"0.noise": [2, 2, 2], "0.cache": [0, 0]}


def test_the_job_begins_with_the_values_of_the_script_until_a_step_is_committed() -> None:
    module = Noisy(1.0)
    layers, wanted = layers_of(module), module.line.weight.detach().clone()
    computing = layers.build_for_computation(0, torch.float32)
    assert computing.line.weight is module.line.weight
    computing.line.weight.data = torch.zeros(2, 2)
    assert torch.equal(layers.initial_values(0)[:4].view(2, 2), wanted)
    layers.script_modules.forget_initial()
    assert not layers.initial_values(0)[:4].any()
