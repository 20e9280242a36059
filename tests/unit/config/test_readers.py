"""Each setting names the parts that read it, and a job refuses a given one that none of its parts reads."""

import re
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.config import Config, from_mapping, load
from elaswave.config.readers import declaration, unread
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker, unread_by_optimizer
from elaswave.errors import ConfigError

ROOT = Path(__file__).parents[3]
SETTINGS = [(type(section), name) for _, section in Config() for name, _ in section]
DATA = TensorDataset(torch.ones(4, 1), torch.zeros(4, 1))
SCHEDULER = "--optimizer.scheduler=torch.optim.lr_scheduler:ConstantLR"


def test_every_setting_declares_its_readers():
    """Give a new one `ReadBy` in its annotation."""
    assert [name for section, name in SETTINGS if not declaration(section, name).readers] == []


def test_the_code_reads_every_setting():
    source = "".join(path.read_text() for path in (ROOT / "elaswave").rglob("*.py"))
    code = re.sub(r'(?s)""".*?"""', "", source)
    attributes = set(re.findall(r"(?<=\.)\w+", code))
    assert [name for _, name in SETTINGS if name not in attributes] == []


def unread_of(*words: str) -> list[str]:
    config = load(None, words)
    settings = [*unread(config, config.readers), *unread_by_optimizer(config.optimizer)]
    return [setting.error().key for setting in settings]


@pytest.mark.parametrize(
    "words",
    [
        ["--model.name=gpt", "--model.path=llama"],
        ["--model.path=llama", "--model.dropout=0"],
        ["--model.path=llama", "--model.layers=2"],
        ["--model.path=llama", "--model.base=weights.safetensors"],
        ["--model.path=llama", "--model.adapter_rank=4"],
        ["--model.lora.r=4"],
        ["--model.base=weights.safetensors", "--model.adapter_hold=4"],
        ["--model.patch=4"],
        ["--data.source=text", "--data.path=a.txt", "--data.column=story"],
        ["--data.source=tokens", "--data.path=a.npy", "--data.tokenizer=tokenizer.json"],
        ["--data.dtype=uint32"],
        [SCHEDULER, "--optimizer.warmup_steps=20"],
        ["--optimizer.scheduler_options.gamma=0.5"],
        ["--optimizer.name=sgd", "--optimizer.beta1=0.5"],
        ["--optimizer.name=sgd", "--optimizer.options.weight_decay=0.2", "--optimizer.weight_decay=0.3"],
    ],
)
def test_the_last_setting_has_no_reader_in_a_configs_job(words: list[str]):
    assert unread_of(*words) == [re.findall(r"\w+\.\w+", words[-1])[0]]


@pytest.mark.parametrize(
    "words",
    [
        ["--model.path=llama", "--model.layers=4", "--model.dropout=0.1"],
        ["--model.name=own:Net", "--model.path=anything", "--model.patch=4"],
        ["--data.source=own:Samples", "--data.column=story"],
        ["--optimizer.schedule=constant", "--optimizer.min_lr=1e-5"],
        [SCHEDULER, "--optimizer.warmup_steps=20", "--optimizer.scheduler_options.total_iters=20"],
        ["--parallelism.schedule=gpipe", "--checkpoint.keep=5", "--elasticity.tries=3", "--dvfs.boost=1.5"],
    ],
)
def test_a_default_or_a_setting_that_has_nothing_to_do_passes(words: list[str]):
    assert unread_of(*words) == []


@pytest.mark.parametrize("path", sorted(ROOT.glob("configs/train/*.toml")), ids=lambda path: path.stem)
def test_the_built_in_configs_are_read_whole(path: Path):
    config = load(path)
    assert [*unread(config, config.readers), *unread_by_optimizer(config.optimizer)] == []


def test_a_stored_config_with_all_keys_gives_nothing_more():
    config = load(None, [SCHEDULER, "--optimizer.lr=0.5", "--optimizer.name=sgd", "--training.steps=3"])
    stored = from_mapping(config.model_dump(mode="json"))
    assert [*unread(stored, stored.readers), *unread_by_optimizer(stored.optimizer)] == []
    assert optimizer_maker(stored.optimizer)([torch.zeros(1)]).defaults["weight_decay"] == 0


def test_torchs_optimizers_get_what_is_given_and_keep_their_other_defaults():
    def defaults(*words: str) -> dict:
        return optimizer_maker(load(None, words).optimizer)([torch.zeros(1)]).defaults

    adamw = defaults("--optimizer.name=torch.optim:AdamW", "--optimizer.beta1=0.5", "--optimizer.weight_decay=0.1")
    assert (adamw["betas"], adamw["weight_decay"]) == ((0.5, 0.999), 0.1)
    assert defaults("--optimizer.name=torch.optim:AdamW")["weight_decay"] == 0.01
    assert defaults("--optimizer.name=sgd", "--optimizer.weight_decay=0.5")["weight_decay"] == 0.5


def train_pipeline(config: Config, rate: float = 0.1) -> None:
    net = nn.Sequential(nn.Linear(1, 1))
    with ew.join(config) as job:
        model = job.pipeline(net, DATA, loss=nn.MSELoss())
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=rate), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()


def train_loop(config: Config, after_batches=lambda: None) -> None:
    net = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    with ew.join(config) as job:
        job.keep(net, optimizer)
        for step in job.steps(DataLoader(DATA, 2)):
            for x, y in step:
                nn.functional.mse_loss(net(x), y).backward()
            after_batches()
            optimizer.step()


def of_script(*words: str) -> Config:
    return ew.load_config(None, ["--run.progress=false", "--training.steps=2", *words])


@pytest.mark.usefixtures("torch_as_before")
@pytest.mark.parametrize(
    ("train", "word"),
    [
        (train_pipeline, "--optimizer.lr=0.5"),
        (train_pipeline, "--model.width=64"),
        (train_pipeline, "--data.held_out=2"),
        (train_loop, "--training.precision=bf16"),
        (train_loop, "--training.precision=fp8"),
        (train_loop, "--training.convert=some.module:function"),
        (train_loop, "--training.steps=7"),
        (train_loop, "--parallelism.stages=2"),
    ],
)
def test_a_script_that_only_passes_a_setting_on_or_dumps_it_is_refused(train, word: str):
    config = of_script(word)
    assert from_mapping(config.model_dump()) == config
    with pytest.raises(ConfigError, match="has no effect in this job") as refusal:
        train(config)
    assert word.startswith(f"--{refusal.value.key}=")


@pytest.mark.usefixtures("torch_as_before")
def test_a_script_may_read_a_setting_itself_or_do_what_it_says():
    settings = (config := of_script("--optimizer.lr=0.25")).optimizer
    train_pipeline(config, rate=2 * settings.lr)
    train_pipeline(of_script("--optimizer.lr=0.1"))


@pytest.mark.usefixtures("torch_as_before")
def test_a_script_may_first_read_a_setting_in_its_loop():
    config = of_script("--training.clip_norm=0.5")
    seen = []
    train_loop(config, lambda: seen.append(config.training.clip_norm))
    assert seen == [0.5, 0.5]
