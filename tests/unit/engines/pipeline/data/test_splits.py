"""Only the training split is trained; other splits, and files of their own, are held out."""

import re

import numpy as np
import pytest
from support.lazy import Lazy, needs
from support.models.corpora import config_of, opened, stream_of, write_llm_c, write_rows

from elaswave.engines.pipeline.data.files import files_of
from elaswave.engines.pipeline.data.splits import TRAIN
from elaswave.errors import ConfigError

datasets = Lazy("datasets")
HUB = ["data/train_sft-00000-of-00001.parquet", "data/test_sft-00000-of-00001.parquet"]


def chosen(folder, source, names, pattern="", split=TRAIN):
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True, parents=True)
        (folder / name).write_text("{}" if name == "stats.json" else "text")
    lines = []
    files = files_of(source, folder / pattern, split, lines.append)
    return [str(file.relative_to(folder)) for file in files], lines


@pytest.mark.parametrize(
    ("source", "trained", "others"),
    [
        ("datasets", ["train.jsonl"], ["test.jsonl", "README.md", "stats.json"]),
        ("datasets", ["train.jsonl"], ["test.jsonl", "notes.txt", "raw.zip"]),
        ("datasets", ["a.parquet", "b.parquet"], ["prepare.py", "stats.json", "a.parquet.crc"]),
        ("datasets", ["web.jsonl"], ["web_val.jsonl", "test_data.jsonl"]),
        ("text", ["train.jsonl"], ["test.jsonl", "README.md", "prepare.py"]),
        ("text", ["train.txt"], ["test.txt", "valid.txt", "download.sh"]),
        ("text", ["train.txt"], ["test.txt", "train.py", "prepare.py"]),
        ("text", ["train/a.py"], ["test/a.py", "download.sh"]),
        ("text", ["corpus.txt"], ["valid.txt"]),
        ("text", ["data/train.txt", *(f"src/{n}.py" for n in range(7)), "test_model.py"], ["data/test.txt"]),
        ("datasets", ["train/0.jsonl", "train/1.jsonl"], ["validation/0.jsonl"]),
        ("datasets", ["c4-train.00000-of-01024.json.gz"], ["c4-validation.00000-of-00008.json.gz"]),
        ("datasets", ["a.jsonl", "contest.jsonl"], ["Test.jsonl"]),
        ("datasets", HUB[:1], HUB[1:]),
        ("tokens", ["train.bin"], ["val.bin", "meta.pkl", "prepare.py"]),
        ("tokens", ["fineweb_train_000001.bin"], ["fineweb_val_000000.bin"]),
        ("text", ["wiki.train.raw"], ["wiki.test.raw", "wiki.valid.raw", "README"]),
    ],
)
def test_a_folder_trains_its_training_split_and_says_so(tmp_path, source, trained, others):
    files, (line,) = chosen(tmp_path, source, [*trained, *others])
    assert files == trained
    assert line.startswith("leaves out ")
    assert all(str(tmp_path / name) in line for name in others)


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("text", ["model.py", "test_model.py", "train.py"]),
        ("text", ["README.md", "index.js", "package.json", "test.js", "train.js"]),
        ("text", ["evaluation.md", "index.md", "training.md"]),
        ("text", ["sailing.txt", "strength_training.txt", "turing_test.txt"]),
        ("datasets", ["extra.jsonl", "train.jsonl"]),
        ("datasets", ["books.jsonl", "dev_docs.jsonl", "unit_test_code.jsonl"]),
    ],
)
def test_a_folder_without_splits_trains_all_files(tmp_path, source, names):
    assert chosen(tmp_path, source, names) == (names, [])


@pytest.mark.parametrize(
    ("source", "names", "told"),
    [
        ("datasets", ["train.jsonl", "test.jsonl", "extra.jsonl"], "and of none .*/extra.jsonl; put the word"),
        ("text", ["train.txt", "test.txt", "extra.txt"], "and of none .*/extra.txt"),
        ("tokens", ["train.bin", "val.bin", "extra.bin"], "and of none .*/extra.bin"),
        ("datasets", ["books.jsonl", "web_dev.jsonl"], "web_dev.jsonl may be of the split validation, or not"),
        ("datasets", ["docs.jsonl", "dev_docs.jsonl"], "dev_docs.jsonl may be of the split"),
        ("datasets", ["a.jsonl", "b.csv"], "has .*a.jsonl, .*b.csv; name .* files of one kind"),
        ("datasets", ["a.jsonl", "b.xlsx"], "would leave out .*b.xlsx; unpack or convert"),
        ("datasets", ["train/a.jsonl", "train/b.jsonl.tmp", "test/a.jsonl"], "would leave out .*b.jsonl.tmp"),
        ("tokens", ["a.bin", "b.bin.zst"], "would leave out .*b.bin.zst"),
    ],
)
def test_a_file_that_may_be_meant_or_not_is_refused_by_name(tmp_path, source, names, told):
    with pytest.raises(ConfigError, match=told):
        chosen(tmp_path, source, names)


