"""After a warm-up, no layer in any cut compiles anything, forward or backward, and the warm-up has left no trace."""

import random
from fractions import Fraction
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from support.stages import WIDTH, Calls, Rows, Vectors, compute, hold, same_sums, squared_error, sums_of
from torch import nn
from torch._dynamo.backends.common import aot_autograd
from torch._functorch.aot_autograd import make_boxed_func

import elaswave as ew
from elaswave.config import Model, from_mapping
from elaswave.engines.pipeline.build import assemble
from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.engines.pipeline.layers import compilation
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.engines.pipeline.phases.warm_up import Samples, WarmUp
from elaswave.errors import ConfigError, PeerLost

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads


@pytest.fixture(autouse=True)
def graphs(monkeypatch):
    """For each graph that was compiled, its direction."""
    graphs = []

    def compiler(direction, graph, inputs):
        graphs.append(direction)
        return make_boxed_func(graph.forward)

    backend = aot_autograd(fw_compiler=partial(compiler, "forward"), bw_compiler=partial(compiler, "backward"))
    monkeypatch.setattr(compilation, "BACKEND", backend)
    yield graphs
    torch.compiler.reset()


def worker_of(model, source, loss=None, folder=None, stages=2, **training):
    """The parts of a worker that holds nothing yet, and its warm-ups."""
    config = from_mapping({"training": {"compile": True, **training}, "parallelism": {"stages": stages}})
    parts = assemble(config, Layers(model, seed=0, loss=loss), source)
    peer = SimpleNamespace(node_id="node", worker_id="worker")
    member = Mock(config=config, run_folder=folder, client=peer, **{"entered_view.members": [peer]})
    return parts, WarmUp(member, parts)


def whole(parts, micro_batch=0):
    hold(parts, range(parts.layers.num_layers))
    return compute([parts], [(0, 0, parts.layers.num_layers)], micro_batch)


def gpt():
    return GPT(Model(layers=2, width=8, heads=2, sequence_length=8, dropout=0.3))


def llama():
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    return CausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=2))


@pytest.mark.parametrize(
    ("make", "training"),
    [
        (gpt, {}),
        pytest.param(llama, {"precision": "bf16"}, marks=pytest.mark.slow),
        pytest.param(llama, {"activation_checkpointing": 0.5, "keep_attention": True}, marks=pytest.mark.slow),
    ],
)
def test_no_cut_compiles_after_a_warm_up(make, training, graphs):
    parts, warm_up = worker_of(make(), Rows(), **training)
    states = torch.get_rng_state(), random.getstate()
    warm_up.prepare([0])
    assert torch.equal(torch.get_rng_state(), states[0])
    assert random.getstate() == states[1]
    assert graphs.count("forward") - 2 == graphs.count("backward") >= 2  # the loss makes its own gradients
    graphs.clear()
    loss = whole(parts)
    first, second = (worker_of(make(), Rows(), **training)[0] for _ in range(2))
    last = parts.layers.num_layers
    assert compute([hold(first, range(2)), hold(second, range(2, last))], [(0, 0, 2), (1, 2, last)], 0) == loss
    assert same_sums(sums_of([first, second]), sums_of([parts]))
    assert graphs == warm_up.report() == []


class Growing(Vectors):
    """Micro-batch n has n // 2 + 2 vectors."""

    def batch(self, ids):
        return (torch.ones(ids[0] // 2 + 2, WIDTH),) * 2


def test_a_shape_that_one_worker_has_met_reaches_the_others_and_the_newcomers(tmp_path, graphs):
    def new_worker():
        torch.compiler.reset()  # as in a process of its own
        layers = [nn.Linear(WIDTH, WIDTH), nn.Tanh()]
        parts, warm_up = worker_of(layers, Growing(), squared_error, tmp_path)
        warm_up.prepare([0])
        return parts, warm_up

    parts, warm_up = new_worker()
    for micro_batch in range(4):
        whole(parts, micro_batch)
    report = warm_up.report()
    assert [samples.sample_ids() for samples in report] == [(2,)]
    parts, warm_up = new_worker()
    warm_up.learn([report, report, [Samples.of((3,))]])
    with pytest.raises(PeerLost):
        warm_up.catch_up(Mock(side_effect=PeerLost(2)))
    poll = Mock()
    warm_up.catch_up(poll)
    assert poll.call_count == parts.layers.num_layers, "one micro-batch of that shape is enough"
    for is_newcomer in (False, True):
        parts = new_worker()[0] if is_newcomer else parts
        graphs.clear()
        whole(parts, 3)
        assert graphs == []


def test_samples_between_those_of_a_stream_keep_their_place():
    ids = SampleIds((1, 2), 3, 4)
    ids.in_dataset = SampleIds((Fraction(7, 2), 5), 3, 4)
    named = Samples.of(ids).sample_ids()
    assert (named, named.key(1)) == (ids.in_dataset, ids.key(1))


def test_a_script_keeps_its_weights_and_its_notes_and_its_loss_sees_no_blanks(graphs):
    class Counting(nn.Linear):
        def forward(self, x):
            self.calls.add_(1)
            return super().forward(x)

    layers = [Counting(WIDTH, WIDTH), nn.Tanh()]
    layers[0].register_buffer("calls", torch.zeros(()))
    gradients = []
    layers[0].weight.register_hook(gradients.append)
    layers[0].gradients = gradients
    weight = layers[0].weight.detach().clone()
    loss = Mock(side_effect=squared_error)
    parts, warm_up = worker_of(layers, Vectors(), lambda output, targets: loss(output, targets))
    parts.follow_script()
    warm_up.prepare([0])
    assert graphs.count("backward") == 2
    assert torch.equal(layers[0].weight, weight)
    assert (layers[0].calls, gradients, loss.call_count) == (0, [], 0)


def test_one_stage_warms_up_layers_that_pass_on_what_no_cut_could(graphs):
    class Box:
        def __init__(self, content):
            self.content = content

    layers = [Calls(lambda linear, x: Box(linear(x))), Calls(lambda linear, x: linear(x.content))]
    parts, warm_up = worker_of(layers, Vectors(), squared_error, stages=1)
    warm_up.prepare([0])
    graphs.clear()
    whole(parts)
    assert graphs == []


def test_a_layer_that_cannot_be_compiled_is_refused_by_its_first_pass():
    layer = Calls(lambda linear, x: linear(x) if x.sum() > 0 else -linear(x))
    parts, warm_up = worker_of([layer], Vectors(), squared_error)
    warm_up.prepare([0])
    with pytest.raises(ConfigError, match="layer 0 can't be compiled as one graph"):
        whole(parts)


def test_the_steps_of_a_script_compile_only_when_a_shape_is_new(graphs):
    class Longer(torch.utils.data.Dataset):
        def __len__(self):
            return 8

        def __getitem__(self, index):
            return (torch.ones(2 + (job.member.step >= 1), WIDTH),) * 2

    compiled = []
    with ew.join(ew.load_config(None, ["--training.compile=true", "--training.steps=3"])) as job:
        model = job.pipeline([nn.Linear(WIDTH, WIDTH)], Longer(), loss=nn.MSELoss())
        optimizer = job.shard(partial(torch.optim.SGD, lr=0.1), model)
        for attempt in job.attempts():
            graphs.clear()
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            compiled.append([*graphs])
    assert compiled == [[], ["forward", "backward"], []]
