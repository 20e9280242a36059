"""The parameter groups of a config train what the same groups train in plain torch."""

import tomllib

import pytest
import torch
from support.optimizing import run_attempts
from torch import nn
from torch.utils.data import TensorDataset

from elaswave.cli.rehearsal import rehearse
from elaswave.config import Config, from_mapping, load
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.errors import ConfigError
from elaswave.job import connect_job

STEPS = 8
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(1))
Y = X.sum(1, keepdim=True) + 5
SETTINGS = """
training = { steps = 8, train_batch_size = 16, clip_norm = 0.0 }

[optimizer]
lr = 0.02
weight_decay = 0.5
scheduler = "transformers:get_wsd_schedule"
scheduler_options = { num_warmup_steps = 2, num_stable_steps = 3, num_decay_steps = 3, decay_type = "linear" }

[[optimizer.groups]]
names = ["0.weight", "3.b*"]
weight_decay = 2.0

[[optimizer.groups]]
names = ["[02].*"]
lr = 0.05
"""


def make_net() -> nn.Sequential:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 1))


def train(net: nn.Module, config: Config, make: object = None) -> list[float]:
    """Train as a config's job does, and return the rates that it reports."""
    with connect_job(config) as job:
        model = job.pipeline(net, TensorDataset(X, Y), loss=nn.MSELoss())
        optimizer = job.shard(make or optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        run_attempts(job, model, optimizer)
        return [optimizer.lr(step) for step in range(1, STEPS + 1)]


def test_groups_with_warm_up_stable_and_decay_follow_plain_torch():
    pytest.importorskip("transformers")
    factors = [0, 1 / 2, 1, 1, 1, 1, 2 / 3, 1 / 3]
    plain = make_net()
    groups = [
        {"params": [plain[0].weight, plain[3].bias], "weight_decay": 2.0},
        {"params": [plain[2].weight], "lr": 0.05},
        {"params": [plain[0].bias, plain[2].bias], "lr": 0.05, "weight_decay": 0.0},
        {"params": [plain[3].weight]},
    ]
    adamw = torch.optim.AdamW(groups, lr=0.02, betas=(0.9, 0.95), weight_decay=0.5)
    scheduler = torch.optim.lr_scheduler.LambdaLR(adamw, [*factors, 0].__getitem__)
    for _ in range(STEPS):
        adamw.zero_grad()
        nn.functional.mse_loss(plain(X), Y).backward()
        adamw.step()
        scheduler.step()
    net = make_net()
    assert train(net, from_mapping(tomllib.loads(SETTINGS))) == pytest.approx([0.02 * factor for factor in factors])
    torch.testing.assert_close(net.state_dict(), plain.state_dict(), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        ({"groups": [{"names": ["0.*", "bias"]}]}, r"groups.0.names = 'bias': matches no .* such as 0.weight, 0.bias"),
        ({"groups": [{"names": ["*"]}, {"names": ["0.*"]}]}, r"groups.1.names = '0.\*': earlier groups take all"),
        ({"name": "torch.optim:Rprop", "groups": [{"names": ["*"], "weight_decay": 0.1}]}, "has no such option"),
        ({"groups": [{"names": []}]}, "groups.0.names"),
        ({"groups": [{"names": "0.*"}]}, "groups.0.names"),
        ({"groups": [{"names": ["*"], "decay": 0}]}, "known here: lr, muon, names, weight_decay"),
    ],
)
def test_a_group_that_would_have_no_effect_is_refused(optimizer: dict, message: str):
    with pytest.raises(ConfigError, match=message):
        train(make_net(), from_mapping({"optimizer": optimizer}))


def test_a_scripts_own_groups_do_not_silence_those_of_the_config():
    net = make_net()
    config = load(None, ['--optimizer.groups=[{names=["0.*"], lr=0.1}]'])
    with pytest.raises(ConfigError, match=r"optimizer.groups = .*without groups of its own"):
        train(net, config, torch.optim.SGD(net.parameters(), lr=0.1))


def test_a_pattern_without_a_match_is_refused_before_workers_start():
    config = load(None, ['--optimizer.groups=[{names=["embedding.*", "lm_head.*"], lr=0.1}]'])
    with pytest.raises(ConfigError, match=r"'lm_head.\*': matches no trained parameter"):
        rehearse(config, print)
