"""One name gives the model, its vocabulary and its tokenizer, and a training keeps the commit that it began with."""

import shutil
from types import SimpleNamespace

import pytest
from support.huggingface import SHAPE
from support.lazy import Lazy, needs
from support.training import ROOT

from elaswave.cli import export
from elaswave.config import load
from elaswave.engines.layers.data.dataset import build_dataset
from elaswave.engines.layers.models.completion import complete, unused_tokenizer_warning
from elaswave.errors import ConfigError
from elaswave.run.run_folder import write_config
from elaswave.train import train

transformers, tokenizers, pytestmark = Lazy("transformers"), Lazy("tokenizers"), needs("hf", "transformers")
OLD, NEW = "a" * 40, "b" * 40
NAME = "owner/model"


def config_of(path, *words):
    sizes = ["--training.steps=1", "--training.train_batch_size=1", "--model.sequence_length=16"]
    return load("configs/train/smollm2.toml", [f"--model.path={path}", *sizes, *words])


class Hub:
    """Serves a folder under every commit."""

    def __init__(self, folder):
        self.files = folder / "files"
        self.cache = folder / "cache"
        self.newest = OLD
        self.is_reachable = True
        config = transformers.AutoConfig.for_model("llama", **SHAPE | {"vocab_size": 300})
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(self.files, max_shard_size="100KB")
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "Day": 299}, "?"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(self.files)
        (self.files / "pytorch_model.bin").touch()

    def model_info(self, name, **options):
        if name != NAME or not self.is_reachable:
            raise OSError("no answer")
        return SimpleNamespace(siblings=[SimpleNamespace(rfilename=path.name) for path in self.files.iterdir()])

    def hf_hub_download(self, name, file, revision):
        cached = self.cache / (revision or self.newest) / file
        if not cached.exists():
            self.model_info(name)
            cached.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.files / file, cached)
        return cached


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    folder = tmp_path / "20260101-000000-run"
    folder.mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(folder))
    return folder


@pytest.fixture
def hub(tmp_path, monkeypatch):
    hub = Hub(tmp_path)
    monkeypatch.setattr("elaswave.engines.layers.models.hub._import_client", lambda model: hub)
    return hub


def test_vocabulary_and_tokenizer_follow_from_a_name_or_a_folder(hub):
    for path in (NAME, hub.files):
        config = complete(config_of(path))
        assert config.model.vocabulary == 300
        assert build_dataset(config).sample(0)[0] == 299
        assert complete(config) == config
    assert not [*hub.cache.rglob("*.safetensors")]


def test_a_folder_with_a_given_vocabulary_reads_bytes_and_says_so(hub):
    config = config_of(hub.files, "--model.vocabulary=300")
    assert complete(config) == config
    assert build_dataset(config).sample(0)[0] == ord("D")
    assert "data.tokenizer" in unused_tokenizer_warning(config)


def test_joiners_resumes_and_the_export_keep_the_commit(hub, run):
    config = complete(config_of(NAME, "--checkpoint.every_steps=1"))
    write_config(run, config.model_dump(mode="json"))
    train(config)
    assert not [*hub.cache.rglob("*.bin")]
    hub.newest = NEW
    hub.is_reachable = False
    assert complete(config_of(NAME), run).model == config.model
    later = run.with_name("20260102-000000-run")
    auto = "--checkpoint.resume=auto"
    for words in ([f"--checkpoint.resume={run}"], [auto], [auto, f"--checkpoint.folder={run}/checkpoints"]):
        assert complete(config_of(NAME, *words), later).model == config.model
    export.run([str(run), "tuned", "--transformers"])
    assert transformers.AutoTokenizer.from_pretrained("tuned").encode("Day") == [299]
    hub.is_reachable = True
    assert complete(config_of(NAME), later).model.revision == NEW


def test_what_cannot_be_had_is_refused(hub):
    with pytest.raises(ConfigError, match="is no folder, and the Hub"):
        complete(config_of("owner/other"))
    config = complete(config_of(NAME))
    hub.is_reachable = False
    with pytest.raises(ConfigError, match="no weights"):
        train(config)
    (hub.files / "tokenizer.json").unlink()
    with pytest.raises(ConfigError, match=r"no tokenizer\.json"):
        complete(config_of(hub.files))


@pytest.mark.processes  # downloads and gigabytes don't belong in `make check`
@pytest.mark.timeout(600)
def test_the_pretrained_distilgpt2_goes_from_a_config_to_its_export(run):
    name = "distilbert/distilgpt2"
    try:
        stock = transformers.AutoModelForCausalLM.from_pretrained(name)
    except OSError:
        pytest.skip(f"needs {name} from the Hugging Face Hub")
    train(config_of(name, "--training.steps=3", "--model.sequence_length=64"))
    export.run([str(run), "tuned", "--transformers"])
    tuned = transformers.AutoModelForCausalLM.from_pretrained("tuned")
    text = (ROOT / "configs/train/lighthouse.txt").read_text()[-300:]
    ids = transformers.AutoTokenizer.from_pretrained("tuned")(text, return_tensors="pt").input_ids
    assert tuned.config.attn_pdrop == 0.1
    assert tuned(ids, labels=ids).loss < stock(ids, labels=ids).loss - 0.3
    shutil.rmtree(run)
    shutil.rmtree("tuned")
