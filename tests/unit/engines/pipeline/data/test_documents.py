"""Documents end once with the end of text, and have the same tokens however they are stored and cut into pieces."""

import bz2
import gzip
import json
import lzma
import random

import numpy as np
import pytest
from support.lazy import Lazy, needs
from support.models.corpora import END, config_of, opened, stream_of, write_llama, write_rows, write_tokenizer

from elaswave.engines.pipeline.data import documents as pieces
from elaswave.engines.pipeline.data import text_files, token_cache, tokens
from elaswave.errors import ConfigError

pytestmark = needs("hf", "datasets", "tokenizers")
tokenizers = Lazy("tokenizers")
datasets = Lazy("datasets")
pyarrow = Lazy("pyarrow")


@pytest.fixture
def text_of(tmp_path):
    """Return a function that decodes what a source trains with the tokenizer in `tmp_path / "model"`."""
    tokenizer = write_tokenizer(tmp_path / "model")

    def decoded(source, path, **data):
        config = config_of(source, path, length=1, tokenizer=tmp_path / "model/tokenizer.json", **data)
        return tokenizer.decode(stream_of(opened(config)[0]), skip_special_tokens=False)

    return decoded


def test_each_document_ends_once(tmp_path, text_of):
    file = write_rows(tmp_path / "rows.jsonl", [{"text": text} for text in ("Paris", "", f"Rome{END}", "a\nb\n")])
    assert text_of("datasets", file) == f"Paris{END}Rome{END}a\nb\n{END}"


@pytest.mark.parametrize(
    ("template", "expected"), [("<|turn|> $A", "<|turn|>a{0}<|turn|>b{0}"), (f"$A {END}", "a{0}b{0}")]
)
def test_what_the_tokenizer_adds_comes_once_for_a_document(tmp_path, text_of, template, expected):
    tokenizer = write_tokenizer(tmp_path / "model")
    special = [(END, 256), ("<|turn|>", 257)]
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(template, special_tokens=special)
    tokenizer.save(str(tmp_path / "model/tokenizer.json"))
    file = write_rows(tmp_path / "rows.jsonl", [{"text": "a"}, {"text": f"b{END}"}])
    assert text_of("datasets", file) == expected.format(END)


@pytest.mark.parametrize("source", ["text", "datasets"])
def test_a_text_file_is_a_document_with_its_line_ends(tmp_path, text_of, source):
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/a.txt").write_bytes("one\r\n\r\ntwo\r\n".encode("utf-8-sig"))
    (tmp_path / "texts/b.txt").write_text("three")
    assert text_of(source, tmp_path / "texts") == f"one\n\ntwo\n{END}three{END}"


def test_the_end_is_the_models_if_the_tokenizer_names_none_and_else_its_lack_is_told(tmp_path, text_of):
    file = write_rows(tmp_path / "rows.jsonl", [{"text": "ab"}])
    (tmp_path / "model/tokenizer_config.json").unlink()
    for _ in ("tokenized", "cached"):
        (line,) = opened(config_of("datasets", file, length=1, tokenizer=tmp_path / "model/tokenizer.json"))[2]
        assert "documents get no end of text" in line
    write_llama(tmp_path / "model", eos_token_id=[257, 256])
    model = {"name": "transformers", "path": str(tmp_path / "model")}
    trained, _, lines = opened(config_of("datasets", file, length=1, model=model))
    assert stream_of(trained)[-1] == 257
    assert lines == []


def trained_tokenizer(kind, text):
    """Return a tokenizer that marks the beginning of a text, or whose tokens span spaces and line ends."""
    if kind == "unigram":
        tokenizer = tokenizers.SentencePieceUnigramTokenizer()
        tokenizer.train_from_iterator([text], 60, False, ["?"], unk_token="?")
        return tokenizer._tokenizer
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    if kind == "bytes":
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=True)
    else:
        tokenizer.normalizer = tokenizers.normalizers.Prepend("▁")
    tokenizer.train_from_iterator([text], tokenizers.trainers.BpeTrainer(vocab_size=150, show_progress=False))
    return tokenizer


@pytest.mark.parametrize("kind", ["bytes", "unsplit", "unigram"])
def test_pieces_give_the_tokens_of_the_whole_text(kind, monkeypatch):
    words = ["the", "they're", " ", " ", "  ", "\n", "\n\n", ".\n", "12345", "日本語", "。", "lighthouse", "=" * 200]
    text = "".join(random.Random(0).choices(words, [9] * 12 + [1], k=4000))
    tokenizer = trained_tokenizer(kind, text[:3000])
    monkeypatch.setattr(pieces, "PIECE_CHARACTERS", 200)
    monkeypatch.setattr(pieces, "BATCH_CHARACTERS", 1000)
    parts = [text[start : start + 777] for start in range(0, len(text), 777)]
    encoded = list(pieces.encode_documents(tokenizer, [parts], None))
    assert len(encoded) > 30
    assert np.concatenate(encoded).tolist() == tokenizer.encode(text).ids


