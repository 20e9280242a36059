"""A corpus is read as its maker's tool reads it: without its caches, and with its masks."""

import os
from pathlib import Path

import numpy as np
import pytest
from support.models.corpora import config_of, stream_of, write_datatrove, write_llama, write_megatron, write_rows

from elaswave.engines.pipeline.data.dataset import build_dataset, split_data
from elaswave.errors import ConfigError

CORPUS = np.random.default_rng(0).permutation(41)  # with the id 0, which is a target like any other
IS_TARGET = (np.arange(41) % 7 > 2) | (CORPUS == 0)
LABELS = np.where(IS_TARGET, CORPUS, -100)
PARTS = (slice(0, 18), slice(18, 41))  # a sample crosses their border


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    (tmp_path / "corpus").mkdir()
    monkeypatch.chdir(tmp_path)


def save(name, array=range(100, 120)):
    Path("corpus", name).parent.mkdir(parents=True, exist_ok=True)
    np.save(Path("corpus", name), array)


def told(config):
    lines = []
    split_data(config, lines.append)
    return lines


@pytest.mark.parametrize("path", ["corpus", "corpus/web_text_document", "corpus/web*", "corpus/**"])
@pytest.mark.parametrize(
    "cache",
    [
        "web_text_document/cache/GPTDataset_indices/5d41402a-GPTDataset-train-shuffle_index.npy",
        "index-cache/5d41402a_doc_idx.npy",
        "web_text_document_train_indexmap_24ns_16sl_1234s_sample_idx.npy",
        "web_text_document_valid_indexmap_3ep_512msl_0.10ssp_1234s.npy",
        "train_data/global_indices.npy",
    ],
)
def test_the_cache_of_a_training_is_not_trained(cache, path):
    write_megatron(Path("corpus/web_text_document"), [CORPUS], "uint16")
    save(cache)
    Path("corpus/web_description.txt").write_text("{}")
    assert stream_of(build_dataset(config_of("tokens", path))) == CORPUS.tolist()


def test_a_cache_alone_is_no_corpus():
    save("5d41402a-GPTDataset-train-document_index.npy")
    with pytest.raises(ConfigError, match="this folder holds no tokens"):
        build_dataset(config_of("tokens", "corpus"))


@pytest.mark.parametrize("name", ["loss_mask.npy", "attention_mask_0.npy", "labels.npy", "doc_offsets.npy"])
@pytest.mark.parametrize("path", ["corpus", "corpus/*.npy"])
def test_another_array_beside_the_tokens_is_refused_by_name(name, path):
    save("tokens.npy", CORPUS)
    save(name)
    with pytest.raises(ConfigError, match=f"{name} holds no tokens.*by a pattern"):
        build_dataset(config_of("tokens", path))
    assert stream_of(build_dataset(config_of("tokens", "corpus/tok*"))) == CORPUS.tolist()


def test_files_of_several_kinds_are_trained_only_if_a_pattern_names_them():
    write_megatron(Path("corpus/a"), [CORPUS], "uint16")
    save("b.npy")
    with pytest.raises(ConfigError, match=r"several kinds, such as corpus/a\.bin, corpus/b\.npy"):
        build_dataset(config_of("tokens", "corpus"))
    assert stream_of(build_dataset(config_of("tokens", "corpus/*"))) == [*CORPUS, *range(100, 120)]


def write_olmo(tokens="token_ids_part_{:04}.npy", mask="labels_mask_part_{:04}.npy"):
    for number, part in enumerate(PARTS):
        CORPUS[part].astype("uint32").tofile(Path("corpus", tokens.format(number)))
        IS_TARGET[part].tofile(Path("corpus", mask.format(number)))


def write_saved_arrays():
    save("input_ids.npy", CORPUS)
    save("label_mask.npy", IS_TARGET)


def write_neox(tokens, labels):
    write_megatron(Path("corpus", tokens), [CORPUS], "int32")
    write_megatron(Path("corpus", labels), [LABELS], "int32")


def write_masked_datatrove(mask=IS_TARGET):
    write_datatrove(Path("corpus/a.ds"), [CORPUS], "uint16")
    mask.tofile("corpus/a.ds.loss")


