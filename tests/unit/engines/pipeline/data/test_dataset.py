"""Samples overlap by one token, and data that cannot be used is refused with key, value and remedy."""

import gzip

import numpy as np
import pytest
import torch

from elaswave.config import Config
from elaswave.engines.pipeline.data import contents, sources, stdlib, text_files, tokens
from elaswave.engines.pipeline.data.dataset import TokenDataset, build_dataset
from elaswave.engines.pipeline.data.known_files import FileArray
from elaswave.errors import ConfigError


def config(source="stdlib", path="", encoding="", **model):
    model = {"sequence_length": 8, **model}
    return Config.model_validate(
        {
            "model": model,
            "data": {"source": source, "path": str(path), "encoding": encoding},
            "training": {"train_batch_size": 4, "micro_batch_size": 2},
        }
    )


def write_tokens(path, values):
    np.array(values, np.uint16).tofile(path)
    return path


def test_samples_overlap_by_the_predicted_token():
    data = TokenDataset(np.arange(25, dtype=np.uint16), 8, 256)
    assert len(data) == 3
    assert data.sample(1).tolist() == list(range(8, 17))
    assert data.sample(2)[-1] == 24
    assert data.sample(0).dtype == torch.int64


def test_standard_library_is_real_text_and_bounded(monkeypatch):
    data = build_dataset(config())
    assert len(data) > 10_000
    assert data.identity() == build_dataset(config()).identity()
    monkeypatch.setattr(stdlib, "STDLIB_BYTES_MAX", 5000)
    assert len(stdlib.stdlib_text.__wrapped__()) == 5000


def test_text_is_a_file_or_a_folder_in_order_of_path(tmp_path):
    (tmp_path / "b.md").write_bytes(b"b" * 40)
    (tmp_path / "a.txt").write_bytes(b"a" * 40)
    (tmp_path / "c.bin").write_bytes(b"\0" * 40)
    assert bytes(build_dataset(config("text", tmp_path)).sample(4).tolist()) == b"a" * 8 + b"\n"
    assert len(build_dataset(config("text", tmp_path))) == 10
    assert len(build_dataset(config("text", tmp_path / "a.txt"))) == 4


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_bytes_of_a_text_are_the_same_however_it_was_saved(encoding, end, tmp_path):
    text = "Zürich, 12 € and more\n" * 4
    (tmp_path / "a.txt").write_bytes(text.replace("\n", end).encode(encoding))
    data = build_dataset(config("text", tmp_path / "a.txt"))
    assert data.num_tokens == len(text.encode())
    assert bytes(data.sample(0).tolist()) == text.encode()[:9]


def test_an_older_encoding_is_refused_or_named_or_learned_as_it_is(tmp_path):
    text = "Zürich " * 20
    (tmp_path / "a.txt").write_bytes(text.encode("cp1252"))
    with pytest.raises(ConfigError, match=r"a.txt.*byte 0xfc in 'Z.rich.*--data.encoding=cp1252"):
        build_dataset(config("text", tmp_path / "a.txt"))
    for encoding, expected in (("cp1252", text.encode()), ("binary", text.encode("cp1252"))):
        data = build_dataset(config("text", tmp_path / "a.txt", encoding=encoding))
        assert bytes(data.sample(0).tolist()) == expected[:9]
    with pytest.raises(ConfigError, match=r"data.encoding = 'cp-1252': is unknown"):
        build_dataset(config("text", tmp_path / "a.txt", encoding="cp-1252"))


def test_a_file_of_token_ids_is_not_taken_for_a_text(tmp_path):
    np.arange(99, dtype=np.uint32).tofile(tmp_path / "a.bin")
    with pytest.raises(ConfigError, match="is no text, as it has control characters; for token ids"):
        build_dataset(config("text", tmp_path / "a.bin"))
    assert build_dataset(config("text", tmp_path / "a.bin", encoding="binary")).num_tokens == 4 * 99


def test_a_folder_gives_every_text_whatever_it_is_called(tmp_path):
    for name in ("B.TXT", "a.text", "c.html", "d", "e.markdown"):
        (tmp_path / name).write_text(name[0] * 9)
    (tmp_path / ".git").mkdir()
    for name in ("picture.png", ".git/config", ".hidden"):
        (tmp_path / name).write_bytes(b"\x89PNG\r\n\x1a\n" if name == "picture.png" else b"text")
    lines = []
    found = tokens.open_tokens("text", tmp_path, config().data, tell=lines.append)[1]
    assert [path.name for path in found] == ["B.TXT", "a.text", "c.html", "d", "e.markdown"]
    assert lines == [f"leaves out what is no data ({tmp_path}/.git, {tmp_path}/.hidden, {tmp_path}/picture.png)"]


def test_a_compressed_text_is_read_once_and_an_archive_is_refused(tmp_path):
    pytest.importorskip("pyarrow")
    (tmp_path / "a.txt").write_bytes(b"a")
    for name in "ab":
        (tmp_path / f"{name}.txt.gz").write_bytes(gzip.compress(name.encode()))
    assert bytes(tokens.open_tokens("text", tmp_path, config().data)[0]) == b"a\nb"
    (tmp_path / "c.docx").write_bytes(b"PK\x03\x04")
    with pytest.raises(ConfigError, match="is a zip archive"):
        build_dataset(config("text", tmp_path / "c.docx"))


