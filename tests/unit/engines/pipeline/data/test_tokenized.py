"""Texts become one stream of tokens, as the tokenizer says, from whatever kind of file."""

import json

import pytest
from support.lazy import Lazy, needs

from elaswave.config import Config
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.data.tokens import open_tokens
from elaswave.errors import ConfigError

datasets, tokenizers, pytestmark = Lazy("datasets"), Lazy("tokenizers"), needs("hf", "datasets", "tokenizers")
TEXTS = ["a b c d", "b c", "d d d a b"]
IDS = [1, 2, 3, 4, 2, 3, 4, 4, 4, 1, 2]


@pytest.fixture
def tokenizer(tmp_path):
    words = tokenizers.models.WordLevel({"?": 0, "a": 1, "b": 2, "c": 3, "d": 4}, unk_token="?")
    made = tokenizers.Tokenizer(words)
    made.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    made.save(str(tmp_path / "tokenizer.json"))
    return str(tmp_path / "tokenizer.json")


def config(source, path, **data):
    sizes = {"train_batch_size": 1, "micro_batch_size": 1}
    data = {"source": source, "path": str(path), **data}
    return Config.model_validate({"model": {"sequence_length": 10}, "data": data, "training": sizes})


def test_a_saved_dataset_json_and_text_give_the_same_tokens(tmp_path, tokenizer):
    datasets.Dataset.from_dict({"text": TEXTS}).save_to_disk(tmp_path / "saved")
    (tmp_path / "lines.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in TEXTS))
    (tmp_path / "texts").mkdir()
    for number, text in enumerate(TEXTS):
        (tmp_path / "texts" / f"{number}.txt").write_text(text)
    for source, path in (("datasets", "saved"), ("datasets", "lines.jsonl"), ("text", "texts")):
        assert build_dataset(config(source, tmp_path / path, tokenizer=tokenizer)).sample(0).tolist() == IDS


def test_columns_may_hold_tokens_already(tmp_path):
    datasets.Dataset.from_dict({"ids": [IDS[:4], IDS[4:]]}).save_to_disk(tmp_path / "saved")
    assert build_dataset(config("datasets", tmp_path / "saved", column="ids")).sample(0).tolist() == IDS
    with pytest.raises(ConfigError, match="use one of ids"):
        build_dataset(config("datasets", tmp_path / "saved"))


def test_without_a_tokenizer_bytes_are_tokens(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"text": "abcd"}\n{"text": ""}\n{"text": "efghij"}\n')
    sample = build_dataset(config("datasets", tmp_path / "rows.jsonl")).sample(0)
    assert bytes(sample.tolist()) == b"abcd\n\nefghi"


def test_a_tokenizer_encodes_whole_texts_whatever_its_last_call_did(tmp_path, tokenizer):
    stored = tokenizers.Tokenizer.from_file(tokenizer)
    stored.enable_truncation(2)
    stored.enable_padding(length=20)
    stored.save(tokenizer)
    (tmp_path / "a.txt").write_text(" ".join(TEXTS))
    assert build_dataset(config("text", tmp_path / "a.txt", tokenizer=tokenizer)).sample(0).tolist() == IDS


def test_a_text_is_decoded_when_its_encoding_is_certain_and_refused_when_not(tmp_path, tokenizer):
    (tmp_path / "a.txt").write_bytes(" ".join(TEXTS).encode("utf-16"))
    assert build_dataset(config("text", tmp_path / "a.txt", tokenizer=tokenizer)).sample(0).tolist() == IDS
    (tmp_path / "a.txt").write_bytes("a b\nc é d".encode("cp1252"))
    with pytest.raises(ConfigError, match=r"a.txt.*byte 0xe9 .*; save the file as UTF-8"):
        build_dataset(config("text", tmp_path / "a.txt", tokenizer=tokenizer))


def test_what_changes_is_tokenized_anew(tmp_path, tokenizer):
    (tmp_path / "a.txt").write_text(" ".join(TEXTS))
    data = config("text", tmp_path / "a.txt", tokenizer=tokenizer)
    assert build_dataset(data).sample(0).tolist() == IDS
    (tmp_path / "a.txt").write_text(" ".join(["c", *TEXTS]))
    assert build_dataset(data).sample(0).tolist() == [3, *IDS[:-1]]


def test_a_file_that_is_no_tokenizer_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("{}")
    with pytest.raises(ConfigError, match="cannot be read") as caught:
        build_dataset(config("text", tmp_path / "a.txt", tokenizer=str(tmp_path / "a.txt")))
    assert caught.value.key == "data.tokenizer"


ROWS = [{"id": 1, "text": "café, x"}, {"id": 2, "text": "日本"}]
JSONL = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
CSV = 'id,text\n1,"café, x"\n2,日本\n'
SAVED = {
    "rows.JSONL": JSONL.encode(),
    "marked.jsonl": JSONL.encode("utf-8-sig"),
    "wide.jsonl": JSONL.replace("\n", "\r\n").encode("utf-16"),
    "list.json": json.dumps(ROWS).encode("utf-8-sig"),
    "table.csv": CSV.encode(),
    "marked.csv": CSV.replace("\n", "\r\n").encode("utf-8-sig"),
    "semicolons.csv": "id;text\r\n1;café, x\r\n2;日本\r\n".encode("utf-8-sig"),
    "unicode text.txt.tsv": "id\ttext\r\n1\tcafé, x\r\n2\t日本\r\n".encode("utf-16"),
    "excel.csv": "sep=;\r\nID;Text\r\n1;café, x\r\n2;日本\r\n".encode("utf-8-sig"),
    "typed.csv": 'id, text\n1, "café, x"\n2, 日本\n'.encode(),
    "lines.txt": "café, x\r\n日本\r\n".encode("utf-8-sig"),
}


@pytest.mark.parametrize("name", SAVED)
def test_a_table_gives_the_same_texts_however_it_was_saved(name, tmp_path):
    (tmp_path / name).write_bytes(SAVED[name])
    data = build_dataset(config("datasets", tmp_path / name))
    assert bytes(data.sample(0).tolist()) == "café, x\n日本\n".encode()[:11]
    assert data.num_tokens == len("café, x\n日本\n".encode())


@pytest.mark.parametrize("name", SAVED)
def test_the_suffix_of_a_table_says_that_it_has_rows_whatever_the_source(name, tmp_path):
    (tmp_path / "corpus").mkdir()
    (tmp_path / "corpus" / name).write_bytes(SAVED[name])
    (tmp_path / "corpus/README.md").write_text("About it.")
    for path in [f"corpus/{name}", *["corpus"] * (name != "lines.txt")]:
        assert build_dataset(config("text", tmp_path / path)).num_tokens == len("café, x\n日本\n".encode())


def test_among_texts_a_table_of_texts_has_rows_and_another_is_a_text(tmp_path):
    texts = {"a.txt": "first", "b.jsonl": '{"text": "b"}\n{"text": "c"}', "package.json": '{"name": "d"}'}
    (tmp_path / "tree").mkdir()
    for name, text in texts.items():
        (tmp_path / "tree" / name).write_text(text)
    data = config("text", tmp_path / "tree")
    assert bytes(open_tokens("text", tmp_path / "tree", data.data)[0][:]) == b'first\nb\nc\n{"name": "d"}\n'
    (tmp_path / "tree/b.jsonl").write_text('{"input_ids": [1, 2]}')
    with pytest.raises(ConfigError, match=r"b.jsonl, row 1 holds token ids, but other files hold texts"):
        build_dataset(data)


def test_a_table_in_an_older_encoding_wants_its_name(tmp_path):
    (tmp_path / "rows.csv").write_bytes("text\ncafé\nnaïve\n".encode("cp1252"))
    with pytest.raises(ConfigError, match=r"rows.csv.*byte 0xe9 .*--data.encoding=cp1252"):
        build_dataset(config("datasets", tmp_path / "rows.csv"))
    data = build_dataset(config("datasets", tmp_path / "rows.csv", encoding="cp1252"))
    assert bytes(data.sample(0).tolist()) == "café\nnaïve\n".encode()[:11]


def test_a_column_without_texts_is_refused(tmp_path):
    (tmp_path / "rows.csv").write_text("text,price\na,1.5\n")
    with pytest.raises(ConfigError, match=r"data.column = 'price': holds numbers; name a column of texts"):
        build_dataset(config("datasets", tmp_path / "rows.csv", column="price"))


@pytest.mark.parametrize("others", [[float("nan"), 1.5, 2.5], [1.0, float("-inf"), 2.0], [1, "two", [3]]])
@pytest.mark.parametrize("name", ["rows.jsonl", "rows.json"])
def test_other_columns_of_json_may_have_what_python_writes(others, name, tmp_path, tokenizer):
    rows = [{"score": other, "text": text} for other, text in zip(others, TEXTS, strict=True)]
    (tmp_path / name).write_text(
        json.dumps(rows, indent=1) if name == "rows.json" else "\n".join(map(json.dumps, rows))
    )
    assert build_dataset(config("datasets", tmp_path / name, tokenizer=tokenizer)).sample(0).tolist() == IDS


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("rows.csv", "id,text\n", "it has no rows"),
        ("rows.csv", "id,text\n1,\n2,\n", "row 1 .line 2. has no"),
        ("rows.jsonl", "", "it has no rows"),
        ("rows.jsonl", '{"text": "a"}\n{"text": \n', "rows.jsonl.*cannot be read as json"),
        ("rows.jsonl", '{"text": "abcd"}\n{"text": null}\n', "data.column = 'text': in .*rows.jsonl, row 2 has no"),
        ("rows.jsonl", '{"id": 1}\n{"text": "a"}', "rows.jsonl, row 1 has no such column; .* or correct or remove"),
        ("rows.csv", "prompt,completion\n,a\n", r"'prompt': in .*rows.csv, row 1 \(line 2\) has no value there"),
        ("rows.csv", "prompt,completion\na,\n", r"'completion': in .*rows.csv, row 1 \(line 2\) has no value"),
        ("rows.jsonl", '{"text": "a"}\n{"text": "a", "prompt": "b", "completion": "c"}', "row 2 holds a prompt and"),
        ("rows.jsonl", '{"text": "a"}\n{"text": NaN}', "row 2 has no value"),
        ("rows.jsonl", '{"text": "a", "score": NaN}\n\n{"text": a}', "line 3: Expecting value"),
        ("rows.jsonl", '{"words": "a", "score": NaN}\n{"words": "b", "score": "c"}', "use one of .*words"),
    ],
)
def test_an_empty_or_broken_table_is_refused_with_its_cause_and_row(name, content, told, tmp_path):
    (tmp_path / name).write_text(content)
    with pytest.raises(ConfigError, match=told):
        build_dataset(config("datasets", tmp_path / name))


def test_a_tokenizer_may_have_a_byte_order_mark(tmp_path, tokenizer):
    file = tmp_path / "tokenizer.json"
    file.write_text(file.read_text("utf-8"), "utf-8-sig")
    (tmp_path / "a.txt").write_text(" ".join(TEXTS))
    assert build_dataset(config("text", tmp_path / "a.txt", tokenizer=tokenizer)).sample(0).tolist() == IDS
