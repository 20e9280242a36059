"""The layers of a PipelineModule compute on the trainer what they compute in a row."""

import torch
from support.lazy import Lazy, needs
from support.stages import compute, layers_of, same_sums, sums_of, whole_stage
from torch import nn
from torch.nn.functional import cross_entropy

from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.integrations.deepspeed.pipeline import Pipeline
from elaswave.lab.bench.workloads.workload import WholeModel

pipe, pytestmark = Lazy("deepspeed.pipe"), needs("deepspeed", "deepspeed")


def logits(module, x):
    return x @ module.weight.t()


def specs():
    return [
        pipe.TiedLayerSpec("embedding", nn.Embedding, 11, 8),
        pipe.LayerSpec(nn.Linear, 8, 8),
        pipe.LayerSpec(nn.Dropout, 0.1),
        torch.tanh,
        pipe.TiedLayerSpec("embedding", nn.Embedding, 11, 8, forward_fn=logits),
    ]


def mean_loss(output, labels):
    return cross_entropy(output.flatten(0, 1), labels.flatten())


def test_a_pipeline_module_runs_unchanged():
    layers = Layers(Pipeline(specs(), mean_loss), seed=1)
    names = [parameter.name for parameter in layers.parameter_table.parameters]
    assert sorted(names) == ["1.bias", "1.weight", "tied_modules.embedding.weight"]
    assert isinstance(layers.build(2), KeyedDropout)
    whole = WholeModel(layers)
    tokens, labels = torch.randint(0, 11, (2, 3, 5))
    embedding, linear = whole.stack[0].weight, whole.stack[1]
    expected = torch.tanh(linear(embedding[tokens])) @ embedding.t()
    torch.testing.assert_close(whole(tokens), expected)
    torch.testing.assert_close(whole.loss_sum(whole(tokens), labels) / labels.numel(), mean_loss(expected, labels))


def test_a_tied_module_is_shared_whole_with_the_same_bits_wherever_it_is_cut():
    def worker():
        blocks = [pipe.TiedLayerSpec("block", nn.Linear, 8, 8) for _ in range(3)]
        return whole_stage(layers_of(Pipeline([specs()[0], *blocks, specs()[-1]], mean_loss)))

    alone = worker()
    expected = compute([alone], [(0, 0, 5)], 0)
    assert [name for name in alone.layers.parameter_table.shapes() if "@" in name] == []
    for cut in range(1, 5):
        two = [worker(), worker()]
        assert compute(two, [(0, 0, cut), (1, cut, 5)], 0) == expected
        assert same_sums(sums_of([alone]), sums_of(two))


def test_a_forward_function_sees_the_mode_of_its_module():
    spec = pipe.TiedLayerSpec("key", nn.Linear, 2, 2, forward_fn=lambda module, x: module.training)
    layer = Layers(Pipeline([spec], mean_loss), seed=1).build(0)
    assert (layer(None), layer.eval()(None)) == (True, False)
