"""One name gives the model, its vocabulary and its tokenizer, and a training keeps the commit that it began with."""

import hashlib
import json
import shutil
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import Mock

import pytest
from support.configured import train
from support.huggingface import SHAPE
from support.lazy import Lazy, needs
from support.training import ROOT

from elaswave.cli import export
from elaswave.config import load
from elaswave.engines.pipeline.data.completion import complete
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.export.tokenizers import find_tokenizer
from elaswave.engines.pipeline.models.hub import download_weights
from elaswave.errors import ConfigError
from elaswave.run.run_folder import write_config

transformers, tokenizers, pytestmark = Lazy("transformers"), Lazy("tokenizers"), needs("hf", "transformers")
huggingface_hub = Lazy("huggingface_hub")
OLD, NEW = "a" * 40, "b" * 40
NAME = "owner/model"
NO_ANSWER = 0


def config_of(path, *words):
    sizes = ["--training.steps=1", "--training.train_batch_size=1", "--model.sequence_length=16"]
    return load("configs/train/smollm2.toml", [f"--model.path={path}", *sizes, *words])


class Request(BaseHTTPRequestHandler):
    def do_GET(self):
        status, headers, body = self.server.answer(self.path.partition("?")[0])
        if status == NO_ANSWER:
            return
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, format, *args):
        pass


class Hub(ThreadingHTTPServer):
    """Serves a folder under every commit, on loopback. The next requests get the statuses in `failures`."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), Request)
        self.files = folder / "files"
        self.cache = folder / "cache"
        self.newest = OLD
        self.failures = []
        self.waits = []  # of the client between its tries, in seconds
        config = transformers.AutoConfig.for_model("llama", **SHAPE | {"vocab_size": 300})
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(self.files, max_shard_size="100KB")
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "Day": 299}, "?"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(self.files)
        (self.files / "pytorch_model.bin").touch()

    def fail(self, status):
        self.failures = [status] * 100

    def answer(self, path):
        if NAME in path and self.failures:
            return self.failures.pop(), {}, b""
        if path.startswith(f"/api/models/{NAME}/"):
            return self._answer_of_api(path)
        if not path.startswith(f"/{NAME}/resolve/"):
            return 404, {"X-Error-Code": "RepoNotFound"}, b""
        revision, name = path.split("/")[-2:]
        if revision not in ("main", OLD, NEW):
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        commit = {"X-Repo-Commit": self.newest if revision == "main" else revision}
        if not (self.files / name).exists():
            return 404, {**commit, "X-Error-Code": "EntryNotFound"}, b""
        body = (self.files / name).read_bytes()
        return 200, {**commit, "ETag": hashlib.sha1(body).hexdigest()}, body

    def _answer_of_api(self, path):
        files = [{"type": "file", "path": file.name, "size": 1, "oid": OLD} for file in self.files.iterdir()]
        if "/tree/" in path:
            return 200, {}, json.dumps([] if path.endswith("templates") else files).encode()
        return 200, {}, json.dumps({"id": NAME, "sha": self.newest}).encode()


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    folder = tmp_path / "20260101-000000-run"
    folder.mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(folder))
    return folder


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with Hub(tmp_path) as hub:
        address = f"http://127.0.0.1:{hub.server_port}"
        constants = {
            "ENDPOINT": address,
            "HUGGINGFACE_CO_URL_TEMPLATE": address + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_CACHE": str(hub.cache),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_ETAG_TIMEOUT": huggingface_hub.constants.DEFAULT_ETAG_TIMEOUT,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }
        for name, value in constants.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        monkeypatch.setattr("huggingface_hub.hf_api.api.endpoint", address)
        monkeypatch.setattr("huggingface_hub.utils._http.time", Mock(wraps=time, sleep=hub.waits.append))
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        yield hub
        hub.shutdown()


@pytest.fixture
def go_offline(monkeypatch):
    return lambda: monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


def pinned(*words):
    """A config that bytes would fit, too, on a machine that has only the model's config.json."""
    huggingface_hub.hf_hub_download(NAME, "config.json")
    return config_of(NAME, f"--model.revision={OLD}", "--model.vocabulary=300", *words)


def test_vocabulary_and_tokenizer_follow_from_a_name_or_a_folder(hub):
    for path in (NAME, hub.files):
        config = complete(config_of(path))
        assert config.model.vocabulary == 300
        assert build_dataset(config).sample(0)[0] == 299
        assert complete(config) == config
    assert not [*hub.cache.rglob("*.safetensors")]


