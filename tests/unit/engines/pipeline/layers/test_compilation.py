"""`training.compile` compiles each kind of layer once, and no worker's history changes a bit.

The graphs run without Inductor here, which `equivalence/pipeline/test_compiled_layers.py` has.
"""

from functools import partial
from unittest.mock import Mock

import pytest
import torch
from support.stages import (
    WIDTH,
    Calls,
    Rows,
    Vectors,
    compute,
    empty_stage,
    hold,
    loss_with_cuts,
    same_sums,
    squared_error,
    sums_of,
)
from torch import nn

import elaswave as ew
from elaswave.config import Model
from elaswave.core.liveness import SHAPES_MAX
from elaswave.engines.pipeline.layers import compilation
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads


@pytest.fixture(autouse=True)
def graphs(monkeypatch):
    """All that were compiled."""
    graphs = []
    monkeypatch.setattr(compilation, "BACKEND", lambda graph, inputs: graphs.append(graph) or graph.forward)
    yield graphs
    torch.compiler.reset()


def stage_of(model, source=None, *, compiles=True, loss=None, **options):
    worker = empty_stage(Layers(model, seed=0, loss=loss), source=source, compiles=compiles, **options)
    worker.trials.step = 1
    return hold(worker, range(worker.layers.num_layers))


def of_vectors(layers, source=None, **options):
    return stage_of(layers, source or Vectors(), loss=squared_error, **options)


def whole(worker, micro_batch=0):
    return compute([worker], [(0, 0, worker.layers.num_layers)], micro_batch)


def gpt(dropout=0.0):
    return GPT(Model(layers=10, width=8, heads=2, sequence_length=8, dropout=dropout))


def llama():
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    return CausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=3))


def of_script():
    """More kinds than torch compiles for one function, between linear layers."""
    kinds = nn.Tanh, nn.ReLU, nn.GELU, nn.SiLU, nn.ELU, nn.Sigmoid, nn.Softplus, nn.Softsign, nn.Mish
    return [part for kind in kinds for part in (nn.Linear(WIDTH, WIDTH), kind())]


@pytest.mark.parametrize(("make", "kinds"), [(gpt, 4), (llama, 4), (of_script, 11)])
def test_each_kind_is_compiled_once_and_computes_what_it_does_uncompiled(make, kinds, graphs):
    """A loss counts twice. The script's first linear layer is a kind of its own, as its input takes no gradient."""
    model = make()
    build = of_vectors if make is of_script else stage_of
    compiled, plain = build(model), build(model, compiles=False)
    assert [whole(compiled, n) for n in range(2)] == pytest.approx([whole(plain, n) for n in range(2)])
    for unit, sums in sums_of([plain]).items():
        assert (sums_of([compiled])[unit] - sums).double().norm() <= 1e-5 * sums.double().norm()
    compiled.stage.evaluate((0, 1), 0, 2, (Vectors if make is of_script else Rows)().batch((0, 1))[0])
    assert len(graphs) == kinds


@pytest.mark.parametrize("checkpointing", [False, True])
def test_cuts_and_moved_layers_change_no_bit_and_compile_nothing(checkpointing, graphs):
    alone = stage_of(gpt(0.3))
    loss = whole(alone)
    assert loss != pytest.approx(whole(stage_of(gpt(), compiles=False)), rel=1e-5)
    first, second = (stage_of(gpt(0.3), checkpointing=checkpointing) for _ in range(2))
    hold(second, range(9, 12))
    hold(second, range(4, 12))
    assert compute([first, second], [(0, 0, 4), (1, 4, 12)], 0) == loss
    assert same_sums(sums_of([first, second]), sums_of([alone]))
    assert len(graphs) == 4


def test_a_plain_function_has_code_for_each_shape_and_must_be_one_graph(graphs):
    compiler = compilation.LayerCompiler(1, lambda: None)
    doubled = compiler.compiled("the loss", lambda x: 2 * x)
    assert [doubled(torch.ones(size)).sum() for size in (2, 3, 4, 2)] == [4, 6, 8, 4]
    assert len(graphs) == compiler.compilations == 3
    with pytest.raises(ConfigError, match="the loss can't be compiled as one graph"):
        compiler.compiled("the loss", lambda x: x if x.sum() > 0 else -x)(torch.ones(2))


@pytest.mark.parametrize("numerics", ["exact", "compact", "fast"])
def test_only_fast_numerics_let_inductor_choose_by_time(numerics, monkeypatch):
    monkeypatch.setattr(compilation, "BACKEND", "inductor")
    seen = {}

    def compile_fx(graph, inputs, config_patches, **_):
        with torch._inductor.config.patch(config_patches):
            seen.update(torch._inductor.config.get_config_copy())
        return graph.forward

    monkeypatch.setattr("torch._inductor.compile_fx.compile_fx", compile_fx)
    was_deterministic = torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(False)
    try:
        with (
            ew.join(ew.load_config(None, [f"--training.numerics={numerics}"])),
            torch._inductor.config.patch(max_autotune=True, deterministic=False),
        ):
            compilation.LayerCompiler(1, lambda: None).compiled("the loss", torch.sin)(torch.ones(2))
    finally:
        torch.use_deterministic_algorithms(was_deterministic)
    is_fast = numerics == "fast"
    assert (seen["max_autotune"], seen["shape_padding"], not seen["deterministic"]) == (is_fast,) * 3


