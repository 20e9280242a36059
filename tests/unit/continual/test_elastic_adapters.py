"""EWC with LoRA is the paper's penalty on the product of a PEFT model's adapters: EWC of the merged weights."""

import copy

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments
from transformers.pytorch_utils import Conv1D

from elaswave.continual.ewc import mean_squares
from elaswave.continual.ewc_trainer import EWCTrainer
from elaswave.continual.lora import ElasticAdapters
from elaswave.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out")
STRENGTH = 30.0
RANDOM = torch.Generator().manual_seed(0)
TASK = TensorDataset(torch.randint(7, (9, 4), generator=RANDOM), torch.randint(3, (9,), generator=RANDOM))
KINDS = ["words", "conv", "square", "linear"]


class Net(nn.Module):
    """A layer of each kind. GPT-2's keeps its matrix transposed, which no shape betrays when that is square."""

    def __init__(self, groups=1):
        super().__init__()
        self.words = nn.Embedding(7, 6)
        self.conv = nn.Conv1d(4, 2, 3, groups=groups)
        self.square = Conv1D(8, 8)
        self.linear = nn.Linear(8, 3)

    def forward(self, x):
        return self.linear(self.square(self.conv(self.words(x)).flatten(1)).tanh())


def adapted(targets=KINDS, groups=1, **options):
    torch.manual_seed(0)
    return get_peft_model(Net(groups), LoraConfig(r=2, lora_alpha=6, target_modules=targets, **options))


def loss_of(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def measured(job, model):
    ewc = ElasticAdapters(model, STRENGTH)
    job.keep(model, torch.optim.SGD(trained(model), 0.1), ewc)
    ewc.measure(job, TASK, lambda batch: loss_of(model, batch), samples_per_step=4)
    return ewc


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


@torch.no_grad()
def move(model):
    for parameter in trained(model):
        parameter.add_(torch.linspace(-0.3, 0.4, parameter.numel()).view(parameter.shape).sin())


def merged(model):
    return dict(copy.deepcopy(model).merge_and_unload().requires_grad_(True).named_parameters())


@pytest.mark.parametrize(
    ("targets", "options"),
    [(KINDS, {}), (KINDS, {"use_rslora": True}), (["linear"], {"init_lora_weights": "pissa"})],
    ids=["plain", "rslora", "pissa"],
)
def test_the_penalty_is_that_of_the_merged_weights_and_pull_adds_its_gradient(job, targets, options):
    model = adapted(targets, **options)
    plain = copy.deepcopy(model).merge_and_unload().requires_grad_(True)
    fisher = mean_squares(dict(plain.named_parameters()), (loss_of(plain, batch) for batch in DataLoader(TASK, 1)))
    before = merged(model)
    layers = {kind: getattr(model, kind) for kind in targets}
    products = {kind: layer.get_delta_weight("default").detach() for kind, layer in layers.items()}
    ewc = measured(job, model)
    assert ewc.penalty() == 0
    move(model)

    after = merged(model)
    names = [f"{kind}.weight" for kind in targets]
    wanted = STRENGTH * sum((fisher[name] * (after[name] - before[name]).square()).sum() for name in names)
    assert ewc.penalty() == pytest.approx(float(wanted.detach()), rel=1e-4)

    changes = {kind: layer.get_delta_weight("default") - products[kind] for kind, layer in layers.items()}
    penalty = STRENGTH * sum((fisher[f"{kind}.weight"] * change.square()).sum() for kind, change in changes.items())
    gradients = torch.autograd.grad(penalty, trained(model))
    ewc.pull()
    ewc.pull()
    for parameter, gradient in zip(trained(model), gradients, strict=True):
        torch.testing.assert_close(parameter.grad, 2 * gradient, rtol=1e-4, atol=1e-5)
    assert all(parameter.grad is None for parameter in model.parameters() if not parameter.requires_grad)


def test_nothing_pulls_before_a_measurement_and_a_later_one_moves_the_anchor(job):
    model = adapted()
    move(model)
    ElasticAdapters(model, STRENGTH).pull()
    assert all(parameter.grad is None for parameter in model.parameters())
    ewc = measured(job, model)
    move(model)
    assert ewc.penalty() > 0
    ewc.measure(job, TASK, lambda batch: loss_of(model, batch))
    assert ewc.penalty() == 0


def test_a_sharded_model_is_pulled_like_an_unsharded_one_by_the_same_state(job):
    whole, model = adapted(), adapted()
    ewc = ElasticAdapters(whole, STRENGTH)
    for name, weight in ewc.parameters().items():
        ewc.add(name, weight, torch.rand(weight.shape))
    move(whole)
    move(model)
    of_shards = ElasticAdapters(model, STRENGTH)
    fully_shard(model)
    of_shards.load_state_dict(ewc.state_dict())
    ewc.pull()
    of_shards.pull()
    for shard, parameter in zip(trained(model), trained(whole), strict=True):
        assert torch.equal(shard.grad.full_tensor(), parameter.grad)


def test_a_state_of_another_rank_is_refused(job):
    state = measured(job, adapted()).state_dict()
    other = get_peft_model(Net(), LoraConfig(r=1, target_modules=KINDS))
    with pytest.raises(ConfigError, match="another rank"):
        ElasticAdapters(other, STRENGTH).load_state_dict(state)


def two_active():
    model = adapted()
    model.add_adapter("other", LoraConfig(r=1, target_modules=["linear"]))
    model.base_model.set_adapter(["default", "other"])
    return model


def quantized():
    model = adapted(["linear"])
    model.linear.base_layer.weight = nn.Parameter(torch.zeros(3, 8, dtype=torch.int8), requires_grad=False)
    return model


@pytest.mark.filterwarnings("ignore:LoRA adapter added to ConvNd")
@pytest.mark.parametrize(
    ("make", "words"),
    [
        (Net, "no active LoRA adapter"),
        (lambda: adapted(["linear"], use_dora=True), "more than the product"),
        (lambda: adapted(["linear"], lora_bias=True), "more than the product"),
        (lambda: adapted(["conv"], groups=2), "in groups"),
        (two_active, "set_adapter"),
        (quantized, "floating-point"),
    ],
)
def test_what_the_penalty_cannot_hold_is_refused(make, words):
    with pytest.raises(ConfigError, match=words):
        ElasticAdapters(make(), STRENGTH)


def test_an_adapter_that_is_no_longer_active_is_refused(job):
    model = adapted()
    ewc = measured(job, model)
    model.add_adapter("other", LoraConfig(r=1, target_modules=KINDS))
    model.set_adapter("other")
    with pytest.raises(ConfigError, match="make a new"):
        ewc.pull()


def test_under_the_trainer_it_holds_the_adapters_back(tmp_path):
    def stretch(strength):
        torch.manual_seed(0)
        config = GPT2Config(vocab_size=31, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
        model = get_peft_model(GPT2LMHeadModel(config), LoraConfig(r=2, task_type="CAUSAL_LM"))
        old, new = ([{"input_ids": ids, "labels": ids} for ids in torch.randint(31, (8, 6))] for _ in range(2))
        arguments = TrainingArguments(tmp_path, max_steps=20, learning_rate=0.01, save_strategy="no", use_cpu=True)
        ewc = ElasticAdapters(model, strength)
        trainer = EWCTrainer(model, arguments, train_dataset=new, ewc=ewc)
        trainer.measure(old)
        trainer.train()
        return ewc.penalty() / strength

    assert 0 < stretch(1e6) < 0.1 * stretch(1e-6)