def test_a_large_text_is_read_from_the_cache_with_the_same_bytes(tmp_path, monkeypatch):
    """Whatever its encoding and line ends; without room for the cache each process holds it."""
    texts = {"a": "é\r\nb\rc\n".encode(), "b": b"", "c": "日本\r\n".encode("utf-8-sig"), "d": "ende".encode("utf-16")}
    (tmp_path / "texts").mkdir()
    for name, text in texts.items():
        (tmp_path / "texts" / name).write_bytes(text)
    monkeypatch.setattr(text_files, "READ_SIZE", 2)
    for limit, cache, is_cached in ((99, "cache", False), (9, "cache", True), (9, "texts/a", False)):
        monkeypatch.setattr(tokens, "HELD_BYTES_MAX", limit)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / cache))
        found, _ = tokens.open_tokens("text", tmp_path / "texts", config().data)
        assert bytes(found[:]).decode() == "é\nb\nc\n\n\n日本\n\nende"
        assert isinstance(found, FileArray) == is_cached


def test_tokens_are_read(tmp_path):
    path = write_tokens(tmp_path / "t.bin", np.arange(40) + 900)
    assert build_dataset(config("tokens", path, vocabulary=1000)).sample(0).tolist() == list(range(900, 909))


def test_token_beyond_the_vocabulary_is_found_before_or_when_used(tmp_path, monkeypatch):
    path = write_tokens(tmp_path / "t.bin", [1] * 39 + [300])
    with pytest.raises(ConfigError, match="the data has token 300") as caught:
        build_dataset(config("tokens", path))
    assert caught.value.key == "model.vocabulary"
    monkeypatch.setattr(sources, "SCAN_TOKENS", 8)
    path = write_tokens(tmp_path / "t.bin", [1] * 36 + [300] + [1] * 10)
    data = build_dataset(config("tokens", path))
    data.sample(0)
    with pytest.raises(ConfigError, match="300"):
        data.sample(4)


def test_identity_sees_content_and_length():
    def identity(values):
        return TokenDataset(np.array(values, np.uint16), 2, 256).identity()

    assert identity([1, 2, 3]) == identity([1, 2, 3])
    assert len({identity([1, 2, 3]), identity([1, 2, 4]), identity([1, 2, 3, 0])}) == 3


def test_identity_of_large_data_reads_blocks_of_it(monkeypatch):
    monkeypatch.setattr(contents, "DIGEST_BLOCKS", 4)
    monkeypatch.setattr(contents, "DIGEST_BLOCK_TOKENS", 2)
    tokens = np.zeros(40, np.uint16)
    before = TokenDataset(tokens, 2, 256).identity()
    tokens[5] = 1
    assert TokenDataset(tokens, 2, 256).identity() == before
    tokens[10] = 1
    assert TokenDataset(tokens, 2, 256).identity() != before


@pytest.mark.parametrize("source", ["text", "tokens"])
def test_unreadable_path(tmp_path, source):
    with pytest.raises(ConfigError, match="cannot be read") as caught:
        build_dataset(config(source, tmp_path / "absent"))
    assert caught.value.key == "data.path"


@pytest.mark.parametrize("content", [b"", b"odd"])
def test_broken_token_file(tmp_path, content):
    (tmp_path / "t.bin").write_bytes(content)
    with pytest.raises(ConfigError, match="cannot be read"):
        build_dataset(config("tokens", tmp_path / "t.bin"))


def test_too_little_data(tmp_path):
    (tmp_path / "a.txt").write_bytes(b"x" * 32)
    with pytest.raises(ConfigError, match=r"32 tokens.* 3 samples of 8.*train_batch_size = 4.*smaller batch"):
        build_dataset(config("text", tmp_path / "a.txt"))
    (tmp_path / "a.txt").write_bytes(b"x" * 33)
    assert len(build_dataset(config("text", tmp_path / "a.txt"))) == 4


class Mine:
    def __init__(self, config):
        self.length = config.model.sequence_length

    def __len__(self):
        return 5

    def sample(self, index):
        return torch.full((self.length + 1,), index)

    def identity(self):
        return "mine"


class Demanding(Mine):
    def __init__(self, config, more):
        super().__init__(config)


class Lacking:
    def __init__(self, config):
        pass

    def __len__(self):
        return 99


def test_a_class_of_ones_own():
    data = build_dataset(config(f"{__name__}:Mine"))
    assert isinstance(data, Mine)
    assert data.sample(4).tolist() == [4] * 9


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("no.such.module:Mine", "cannot be imported"),
        (f"{__name__}:Nothing", "cannot be imported"),
        (f"{__name__}:Demanding", r"must take \(config\)"),
        (f"{__name__}:Lacking", "lacks sample and identity"),
    ],
)
def test_what_cannot_be_data_is_refused(name, reason):
    with pytest.raises(ConfigError, match=reason) as caught:
        build_dataset(config(name))
    assert caught.value.key == "data.source"


def test_too_little_data_of_ones_own(monkeypatch):
    monkeypatch.setattr(Mine, "__len__", lambda self: 3)
    with pytest.raises(ConfigError, match=r"Mine'?: has 3 samples; one step needs training.train_batch_size = 4"):
        build_dataset(config(f"{__name__}:Mine"))
