"""Defaults follow from what the user has given, and a resumed run keeps those that it has begun with."""

import json
from pathlib import Path

import pytest
import torch
from support.configured import train
from support.events import Memory
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.config import load
from elaswave.engines.pipeline.data.completion import complete
from elaswave.engines.pipeline.data.sample_length import fitting_length
from elaswave.errors import ConfigError
from elaswave.run.events import Kind, Recorder
from elaswave.run.run_folder import write_config
from elaswave.state.checkpoint.manifests import MANIFEST_FILE

pytestmark = pytest.mark.usefixtures("torch_as_before")
GPT = ("--model.layers=1", "--model.width=8", "--model.heads=1", "--model.sequence_length=4")
SIZES = ("--training.steps=8", "--training.train_batch_size=4", "--run.progress=false")
ROWS = ("--model.path=model", "--data.source=datasets", "--data.path=rows.jsonl", *SIZES)


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saving(folder: str) -> list[str]:
    return [f"--checkpoint.folder={folder}", "--checkpoint.every_steps=4"]


def digests(*words: str) -> dict[int, str]:
    train(load(None, words), recorder=Recorder((sink := Memory(),)))
    return {event["step"]: event["digest"] for event in sink.events if event["kind"] == Kind.STEP_COMMITTED}


def as_of_0_7(folder: str, **sections: dict) -> None:
    """Leave only the checkpoint of step 4, as release 0.7.0 has written it with these settings."""
    Path(folder, "step-00000008").rename(f"last-of-{folder}")
    file = Path(folder, "step-00000004", MANIFEST_FILE)
    manifest = json.loads(file.read_text())
    del manifest["place"]["seed"]
    for name, values in sections.items():
        manifest["config"][name] |= values
    file.write_text(json.dumps(manifest))


def write_model(longest_row: int = 300, *, has_weights: bool = False) -> None:
    sizes = {"vocab_size": 256, "max_position_embeddings": 2048, "hidden_size": 8, "intermediate_size": 8}
    Path("model").mkdir(exist_ok=True)
    config = {"model_type": "llama", "num_hidden_layers": 1, "num_attention_heads": 1} | sizes
    Path("model/config.json").write_text(json.dumps(config))
    if has_weights:
        Path("model/model.safetensors").touch()
    rows = [{"input_ids": [1] * length, "labels": [1] * length} for length in (9, 9, 9, longest_row)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))


@pytest.mark.parametrize(
    ("longest_row", "streams", "limit", "length"),
    [
        (231, [], 2048, 230),
        (5000, [], 2048, 2048),
        (0, [(10**9, 16)], 131_072, 1024),
        (0, [(10**9, 16)], 64, 64),
        (0, [(10**9, 1), (1601, 16)], None, 100),
        (3001, [(10**9, 1)], None, 3000),
    ],
)
def test_the_length_leaves_rows_whole_and_lets_a_stream_fill_a_step(longest_row, streams, limit, length):
    assert fitting_length(longest_row, streams, limit) == length


def test_a_replacement_has_the_length_that_its_job_has_found():
    write_model()
    config = complete(load(None, ROWS))
    assert (config.model.sequence_length, complete(config)) == (299, config)
    write_config("run", config.model_dump(mode="json"))
    write_model(500)
    assert complete(load(None, ROWS), Path("run")).model_dump() == config.model_dump()
    assert complete(load(None, ROWS)).model.sequence_length == 499


@pytest.mark.parametrize(
    ("has_weights", "words", "rate"),
    [(False, [], 3e-3), (True, [], 2e-5), (True, ["--model.lora.r=2"], 2e-4), (True, ["--optimizer.lr=0.1"], 0.1)],
)
def test_a_pretrained_model_is_tuned_at_a_small_rate(has_weights, words, rate):
    write_model(has_weights=has_weights)
    optimizer = complete(load(None, [*ROWS, *words])).optimizer
    assert (optimizer.lr, optimizer.min_lr) == pytest.approx((rate, rate / 10))


@pytest.mark.parametrize("resume", ["auto", "old/step-00000004"])
def test_a_run_of_0_7_goes_on_with_its_rates_and_with_what_it_has_ignored(resume):
    words = [*GPT, *SIZES, "--optimizer.lr=1e-3"]
    whole = digests(*words, "--optimizer.min_lr=3e-4", *saving("old"))
    as_of_0_7("old", model={"patch": 4})
    with pytest.raises(ConfigError, match=r"model\.patch"):
        digests(*words, "--model.patch=4")
    resumed = digests(*words, "--model.patch=4", *saving("old"), f"--checkpoint.resume={resume}")
    assert resumed == {step: whole[step] for step in range(5, 9)}
    for change in ("--optimizer.schedule=linear", "--optimizer.lr=2e-3"):  # another schedule has its own end
        optimizer = complete(load(None, [*words, change, "--checkpoint.resume=old"])).optimizer
        assert optimizer.min_lr == optimizer.lr / 10