def test_a_folder_with_a_tokenizer_reads_bytes_only_if_the_config_says_so(hub):
    with pytest.raises(ConfigError, match=r"has a tokenizer, but .*data\.tokenizer.*data\.encoding"):
        complete(config_of(hub.files, "--model.vocabulary=300"))
    config = config_of(hub.files, "--model.vocabulary=300", "--data.encoding=binary")
    assert complete(config).data == config.data
    assert build_dataset(config).sample(0)[0] == ord("D")


def test_joiners_resumes_and_the_export_keep_the_commit(hub, run):
    config = complete(config_of(NAME, "--checkpoint.every_steps=1"))
    write_config(run, config.model_dump(mode="json"))
    train(config)
    assert not [*hub.cache.rglob("*.bin")]
    hub.newest = NEW
    hub.fail(NO_ANSWER)
    assert dict(complete(config_of(NAME), run).model) == dict(config.model)
    later = run.with_name("20260102-000000-run")
    auto = "--checkpoint.resume=auto"
    for words in ([f"--checkpoint.resume={run}"], [auto], [auto, f"--checkpoint.folder={run}/checkpoints"]):
        assert dict(complete(config_of(NAME, *words), later).model) == dict(config.model)
    export.run([str(run), "tuned", "--transformers"])
    assert transformers.AutoTokenizer.from_pretrained("tuned").encode("Day") == [299]
    assert not hub.waits, "the cache knows all that is needed, also which files the model lacks"
    hub.failures.clear()
    assert complete(config_of(NAME), later).model.revision == NEW


def test_what_cannot_be_had_is_refused(hub):
    for config in (config_of("owner/other"), config_of(NAME, "--model.revision=other")):
        with pytest.raises(ConfigError, match=r"is no folder, and the Hub .*status 404.*check the name"):
            complete(config)
    for file in [*hub.files.glob("*model*"), hub.files / "tokenizer.json"]:
        file.unlink()
    with pytest.raises(ConfigError, match="no weights"):
        download_weights(pinned().model)
    for path in (NAME, hub.files):
        with pytest.raises(ConfigError, match=r"no tokenizer\.json"):
            complete(config_of(path))


def test_a_passing_failure_changes_nothing(hub):
    config = pinned()
    hub.failures = [429, 503, NO_ANSWER]
    assert complete(config).data.tokenizer == NAME
    hub.failures = [429, 429]
    assert {file.suffix for file in download_weights(config.model)} == {".safetensors"}


def test_a_lasting_failure_is_told_and_not_taken_for_absence(hub, go_offline):
    config = pinned()
    texts = {
        429: "status 429.*limits your requests",
        503: "status 503.*try again later",
        401: "status 401.*hf auth login",
        403: "status 403.*hf auth login",
        NO_ANSWER: "disconnected.*the network",
    }
    for status, text in texts.items():
        hub.fail(status)
        with pytest.raises(ConfigError, match=rf"tokenizer\.json.*{text}"):
            complete(config)
        with pytest.raises(ConfigError, match=rf"model\.safetensors.*{text}"):
            download_weights(config.model)
        assert hub.failures, "the tries are bounded"
    go_offline()
    with pytest.raises(ConfigError, match=r"tokenizer\.json.*without HF_HUB_OFFLINE"):
        complete(config)
    with pytest.raises(ConfigError, match=r"config\.json.*without HF_HUB_OFFLINE"):
        complete(config_of("owner/other"))


@pytest.mark.parametrize("has_tokenizer", [True, False])
@pytest.mark.parametrize("is_whole_download", [True, False])
def test_a_filled_cache_is_enough_offline(hub, go_offline, has_tokenizer, is_whole_download):
    if not has_tokenizer:
        (hub.files / "tokenizer.json").unlink()
    config = config_of(NAME, "--model.vocabulary=300")
    if is_whole_download:
        huggingface_hub.snapshot_download(NAME)
    else:
        download_weights(complete(config).model)
    go_offline()
    completed = complete(config)
    assert completed.data.tokenizer == (NAME if has_tokenizer else "")
    assert {file.name for file in download_weights(completed.model)} == {
        file.name for file in hub.files.glob("*.safetensors")
    }


def test_an_export_says_why_it_has_no_tokenizer(hub, capfd):
    pinned()
    hub.fail(429)
    assert find_tokenizer(NAME, "") is None
    assert "status 429" in capfd.readouterr().err
    hub.failures.clear()
    assert find_tokenizer(NAME, "").encode("Day") == [299]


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