def test_a_large_text_is_never_held_whole_and_its_progress_is_shown(tmp_path, text_of, monkeypatch, capsys):
    text = "some words in a line\n" * 500
    (tmp_path / "a.txt").write_text(text, "utf-16")
    for module, name, value in ((text_files, "READ_SIZE", 300), (pieces, "PIECE_CHARACTERS", 200)):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(tokens, "PROGRESS_S", 0.0)
    assert text_of("text", tmp_path / "a.txt") == text + END
    printed = capsys.readouterr().err
    assert "a.txt: 10,501 tokens so far, in file 1 of 1" in printed
    assert printed.endswith("a.txt: 10,501 tokens\n")


COMPRESSORS = {
    "jsonl.gz": gzip.compress,
    "json.bz2": bz2.compress,
    "jsonl.xz": lzma.compress,
    "jsonl.zst": lambda data: pyarrow.compress(data, "zstd", asbytes=True),
}


@pytest.mark.parametrize("suffix", COMPRESSORS)
def test_compressed_rows_are_read_and_a_torn_file_is_refused(tmp_path, text_of, suffix):
    file = tmp_path / f"rows.{suffix}"
    members = ['{"text": "Zürich"}\r\n'.encode("utf-8-sig"), b'{"text": "Rome"}']
    file.write_bytes(b"".join(map(COMPRESSORS[suffix], members)))
    assert text_of("datasets", file) == f"Zürich{END}Rome{END}"
    file.write_bytes(file.read_bytes()[:-5])
    with pytest.raises(ConfigError, match="cannot be read"):
        text_of("datasets", file)


@pytest.mark.parametrize(
    "content",
    [
        '["2020-01-01", "b"]',
        '{\n "text": "2020-01-01",\n "about": {}\n}\n{\n "text": "b"\n}',
        '{"text": "2020-01-01"} {"text": "b", "labels": 1}',
        '{"text": "2020-01-01"}\n\n\ufeff{"text": "b"}\n',
    ],
)
def test_other_forms_of_json_give_the_same_documents(tmp_path, text_of, content):
    (tmp_path / "rows.json").write_text(content)
    assert text_of("datasets", tmp_path / "rows.json") == f"2020-01-01{END}b{END}"


def test_parquet_gives_the_same_documents(tmp_path, text_of):
    datasets.Dataset.from_dict({"id": [1, 2], "Text": ["a", "b"]}).to_parquet(tmp_path / "rows.parquet")
    assert text_of("datasets", tmp_path / "rows.parquet") == f"a{END}b{END}"


@pytest.mark.parametrize(
    ("second", "told"),
    [(5, "row 2 holds token ids, but the first row a text"), ("\ud83d", "row 2 has half"), ({}, "row 2 holds {}")],
)
def test_a_row_that_is_no_text_is_named(tmp_path, text_of, second, told):
    with pytest.raises(ConfigError, match=f"in .*/rows.jsonl, {told}"):
        text_of("datasets", write_rows(tmp_path / "rows.jsonl", [{"text": "a"}, {"text": second}]))


def test_what_a_killed_writer_has_left_is_neither_read_nor_kept(tmp_path, text_of):
    file = write_rows(tmp_path / "rows.jsonl", [{"text": "Paris"}])
    text_of("datasets", file)
    (cached,) = (tmp_path / "cache").rglob("*.uint16")
    cached.with_name(f".{cached.name}.0123456789ab").write_bytes(cached.read_bytes()[:4])
    cached.with_suffix(token_cache.ROWS_SUFFIX).write_bytes(b"without its index")
    cached.unlink()
    assert text_of("datasets", file) == f"Paris{END}"
    assert not list(cached.parent.glob(".*"))


def test_positions_begin_anew_behind_the_end_of_text(tmp_path):
    write_llama(tmp_path / "model", eos_token_id=9)
    np.save(tmp_path / "a.npy", [1, 2, 9, 3, 9, 9, 4, 5, 6, 7, 8, 9, 1])
    model = {"name": "transformers", "path": str(tmp_path / "model")}
    trained = opened(config_of("tokens", tmp_path / "a.npy", length=6, model=model, document_masking=True))[0]
    inputs, targets = trained.batch([0, 1])
    assert inputs["input_ids"].tolist() == [[1, 2, 9, 3, 9, 9], [4, 5, 6, 7, 8, 9]]
    assert inputs["position_ids"].tolist() == [[0, 1, 2, 0, 1, 0], [0, 1, 2, 3, 4, 5]]
    assert targets.tolist() == [[2, 9, -100, 9, -100, -100], [5, 6, 7, 8, 9, -100]]
    (tmp_path / "model/config.json").write_text(json.dumps({"vocab_size": 300}))
    with pytest.raises(ConfigError, match="needs the end of text"):
        opened(config_of("tokens", tmp_path / "a.npy", model=model, document_masking=True))