@pytest.mark.parametrize("resume", ["auto", "old"])
def test_a_pretrained_run_of_0_7_keeps_its_length_and_its_rate(resume):
    digests(*GPT, *SIZES, *saving("old"))
    as_of_0_7("old", model={"name": "transformers", "path": "model", "sequence_length": 128})
    write_model(has_weights=True)
    config = complete(load(None, [*ROWS, *saving("old"), f"--checkpoint.resume={resume}"]))
    assert (config.model.sequence_length, config.optimizer.lr, config.optimizer.min_lr) == (128, 3e-3, 3e-4)


@pytest.mark.parametrize(("longest_row", "length"), [(50, 200), (300, 299)])
def test_auto_keeps_the_length_of_the_run_before_if_the_rows_fit(longest_row, length):
    digests(*GPT, *SIZES, *saving("old"))
    as_of_0_7("old", model={"name": "transformers", "path": "model", "sequence_length": 200})
    write_model(longest_row)
    assert complete(load(None, [*ROWS, *saving("old"), "--checkpoint.resume=auto"])).model.sequence_length == length


def test_auto_goes_on_with_a_run_of_0_7_whose_weight_decay_counts_by_now():
    words = [*GPT, *SIZES, "--optimizer.name=sgd", *saving("old"), "--checkpoint.resume=auto"]
    digests(*words)
    with pytest.raises(ConfigError, match="weight_decay"):
        digests(*words, "--optimizer.weight_decay=0.5")
    as_of_0_7("old", optimizer={"weight_decay": 0.5})
    assert list(digests(*words, "--optimizer.weight_decay=0.5")) == [5, 6, 7, 8]


def tuned(seed: int, *words: str, scale: float = 1.0) -> list[float]:
    """Return the losses of a script with a given layer and a built one, which sets this seed."""
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(20, 4), torch.randn(20, 1))
    layers = [nn.Linear(4, 8), nn.Dropout(0.5), ew.LayerSpec(lambda: nn.Linear(8, 1))]
    layers[0].weight.data *= scale
    torch.manual_seed(seed)
    losses = []
    with ew.join(load(None, [*SIZES, "--elasticity.script_state=off", *words])) as job:
        model = job.pipeline(layers, data, loss=nn.MSELoss())
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            losses.append(attempt.loss)
    return losses


def test_a_scripts_seed_counts_as_the_setting_does_unless_that_is_given():
    assert tuned(1) == tuned(2, "--training.seed=1") != tuned(2)


def test_auto_does_not_return_a_seeded_scripts_result_for_other_first_weights():
    words = [*saving("first"), "--checkpoint.resume=auto"]
    whole = tuned(1, *words)
    assert tuned(1, *words) == []
    with pytest.raises(ConfigError, match="the script has begun with other weights"):
        tuned(1, *words, scale=2.0)
    Path("first/step-00000008").rename("last")
    assert tuned(1, *words, scale=2.0) == whole[4:], "an unfinished run goes on, as on a machine that draws otherwise"


@pytest.mark.parametrize("resume", ["auto", "first"])
def test_a_resumed_script_keeps_the_seed_that_its_training_has_begun_with(resume):
    whole = tuned(1, *saving("first"))
    with pytest.raises(ConfigError, match="manual_seed = 1, this run has 2"):
        tuned(2, *saving("first"), "--checkpoint.resume=auto")
    Path("first/step-00000008").rename("last")
    assert tuned(2, *saving("first"), f"--checkpoint.resume={resume}") == whole[4:]


@pytest.mark.parametrize("resume", ["auto", "old"])
def test_a_script_of_0_7_goes_on_with_the_seed_of_the_setting(resume):
    whole = tuned(1, "--training.seed=7", *saving("old"))
    as_of_0_7("old")
    assert tuned(1, *saving("old"), f"--checkpoint.resume={resume}") == whole[4:]


def test_rows_that_are_made_later_need_a_given_length():
    write_model()
    later = '--data.switches=[{step = 5, source = "datasets", path = "later.jsonl"}]'
    with pytest.raises(ConfigError, match=r"later\.jsonl.* is to be made later.* set model\.sequence_length"):
        complete(load(None, [*ROWS, later]))
    assert complete(load(None, [*ROWS, later, "--model.sequence_length=512"])).model.sequence_length == 512
    assert complete(load(None, [*ROWS, later.replace("datasets", "tokens")])).model.sequence_length == 299