MASKED = {
    "olmo_core": (write_olmo, "token_ids_part_*.npy"),
    "olmo": (lambda: write_olmo("input_ids_{}.npy", "label_mask_{}.npy"), "input_ids*"),
    "saved": (write_saved_arrays, "input_ids.npy"),
    "neox": (lambda: write_neox("a_text_document", "a_label_document"), "a_text_document"),
    "neox_chats": (lambda: write_neox("a_chat_document", "a_chat_label_document"), "a_chat_document"),
    "datatrove": (write_masked_datatrove, "a.ds"),
}


@pytest.mark.parametrize("maker", MASKED)
def test_a_mask_says_which_tokens_are_targets(maker):
    write, name = MASKED[maker]
    write()
    for path in ("corpus", "corpus/*", f"corpus/{name}"):
        dataset = build_dataset(config_of("tokens", path, dtype="uint32"))
        inputs, targets = dataset.batch(range(len(dataset)))
        assert inputs.flatten().tolist() == CORPUS[:-1].tolist()
        assert targets.flatten().tolist() == LABELS[1:].tolist()


def test_a_mask_holds_in_a_blend_and_in_held_out_samples():
    write_olmo()
    np.save("plain.npy", np.arange(100, 113))
    blend = [{"path": "corpus", "weight": 1}, {"path": "plain.npy", "weight": 1}]
    trained, held_out = split_data(config_of("tokens", blend=blend, dtype="uint32", held_out=1))
    assert trained.batch([0, 9])[1].tolist() == [LABELS[1:5].tolist(), [101, 102, 103, 104]]
    assert held_out["corpus"].batch([0])[1].tolist() == [LABELS[-4:].tolist()]


def test_a_mask_holds_where_documents_are_kept_apart():
    write_olmo()
    end = int(CORPUS[3])
    write_llama(Path("model"), eos_token_id=end)
    model = {"name": "transformers", "path": "model"}
    dataset = build_dataset(config_of("tokens", "corpus", dtype="uint32", model=model, document_masking=True))
    targets = dataset.batch(range(len(dataset)))[1]
    assert targets.flatten().tolist() == np.where(CORPUS[:-1] == end, -100, LABELS[1:]).tolist()


def test_a_mask_that_is_short_or_missing_is_refused():
    write_olmo()
    config = config_of("tokens", "corpus", dtype="uint32")
    os.truncate("corpus/labels_mask_part_0001.npy", 20)
    with pytest.raises(ConfigError, match=r"labels_mask_part_0001.*masks 20 tokens, but there are 23"):
        build_dataset(config)
    os.remove("corpus/labels_mask_part_0001.npy")
    with pytest.raises(ConfigError, match=r"token_ids_part_0001\.npy lacks the mask"):
        build_dataset(config)


def test_the_identity_sees_a_mask_unless_it_masks_nothing():
    config = config_of("tokens", "corpus")
    write_datatrove(Path("corpus/a.ds"), [CORPUS], "uint16")
    unmasked = build_dataset(config).identity()
    write_masked_datatrove(np.ones(41, bool))
    assert build_dataset(config).identity() == unmasked
    write_masked_datatrove()
    assert build_dataset(config).identity() != unmasked


def test_the_start_names_the_files_and_counts_their_tokens():
    for number in range(4):
        save(f"{number}.npy", np.arange(500))
    save("0_doc_idx.npy")
    np.save("val.npy", CORPUS)
    assert told(config_of("tokens", "corpus", held_out_path="val.npy")) == [
        "data.path = 'corpus': leaves out the indices of samples that a training has cached: corpus/0_doc_idx.npy",
        "data.path = 'corpus': trains 2,000 tokens of 4 files, from corpus/0.npy to corpus/3.npy",
        "data.held_out_path = 'val.npy': holds out 41 tokens of val.npy",
    ]


def test_the_start_names_masks_and_held_out_samples():
    write_saved_arrays()
    (line,) = told(config_of("tokens", "corpus", held_out=2))
    assert line.endswith("of corpus/input_ids.npy, masked by corpus/label_mask.npy, apart from 2 held-out samples")


def test_the_start_counts_the_tokens_of_rows():
    write_rows(Path("rows.jsonl"), [{"input_ids": [1, 2, 3], "labels": [-100, 2, 3]}] * 2)
    assert told(config_of("datasets", "rows.jsonl")) == ["data.path = 'rows.jsonl': trains 6 tokens of rows.jsonl"]
