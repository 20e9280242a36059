"""A language model's loss holds the logits of one chunk of tokens at a time, and has the gradients of whole ones."""

import copy
from functools import partial

import pytest
import torch
from support import stages
from support.lazy import Lazy, needs
from support.models.groups import Group, assert_alike, stock_gradients, token_batches
from torch import nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.config import Model
from elaswave.engines.pipeline.evaluation import count_correct
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.losses import chunk_size
from elaswave.engines.pipeline.losses.loss import Loss
from elaswave.engines.pipeline.losses.next_token import next_token_loss, pending_in
from elaswave.engines.pipeline.losses.pending_logits import PendingLogits
from elaswave.engines.pipeline.losses.softmax import Formula
from elaswave.engines.pipeline.models.gpt import GPT, Block, Embedding, Head
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup

transformers, peft = Lazy("transformers"), Lazy("peft")
with_transformers = needs("hf", "transformers")
TWO = Degrees(tensor=2)
VOCABULARY = 37
CHUNK = 8  # tokens; a micro-batch has 21
GPT_SIZES = {"layers": 1, "width": 16, "heads": 2, "sequence_length": 7, "vocabulary": 257}
SIZES = {"hidden_size": 16, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}
KINDS = {
    "llama": {"tie_word_embeddings": True},
    "gemma2": {"head_dim": 8, "final_logit_softcapping": 0.5},
    "cohere": {"logit_scale": 0.3},
    "phi": {},  # its head has a bias
    "bamba": {"mamba_n_heads": 4, "mamba_d_state": 4, "attn_layer_indices": [0], "z_loss_coefficient": 0.1},
    "mixtral": {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 1.0},
}


@pytest.fixture
def small_chunks(monkeypatch):
    for name, value in {"LOGITS_MIN": 1, "TOKENS_MAX": CHUNK, "ALIGNED": 4}.items():
        monkeypatch.setattr(chunk_size, name, value)


def stock_model(kind: str):
    tokens = {"vocab_size": VOCABULARY, "pad_token_id": 30, "bos_token_id": 1, "eos_token_id": 2}
    options = SIZES | tokens | {"num_key_value_heads": 2, "initializer_range": 0.3} | KINDS[kind]
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(kind, **options))
    for vector in (weight for weight in model.parameters() if weight.dim() == 1):
        vector.detach().add_(torch.rand_like(vector), alpha=0.5)
    return model


def whole_loss(logits, targets):
    """The same loss as a script's function, which gets all logits."""
    return functional.cross_entropy(logits.float().flatten(0, 1), targets.flatten(), reduction="sum")


def outputs_of(group: Group, inputs) -> list:
    return group.together(lambda rank: nn.Sequential(*group.stacks[rank])(inputs))


def gpt_with(after_head, **settings) -> GPT:
    class OwnHead(Head):
        def forward(self, x):
            return after_head(super().forward(x))

    class OwnGPT(GPT):
        parts = (Embedding, Block, OwnHead)

    return OwnGPT(Model(**GPT_SIZES, **settings))


@pytest.mark.parametrize(
    ("tokens", "width", "vocabulary", "expected"),
    [(8192, 4096, 128_256, 2048), (2100, 4096, 128_256, 1088), (8192, 64, 32_000, 192), (8192, 128, 256, 8192)],
)
def test_chunks_are_even_and_grow_with_the_width(tokens, width, vocabulary, expected):
    assert chunk_size.chunk_tokens(tokens, width, vocabulary) == expected


@with_transformers
@pytest.mark.parametrize("degrees", [NO_GROUPS, TWO], ids=str)
@pytest.mark.parametrize("kind", KINDS)
def test_a_model_of_transformers_has_the_stock_loss_and_gradients(kind, degrees, small_chunks):
    stock = stock_model(kind)
    group = Group(LoadedLM(copy.deepcopy(stock), checks_loss=True), degrees)
    batches = token_batches(1, VOCABULARY)
    assert {pending_in(output).chunk_tokens for output in outputs_of(group, batches[0][0])} == {CHUNK}
    assert_alike(group.run(batches, recomputes=True), stock_gradients(stock, batches))


@with_transformers
@pytest.mark.parametrize("adapted", ["q_proj", "lm_head"])
def test_a_frozen_head_has_chunks_and_one_with_adapters_whole_logits(adapted, small_chunks):
    stock = stock_model("phi")
    peft.get_peft_model(stock, peft.LoraConfig(r=2, target_modules=[adapted], init_lora_weights=False))
    group = Group(LoadedLM(copy.deepcopy(stock), checks_loss=True), NO_GROUPS)
    batches = token_batches(1, VOCABULARY)
    assert (pending_in(outputs_of(group, batches[0][0])[0]) is None) == (adapted == "lm_head")
    assert_alike(group.run(batches), stock_gradients(stock, batches))


