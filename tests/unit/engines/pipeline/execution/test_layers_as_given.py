"""Layers keep what the script has set up: their buffers' precision, their modes, and their compilation."""

import pytest
import torch
from support.stages import WIDTH, Calls, Vectors, first_stage, loss_with_cuts, squared_error
from torch import nn

from elaswave import LayerSpec
from elaswave.engines.pipeline.layers.spec import frozen_to_buffers
from elaswave.errors import ConfigError

FREQUENCIES = 10_000 ** -(torch.arange(WIDTH) / WIDTH)


def plain_loss(layers):
    return squared_error(nn.Sequential(*layers)(Vectors.inputs), Vectors.targets).item()


def buffers_of(worker, number=0):
    return dict(worker.held.modules[number].linear.named_buffers())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_complex_buffer_stays_complex(dtype):
    turns = torch.exp(1j * FREQUENCIES)
    layers = [Calls(lambda linear, x: (linear(x).float() * linear.turns).imag, turns=turns)]
    expected = plain_loss(layers)
    worker = first_stage(layers, dtype=dtype)
    assert loss_with_cuts(worker) == pytest.approx(expected, rel=1e-6 if dtype is torch.float32 else 2e-2)
    assert torch.equal(buffers_of(worker)["turns"], turns)


def rotates_and_adds(linear, x):
    return linear(x * (4095 * linear.frequencies).cos().to(x.dtype) + linear.table + linear.mask)


@pytest.mark.parametrize("evaluates_first", [False, True])
@pytest.mark.parametrize("as_spec", [False, True])
def test_frequencies_keep_float32_beside_tables_that_need_the_cast(as_spec, evaluates_first):
    def make():
        return Calls(rotates_and_adds, table=FREQUENCIES.sin(), frequencies=FREQUENCIES.clone(), mask=torch.ones(WIDTH))

    worker = first_stage([LayerSpec(make) if as_spec else make() for _ in range(2)], dtype=torch.bfloat16)
    if evaluates_first:
        worker.stage.evaluate([0], 0, 2, Vectors.inputs)
    assert loss_with_cuts(worker, 1) == loss_with_cuts(worker, step=2)
    for number in range(2):
        held = buffers_of(worker, number)
        assert torch.equal(held["frequencies"], FREQUENCIES)
        assert held["table"].dtype is held["mask"].dtype is torch.bfloat16


def test_frequencies_that_would_have_to_be_rounded_are_refused():
    layer = Calls(lambda linear, x: linear(x * (4095 * linear.frequencies).cos()), frequencies=FREQUENCIES.clone())
    with pytest.raises(ConfigError, match=r"buffer frequencies.*rounding changes the result.*to\(x\.dtype\)"):
        loss_with_cuts(first_stage([layer], dtype=torch.bfloat16))


def test_a_table_that_would_make_the_output_float32_is_cast():
    layers = [Calls(lambda linear, x: x + linear.table, table=FREQUENCIES.double()), nn.Linear(WIDTH, WIDTH)]
    expected = squared_error(layers[1](Vectors.inputs + FREQUENCIES), Vectors.targets).item()
    assert loss_with_cuts(first_stage(layers, dtype=torch.bfloat16)) == pytest.approx(expected, rel=2e-2)


def test_frozen_weights_are_cast_like_trained_ones():
    layer = Calls(lambda linear, x: (x.float() @ linear.weight.float()).to(x.dtype)).requires_grad_(False)
    frozen_to_buffers(layer)
    worker = first_stage([layer, nn.Linear(WIDTH, WIDTH)], dtype=torch.bfloat16)
    assert {buffer.dtype for buffer in buffers_of(worker).values()} == {torch.bfloat16}


def backbone_and_head():
    norm = nn.BatchNorm1d(WIDTH)
    norm.running_mean.normal_()
    return nn.Sequential(nn.Sequential(nn.Linear(WIDTH, WIDTH), norm, nn.Dropout(0.5)), nn.Linear(WIDTH, WIDTH))


def test_a_backbone_in_eval_stays_so_also_after_an_evaluation():
    net = backbone_and_head()
    net[0].eval()
    expected = plain_loss(net)
    worker = first_stage(net)
    assert loss_with_cuts(worker, 1) == pytest.approx(expected)
    worker.stage.evaluate([0], 0, 2, Vectors.inputs)
    net.eval()
    assert loss_with_cuts(worker, step=2) == pytest.approx(expected)


@pytest.mark.parametrize("as_spec", [False, True])
def test_a_model_that_is_in_eval_as_a_whole_stays_so(as_spec):
    worker = first_stage([LayerSpec(lambda: backbone_and_head().eval())] if as_spec else backbone_and_head().eval())
    layers = [worker.layers.build(number).eval() for number in range(worker.layers.num_layers)]
    assert loss_with_cuts(worker) == pytest.approx(plain_loss(layers))


@pytest.mark.parametrize("trains", [False, True])
def test_the_modes_of_the_first_step_count(trains):
    net = backbone_and_head()
    del net[0][1]
    net[0].eval()
    without_dropout = plain_loss(net)
    net[0].train(not trains)
    worker = first_stage(net)
    net[0].train(trains)
    assert (loss_with_cuts(worker) != pytest.approx(without_dropout)) is trains


def test_a_compiled_module_runs_compiled_on_the_weights_of_its_copy():
    runs = []

    def backend(graph, example_inputs):
        return lambda *inputs: (runs.append(inputs), graph.forward(*inputs))[1]

    net = nn.Sequential(nn.Sequential(Calls(lambda linear, x: linear(x).tanh())), nn.Linear(WIDTH, WIDTH))
    expected = plain_loss(net)
    net[0][0].compile(backend=backend, fullgraph=True)
    worker = first_stage(net, dtype=torch.bfloat16)
    assert loss_with_cuts(worker, 1) == pytest.approx(expected, rel=2e-2)
    assert {tensor.dtype for inputs in runs for tensor in inputs} == {torch.bfloat16}
    assert len(worker.gradients.largest_magnitudes) == 4