def test_a_folder_of_documents_is_no_corpus_of_its_readme(tmp_path):
    (tmp_path / "book.pdf").write_text("%PDF-1.7")
    with pytest.raises(ConfigError, match=r"would leave out .*book.pdf"):
        chosen(tmp_path, "text", ["README.md"])


def test_links_are_followed_once_and_a_broken_one_is_not_passed_over(tmp_path):
    write_rows(tmp_path / "disk/b.jsonl", [{"text": "bcde"}])
    write_rows(tmp_path / "corpus/a.jsonl", [{"text": "abcd"}])
    for name, target in {"more": "../disk", "same": "../disk", "up": "..", "self": "."}.items():
        (tmp_path / "corpus" / name).symlink_to(target)
    assert chosen(tmp_path / "corpus", "datasets", [])[0] == ["a.jsonl", "more/b.jsonl"]
    (tmp_path / "corpus/c.jsonl").symlink_to("gone")
    with pytest.raises(ConfigError, match=r"c\.jsonl"):
        opened(config_of("datasets", tmp_path / "corpus"))


def test_a_pattern_of_texts_skips_other_files_as_a_folder_does(tmp_path):
    (tmp_path / "a.png").write_bytes(bytes(9))
    texts = ["a.md", "b/c.md"]
    assert chosen(tmp_path, "text", texts, "**") == (texts, [f"leaves out what is no data ({tmp_path}/a.png)"])


def test_a_pattern_has_splits_too_unless_it_names_one(tmp_path):
    names = ["test_0.bin", "test_1.bin", "train_0.bin"]
    assert chosen(tmp_path, "tokens", names, "*.bin")[0] == names[2:]
    assert chosen(tmp_path, "tokens", names, "test_*.bin") == (names[:2], [])


@pytest.mark.parametrize("names", [[*HUB, "data/train_gen-00000-of-00001.parquet"], ["test.csv", "dev.csv"]])
def test_a_folder_without_one_training_split_is_refused(tmp_path, names):
    with pytest.raises(ConfigError, match=r"has the splits .*test.*, and none is train; name the folder of one"):
        chosen(tmp_path, "datasets", names)


@needs("hf", "datasets")
def test_a_saved_dataset_dict_has_its_splits(tmp_path):
    texts = {"train": "learn it", "test": "judge it", "unsupervised": "skip it!"}
    splits = {name: datasets.Dataset.from_dict({"text": [text]}) for name, text in texts.items()}
    datasets.DatasetDict(splits).save_to_disk(tmp_path / "saved")
    datasets.load_from_disk(tmp_path / "saved").map(lambda row: {"text": "a cache beside the data"})
    trained, held_out, lines = opened(config_of("datasets", tmp_path / "saved", held_out_split="test"))
    assert bytes(stream_of(trained)) == b"learn it\n"
    assert {name: bytes(stream_of(x)) for name, x in held_out.items()} == {"saved (test)": b"judge it\n"}
    assert re.search(r"leaves out the split test \(.*\); the split unsupervised \(", lines[0])
    with pytest.raises(ConfigError, match=r"held_out_split = 'dev': .* it has train, test, unsupervised"):
        opened(config_of("datasets", tmp_path / "saved", held_out_split="dev"))


def test_held_out_files_are_evaluated_up_to_a_number_and_take_nothing_from_the_training(tmp_path):
    write_llm_c(tmp_path / "a.bin", np.arange(41), "uint16")
    write_llm_c(tmp_path / "b.bin", np.arange(100, 121), "uint16")
    for count, last in ((0, 120), (2, 108), (99, 120)):
        config = config_of("tokens", tmp_path / "a.bin", held_out_path=tmp_path / "b.bin", held_out=count)
        trained, held_out, _ = opened(config)
        assert stream_of(trained) == list(range(41))
        assert stream_of(held_out["b.bin"]) == list(range(100, last + 1))
    with pytest.raises(ConfigError, match=r"data.held_out_path = .*b.bin would be held out, but data.path trains it"):
        opened(config_of("tokens", tmp_path / "*.bin", held_out_path=tmp_path / "b.bin"))


def test_a_held_out_folder_with_splits_needs_the_name_of_one(tmp_path):
    for name in ("a.jsonl", "other/train.jsonl", "other/val.jsonl"):
        write_rows(tmp_path / name, [{"text": name}])
    settings = {"source": "datasets", "path": tmp_path / "a.jsonl", "held_out_path": tmp_path / "other"}
    with pytest.raises(ConfigError, match=r"data.held_out_path = .*name one in data.held_out_split"):
        opened(config_of(**settings))
    (samples,) = opened(config_of(**settings, held_out_split="validation"))[1].values()
    assert bytes(stream_of(samples)) == b"other/val.jsonl"[:13]