def test_a_block_with_a_hook_does_not_get_the_code_of_one_without():
    layers = [nn.Sequential(nn.Linear(WIDTH, WIDTH)) for _ in range(3)]
    layers[2][0].register_forward_hook(lambda module, inputs, output: 3 * output)
    assert whole(of_vectors(layers)) == pytest.approx(whole(of_vectors(layers, compiles=False)))


def test_a_step_that_compiles_is_announced_and_not_timed():
    member = Mock(**{"liveness.forget_step_times": lambda: announced.append(len(work))})
    worker = of_vectors([nn.Linear(WIDTH, WIDTH)], member=member)
    announced, work = [], []
    for _ in range(2):
        worker.meters.timer.begin(is_whole_step=True)
        whole(worker)
        worker.meters.timer.note_pass(0, 0, 1, 0.0, work=1)
        worker.meters.timer.commit()
        work.append(worker.meters.timer.report_layers([0], [1.0], 1)[-1])
    assert announced == [0]
    assert work == [0, 1]


def test_a_graph_break_is_refused():
    worker = of_vectors([Calls(lambda linear, x: linear(x) if x.sum() > 0 else -linear(x))])
    with pytest.raises(ConfigError, match=r"training.compile.*layer 0 can't be compiled as one graph \(Data-dep"):
        whole(worker)


def test_each_shape_has_its_own_code_until_there_are_too_many(graphs):
    class Growing(Vectors):
        def batch(self, ids):
            return torch.ones(ids[0] + 2, WIDTH), torch.ones(ids[0] + 2, WIDTH)

    worker = of_vectors([nn.Linear(WIDTH, WIDTH), nn.Tanh()], Growing())
    for micro_batch in range(SHAPES_MAX):
        whole(worker, micro_batch)
    assert len(graphs) == 2 * SHAPES_MAX
    with pytest.raises(ConfigError, match="layer 0 gets inputs of more than 8 shapes"):
        whole(worker, SHAPES_MAX)


def test_a_compiler_that_fails_is_told_before_the_training(monkeypatch):
    def without_compiler(graph, inputs):
        raise FileNotFoundError("g++")

    monkeypatch.setattr(compilation, "BACKEND", without_compiler)
    with (
        pytest.raises(ConfigError, match=r"can't compile here \(.*g\+\+\); install a C\+\+ compiler"),
        ew.join(ew.load_config(None, ["--training.compile=true"])) as job,
    ):
        job.pipeline(
            [nn.Linear(WIDTH, WIDTH)], torch.utils.data.TensorDataset(*torch.ones(2, 16, WIDTH)), loss=nn.MSELoss()
        )


def test_a_gpu_without_a_compiler_is_told_before_the_training(monkeypatch):
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ConfigError, match="needs Triton and a C compiler"):
        compilation.check_compiler(torch.device("cuda", 0))


def test_a_pass_that_compiles_late_gets_the_longest_timeout(monkeypatch):
    class Longer(torch.utils.data.Dataset):
        def __len__(self):
            return 8

        def __getitem__(self, index):
            return (torch.ones(2 + (job.member.step >= 3), WIDTH),) * 2

    settings = ["--training.compile=true", "--training.steps=4", "--training.train_batch_size=2"]
    limits_s = {}  # by the steps before, the last one of a forward pass

    def report(step, point, limit_s):
        limits_s.update({step: limit_s} if point == "forward" else {})

    with ew.join(ew.load_config(None, [*settings, "--elasticity.hang_factor=0.001"])) as job:
        monkeypatch.setattr(job.member.client, "report_progress", report)
        model = job.pipeline([nn.Linear(WIDTH, WIDTH)], Longer(), loss=nn.MSELoss())
        optimizer = job.shard(partial(torch.optim.SGD, lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
    assert limits_s[2] < limits_s[3] == limits_s[0]


def test_a_number_that_the_script_anneals_is_compiled_anew_however_often(monkeypatch):
    monkeypatch.setattr(compilation, "SHAPES_MAX", 1)
    layer = Calls(lambda linear, x: linear(x) * linear.scale)
    worker = of_vectors([layer])
    worker.follow_script()
    for step in range(1, 5):
        layer.linear.scale = 1 / step
        expected = squared_error(layer(Vectors.inputs), Vectors.targets).item()
        with torch._dynamo.config.patch(accumulated_recompile_limit=1):
            assert loss_with_cuts(worker, step=step) == pytest.approx(expected)