@with_transformers
@pytest.mark.parametrize("hooked", ["head", "model", "forward", "backward", "weight"])
def test_hooks_see_what_they_see_in_torch(hooked, small_chunks):
    def with_hook():
        model = stock_model("phi")
        head = model.lm_head
        if hooked == "head":
            head.register_forward_hook(lambda _, __, logits: logits - logits.mean(1, keepdim=True))
        elif hooked == "model":
            model.register_forward_hook(lambda _, __, output: seen.append(output.logits.sum().item()))
        elif hooked == "forward":
            head.forward = partial(lambda module, x: functional.linear(x.tanh(), module.weight, module.bias), head)
        elif hooked == "backward":
            head.register_full_backward_pre_hook(lambda _, gradients: (gradients[0].clamp(min=-0.5),))
        else:
            head.weight.register_hook(lambda gradient: gradient.clamp(max=0.1))
        return model

    seen = []
    batches = token_batches(1, VOCABULARY)
    result = Group(LoadedLM(with_hook(), checks_loss=True), NO_GROUPS).run(batches)
    assert_alike(result, stock_gradients(with_hook(), batches))
    assert hooked != "model" or seen[-2] == pytest.approx(seen[-1], rel=1e-4)


def without_gradient(logits):
    with torch.no_grad():
        factor = logits.sigmoid()
    return logits * factor


@pytest.mark.parametrize("degrees", [NO_GROUPS, TWO], ids=str)
@pytest.mark.parametrize(
    ("after_head", "is_deferred"),
    [
        (lambda x: x, True),
        (lambda x: 9 * x.float() * (1 + x * x).rsqrt(), True),
        (lambda x: x / x.std(), False),
        (lambda x: x + torch.linspace(0, 1, 257), False),
        (lambda x: x.mul_(3), False),
        (lambda x: x * x.detach(), False),
        (without_gradient, False),
    ],
)
def test_any_code_after_the_head_holds(after_head, is_deferred, degrees, small_chunks):
    model = gpt_with(after_head, tied=True)
    group = Group(model, degrees)
    batches = token_batches(1, 257)
    assert (pending_in(outputs_of(group, batches[0][0])[0]) is not None) == is_deferred
    assert_alike(group.run(batches), Group(model, NO_GROUPS, loss=whole_loss).run(batches))


@pytest.mark.parametrize("degrees", [NO_GROUPS, TWO], ids=str)
def test_an_evaluation_has_the_loss_and_the_accuracy_of_whole_logits(degrees, small_chunks):
    model = gpt_with(lambda x: -x.tanh())
    ((tokens, targets),) = token_batches(1, 257)
    (logits,) = outputs_of(Group(model, NO_GROUPS, loss=whole_loss), tokens)
    targets = torch.where(tokens % 2 == 0, logits.argmax(-1), targets)
    group = Group(model, degrees)

    @torch.no_grad()
    def evaluate(rank: int):
        output = nn.Sequential(*group.stacks[rank])(tokens)
        return next_token_loss(output, targets), count_correct(output, targets), pending_in(output).likeliest

    for result in group.together(evaluate):
        expected = whole_loss(logits, targets), count_correct(logits, targets), logits.argmax(-1)
        torch.testing.assert_close(result, expected)


