"""Only the training split is trained; other splits, and files of their own, are held out."""

import numpy as np
import pytest
from support.lazy import Lazy, needs
from support.models.corpora import config_of, opened, stream_of, write_llm_c, write_rows

from elaswave.engines.pipeline.data.files import TRAIN, files_of
from elaswave.errors import ConfigError

datasets = Lazy("datasets")
HUB = ["data/train_sft-00000-of-00001.parquet", "data/test_sft-00000-of-00001.parquet"]


def chosen(folder, source, names, pattern="", split=TRAIN):
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text("text")
    lines = []
    files = files_of(source, folder / pattern, split, lines.append)
    return [str(file.relative_to(folder)) for file in files], lines


@pytest.mark.parametrize(
    ("source", "trained", "others"),
    [
        ("datasets", ["train.jsonl"], ["test.jsonl", "README.md", "extra.jsonl"]),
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
    assert "alone, and leaves out" in line


@pytest.mark.parametrize(
    ("source", "names"),
    [("text", ["model.py", "test_model.py", "train.py"]), ("datasets", ["extra.jsonl", "train.jsonl"])],
)
def test_a_folder_without_splits_trains_all_files(tmp_path, source, names):
    assert chosen(tmp_path, source, names) == (names, [])


def test_a_pattern_of_texts_skips_other_files_as_a_folder_does(tmp_path):
    (tmp_path / "a.png").write_bytes(bytes(9))
    texts = ["a.md", "b/c.md"]
    assert chosen(tmp_path, "text", texts, "**") == (texts, ["2 texts; skipped: a.png (not a text)"])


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
    assert lines[0].endswith("trains the split train alone, and leaves out test, unsupervised")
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
