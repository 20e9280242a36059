"""Files of tokens give the ids that their writers stored, or are refused with the cause."""

import gzip
import os
from pathlib import Path

import numpy as np
import pytest
from support.models.corpora import config_of, opened, stream_of, write_datatrove, write_llm_c, write_megatron

from elaswave.engines.pipeline.data import known_files, token_files
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.errors import ConfigError

NARROW = np.random.default_rng(0).integers(0, 50_000, 81)
WIDE = np.random.default_rng(0).integers(0, 128_000, 81)


def read(path, **data):
    return stream_of(build_dataset(config_of("tokens", path, **data)))


def without_index(file, documents, dtype):
    write_datatrove(file, documents, dtype)
    Path(f"{file}.index").unlink()


WRITERS = {
    "a.npy": lambda file, tokens, dtype: np.save(file, tokens.astype(dtype)),
    "rows.npy": lambda file, tokens, dtype: np.save(file, tokens.astype(dtype).reshape(9, 9)),
    "llm_c.bin": write_llm_c,
    "a.v1_text_document": lambda file, tokens, dtype: write_megatron(
        file, np.split(tokens, [5, 40]), dtype.replace("uint32", "int32")
    ),
    "a.ds": lambda file, tokens, dtype: write_datatrove(file, np.split(tokens, [5, 40]), dtype),
    "metadata.ds": lambda file, tokens, dtype: without_index(file, [tokens], dtype),
}


@pytest.mark.parametrize(("tokens", "dtype"), [(NARROW, "uint16"), (WIDE, "uint32")])
@pytest.mark.parametrize("name", WRITERS)
def test_a_header_or_an_index_decides_the_type(tmp_path, name, tokens, dtype):
    WRITERS[name](tmp_path / name, tokens, dtype)
    assert read(tmp_path / name) == read(tmp_path / name, dtype="int64") == tokens.tolist()
    assert read(tmp_path) == read(tmp_path / "*") == tokens.tolist()


@pytest.mark.parametrize("name", WRITERS)
def test_a_file_that_was_cut_short_is_refused(tmp_path, name):
    WRITERS[name](tmp_path / name, WIDE, "uint32")
    (file,) = (file for file in tmp_path.iterdir() if file.suffix in (".bin", ".ds", ".npy"))
    os.truncate(file, file.stat().st_size - 8)
    with pytest.raises(ConfigError, match="cannot be read as tokens"):
        read(tmp_path / name)


@pytest.mark.parametrize("tokens", [NARROW, WIDE, NARROW % 7])
@pytest.mark.parametrize(("dtype", "size"), [("uint32", "four"), ("int64", "eight")])
def test_a_raw_file_of_wider_ids_needs_its_type(tmp_path, tokens, dtype, size):
    tokens.astype(dtype).tofile(tmp_path / "part-0.npy")  # as OLMo's, without a header
    with pytest.raises(ConfigError, match=f"looks like {size}-byte ids, so set data.dtype = '{dtype}'"):
        read(tmp_path / "part-0.npy")
    assert read(tmp_path / "part-0.npy", dtype=dtype) == tokens.tolist()


@pytest.mark.parametrize("vocabulary", [4, 65, 256, 50_000])
def test_two_byte_ids_need_no_setting(tmp_path, vocabulary):
    (NARROW % vocabulary).astype(np.uint16).tofile(tmp_path / "a.bin")
    assert read(tmp_path / "a.bin") == (NARROW % vocabulary).tolist()


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (b'{"text": "a line"}\r\n' * 9, "looks like text"),
        ("words\n".encode("utf-16") * 9, "looks like text"),
        pytest.param(gzip.compress(b"a" * 99), "is compressed by gzip", id="gzip"),
        (b"PAR1" + bytes(range(99)), "is a table of Parquet"),
    ],
)
def test_what_holds_no_tokens_is_refused(tmp_path, content, told):
    (tmp_path / "a.bin").write_bytes(content)
    with pytest.raises(ConfigError, match=told):
        read(tmp_path / "a.bin")


def test_floats_negative_ids_and_masks_are_refused(tmp_path):
    np.save(tmp_path / "floats.npy", NARROW / 2)
    np.save(tmp_path / "labels.npy", np.where(NARROW % 2, NARROW, -100))
    (NARROW[1:] % 2 == 0).tofile(tmp_path / "a.npy")
    for name, told in (("floats.npy", "holds float64"), ("labels.npy", "has token -100"), ("a.npy", "as a mask does")):
        with pytest.raises(ConfigError, match=told):
            read(tmp_path / name)


def test_shards_are_one_stream_in_the_order_of_their_names(tmp_path):
    parts = np.split(WIDE, [2, 3, 3, 30])
    for number, part in enumerate(parts):
        write_llm_c(tmp_path / f"{number}.bin", part, "uint32")
    WIDE[:2].astype(np.uint32).tofile(tmp_path / "0.bin")
    (tmp_path / "empty.bin").touch()
    assert read(tmp_path / "*.bin", dtype="uint32") == WIDE.tolist()
    with pytest.raises(ConfigError, match="no file matches this pattern"):
        read(tmp_path / "*.npy")


def write_shards(folder, count):
    for number in range(count):
        write_llm_c(folder / f"{number:05}.bin", NARROW[:8] + number, "uint16")
    return config_of("tokens", folder / "*.bin")


def test_a_start_opens_few_of_many_shards_and_a_training_keeps_few_open(tmp_path, monkeypatch):
    config = write_shards(tmp_path, 1000)
    inspected = set()
    layout_of = token_files.layout_of
    monkeypatch.setattr(token_files, "layout_of", lambda file, dtype: inspected.add(file) or layout_of(file, dtype))
    descriptors = len(os.listdir("/proc/self/fd"))
    dataset = build_dataset(config)
    dataset.identity()
    assert len(inspected) == token_files.PROBED_SHARDS
    assert stream_of(dataset) == np.concatenate([NARROW[:8] + number for number in range(1000)])[:-3].tolist()
    assert len(os.listdir("/proc/self/fd")) <= descriptors + known_files.OPEN_FILES_MAX


def test_a_shard_that_the_start_has_not_opened_is_checked_when_it_is_read(tmp_path):
    config = write_shards(tmp_path, 200)
    write_llm_c(tmp_path / "00001.bin", WIDE[:4], "uint32")
    dataset = build_dataset(config)
    with pytest.raises(ConfigError, match=r"00001.bin.*another header or type than the other shards"):
        dataset.sample(2)
    write_llm_c(tmp_path / "00002.bin", NARROW[:9], "uint16")
    with pytest.raises(ConfigError, match=r"00002.bin.*has changed since the job began"):
        dataset.sample(4)


def test_the_identity_sees_changed_shards_but_not_their_place(tmp_path):
    (tmp_path / "a").mkdir()
    config = write_shards(tmp_path / "a", 200)
    identities = [build_dataset(config).identity()]
    for name, tokens in (("00001.bin", NARROW[:9]), ("00199.bin", NARROW[1:9]), ("00200.bin", NARROW[:8])):
        write_llm_c(tmp_path / "a" / name, tokens, "uint16")
        identities.append(build_dataset(config).identity())
    assert len(set(identities)) == 4
    (tmp_path / "a").rename(tmp_path / "b")
    assert opened(config_of("tokens", tmp_path / "b"))[0].identity() == identities[-1]