class LargestLogits(TorchDispatchMode):
    """Finds the most rows of any tensor that has a column for each word."""

    rows = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        for x in tree_leaves(result):
            if type(x) is torch.Tensor and x.shape[-1:] == (257,) and not func.is_view:
                self.rows = max(self.rows, x.numel() // 257)
        return result


def test_no_more_than_a_chunk_exists_and_nothing_is_computed_twice(small_chunks):
    ((tokens, targets),) = token_batches(1, 257)

    def rows_and_flops(loss):
        group = Group(gpt_with(torch.tanh), NO_GROUPS, loss=loss)
        with FlopCounterMode(display=False) as counter, LargestLogits() as largest:
            group.ranks[0].loss_sum(nn.Sequential(*group.stacks[0])(tokens), targets).backward()
        return largest.rows, counter.get_total_flops()

    rows, flops = rows_and_flops(whole_loss)
    assert (rows, rows_and_flops(None)) == (tokens.numel(), (CHUNK, flops))


def test_slices_make_one_small_exchange_for_each_chunk():
    sent = []
    group = ModelParallelGroup(TWO, 0, lambda sends, _: sent.extend(x.numel() for _, x in sends))
    sources = torch.randn(20, 4, requires_grad=True), torch.randn(5, 4, requires_grad=True), None
    PendingLogits(sources, CHUNK, 10, group, None, None).cross_entropy(torch.arange(20) % 10).backward()
    assert sent == [2 * CHUNK, 2 * CHUNK, 2 * 4]


def bfloat16_errors(make_output) -> torch.Tensor:
    """The relative errors of the gradients of hidden states, weight and bias, for a factor that bfloat16 lacks."""
    generator = torch.Generator().manual_seed(0)
    values = [torch.randn(shape, generator=generator).mul(0.3).bfloat16() for shape in ((1, 1024, 16), (96, 16), (96,))]
    targets = torch.randint(96, (1, 1024), generator=generator)
    narrow, wide = (
        [x.to(dtype, copy=True).requires_grad_() for x in values] for dtype in (torch.bfloat16, torch.float)
    )
    for output, dtype in ((make_output(narrow), torch.bfloat16), (functional.linear(*wide), torch.float32)):
        Loss(next_token_loss, 1022, dtype=dtype).part(output, targets).backward()
    return torch.stack([(x.grad - y.grad).norm() / y.grad.norm() for x, y in zip(narrow, wide, strict=True)])


def test_bfloat16_is_as_exact_in_128_chunks_as_whole():
    in_chunks = bfloat16_errors(lambda sources: PendingLogits(tuple(sources), CHUNK, 96, None, None, None))
    assert (in_chunks < 1.1 * bfloat16_errors(lambda sources: functional.linear(*sources))).all()


def test_a_bfloat16_gradient_waits_rounded_and_its_expected_factor_changes_no_bit():
    weight = torch.randn(96, 16).bfloat16().requires_grad_()
    targets = torch.arange(20)
    hidden = torch.randn(20, 16).bfloat16()

    def gradient(*, is_told: bool):
        pending = PendingLogits((hidden, weight, None), CHUNK, 96, None, None, None)
        loss = pending.cross_entropy(targets) / 1022
        if is_told:
            pending.expect_factor(1 / 1022)
            assert pending._gradients._sums[1].dtype is torch.bfloat16
        return torch.autograd.grad(loss, weight)

    torch.testing.assert_close(gradient(is_told=True), gradient(is_told=False), rtol=0, atol=0)


def gpt_stage(loss=None, **options):
    model = GPT(Model(**GPT_SIZES, tied=True, dropout=0.2))
    return stages.whole_stage(Layers(model, seed=0, loss=loss), **options)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_cut_and_recomputation_have_the_same_bits(dtype, small_chunks):
    def result(way, **options):
        worker = gpt_stage(dtype=dtype, **options)
        return stages.compute([worker], way, 0), stages.sums_of([worker])

    loss, sums = result([(0, 0, 3)])
    for way in ([(0, 0, 1), (0, 1, 3)], [(0, 0, 2), (0, 2, 3)]):
        other_loss, other_sums = result(way, checkpointing=True)
        assert other_loss == loss
        assert stages.same_sums(other_sums, sums)


@with_transformers
def test_a_script_may_change_its_cap_between_steps(small_chunks):
    def losses(loss):
        model = stock_model("gemma2")
        layers = Layers(LoadedLM(model, checks_loss=True), seed=0, loss=loss)
        worker = stages.whole_stage(layers, checkpointing=True)
        worker.trials.step = 1
        worker.follow_script()
        first = stages.loss_with_cuts(worker, 2)
        model.config.final_logit_softcapping = 5.0
        return first, stages.loss_with_cuts(worker, 2, step=2)

    assert losses(None) == pytest.approx(losses(whole_loss), rel=1e-5)


def test_squared_gradients_are_those_of_whole_logits(small_chunks):
    def squares(loss):
        worker = gpt_stage(loss)
        worker.loss.has_single_samples = True
        stages.compute([worker], [(0, 0, 2), (0, 2, 3)], 0)
        return torch.cat([*stages.sums_of([worker]).values()]).double()

    expected = squares(whole_loss)
    assert (squares(None) - expected).norm() < 1e-5 * expected.norm()


def test_a_head_that_is_not_finite_is_blamed_on_the_model():
    loss = Loss(next_token_loss)
    tokens = torch.ones(2, 10, dtype=torch.int64)
    pending = PendingLogits((torch.ones(2, 10, 4), torch.full((5, 4), torch.nan), None), CHUNK, 5, None, None, None)
    error = loss.not_finite_error(loss.part(pending, tokens).item(), 0, [3, 4], (tokens, tokens))
    assert "the model gives nan values for samples 3, 4" in str(error)


@pytest.mark.parametrize("size", [CHUNK, 20])
def test_the_code_for_the_compiler_gives_what_the_kernels_give(size):
    aten = torch.ops.aten
    capped = Formula(aten.mul.Tensor, (Formula(aten.tanh.default, (Formula(),)), 3.0))
    hidden, weight = torch.randn(20, 4, requires_grad=True), torch.randn(9, 4, requires_grad=True)

    def result(run_compiled):
        sources = (hidden, weight, None) if size < 20 else (hidden @ weight.t(),)
        pending = PendingLogits(sources, size, 9, None, None, run_compiled, capped)
        loss = pending.cross_entropy(torch.arange(20).remainder(9).index_fill(0, torch.tensor(3), -100)) / 7
        return loss, torch.autograd.grad(loss, (hidden, weight))

    torch.testing.assert_close(result(lambda function, *arguments: function(*arguments)), result(None))
