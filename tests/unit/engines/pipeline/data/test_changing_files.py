"""A job trains the files that it began with, or names the one that has changed; times decide nothing."""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.models.corpora import config_of, stream_of, write_rows, write_tokenizer

from elaswave.config import from_mapping
from elaswave.engines.pipeline.data import dataset, job_files, known_files
from elaswave.engines.pipeline.data.contents import changed_files, digest_of
from elaswave.engines.pipeline.data.dataset import build_dataset, tasks_in
from elaswave.engines.pipeline.data.files import ignore
from elaswave.engines.pipeline.later_data import OpenTasks
from elaswave.engines.pipeline.models import tokenizer
from elaswave.errors import ConfigError

TOKENS = np.arange(100_001, dtype="u2") % 199  # more than the probes of a file cover
UNPROBED = 3000


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(known_files, "QUIET_S", 0.0)
    for folder in ("run", "web", "other"):
        Path(folder).mkdir()


def worker(config, tell=ignore) -> OpenTasks:
    return OpenTasks(config, Path("run"), tell)


def flip_bit(file: Path, position: int = 2 * UNPROBED) -> None:
    """Change a file in place, and keep its size and its time."""
    status = file.stat()
    data = bytearray(file.read_bytes())
    data[position] ^= 1
    file.write_bytes(data)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


def replace_by_copy(file: Path) -> None:
    Path(shutil.copy(file, "copy")).replace(file)


CHANGES = {"one bit": flip_bit, "shorter": lambda file: os.truncate(file, 200)}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("name", ["token_ids.npy", "labels_mask.npy"])
def test_a_file_of_tokens_or_its_mask_that_changes_under_a_job_is_named(name, change):
    np.save("web/token_ids.npy", TOKENS)
    np.save("web/labels_mask.npy", TOKENS % 3 > 0)
    config = config_of("tokens", "web")
    data = worker(config).dataset
    CHANGES[change](Path("web", name))
    for read in (lambda: data.sample(len(data) - 1), lambda: worker(config)):
        with pytest.raises(ConfigError, match=f"web/{name}.* has changed since the job began"):
            read()


@pytest.mark.parametrize(
    "change", [Path.touch, replace_by_copy, lambda file: file.write_bytes(file.read_bytes()), Path.unlink]
)
def test_a_job_goes_on_while_it_has_the_same_bytes(change):
    np.save("a.npy", TOKENS)
    data = worker(config_of("tokens", "a.npy", length=1000)).dataset
    change(Path("a.npy"))
    assert stream_of(data) == TOKENS.tolist()


def test_a_read_waits_for_a_copy_that_is_on_its_way(monkeypatch):
    np.save("a.npy", TOKENS)
    data = worker(config_of("tokens", "a.npy", length=1000)).dataset
    content = Path("a.npy").read_bytes()
    Path("a.npy").write_bytes(b"")
    sizes = [len(content), 9000, 900]
    monkeypatch.setattr(known_files, "TICK_S", 0.0)
    monkeypatch.setattr(known_files.time, "sleep", lambda _: Path("a.npy").write_bytes(content[: sizes.pop()]))
    assert stream_of(data) == TOKENS.tolist()


def test_a_file_that_is_too_large_to_be_read_whole_is_named_if_it_is_written_between_its_probes(monkeypatch):
    monkeypatch.setattr(job_files, "WHOLE_BYTES", 0)
    monkeypatch.setattr(known_files, "SYSTEM", type("Clock", (), {"wall": lambda: 0.0}))
    np.save("a.npy", TOKENS)
    data = worker(config_of("tokens", "a.npy")).dataset
    os.chmod("a.npy", 0o600)
    assert data.sample(0).tolist() == [0, 1, 2, 3, 4]
    with open("a.npy", "r+b") as file:
        file.seek(known_files.PROBE_BYTES + 2)
        file.write(b"\1\0")
    os.utime("a.npy", (1, 1))  # a write within the clock's tick would have the same time
    with pytest.raises(ConfigError, match=r"a\.npy.* was written or touched"):
        data.sample(0)
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "contents")
    assert data.sample(0).tolist() == [0, 1, 2, 3, 4]
    np.save("a.npy", TOKENS[::-1])
    with pytest.raises(ConfigError, match=r"a\.npy.* has changed"):
        data.sample(0)


WRITERS = {
    "tokens": lambda stem, text: np.save(stem, np.frombuffer(text.encode(), "u1")),
    "text": lambda stem, text: Path(f"{stem}.txt").write_text(text),
    "datasets": lambda stem, text: write_rows(Path(f"{stem}.jsonl"), [{"text": text}]),
}


@pytest.mark.parametrize("kind", WRITERS)
def test_a_replacement_gets_the_files_that_the_job_began_with(kind, monkeypatch):
    def samples(tasks: OpenTasks):
        return [stream_of(data) for data in (tasks.dataset, *tasks.held_out.values())], tasks.tasks

    for folder in ("web", "other"):
        WRITERS[kind](f"{folder}/b\udce9", f"{folder} at first" * 9)
    config = config_of(kind, "web", held_out_path="other")
    first = samples(worker(config))
    for folder in ("web", "other"):
        WRITERS[kind](f"{folder}/a", "later" * 9)
        next(Path(folder).glob("b*")).touch()
    monkeypatch.setenv("XDG_CACHE_HOME", "cache of another node")
    assert samples(worker(config)) == first
    assert stream_of(build_dataset(config)) != first[0][0]
    WRITERS[kind]("other/b\udce9", "OTHER at first" * 9)
    shutil.rmtree("cache of another node", ignore_errors=True)
    with pytest.raises(ConfigError, match=r"data\.held_out_path = 'other/b.* has changed"):
        worker(config)


@pytest.mark.parametrize("row", [{"text": "Rome " * 9}, {"input_ids": [1, 2, 3], "labels": [1, 2, 3]}])
def test_tokens_in_the_cache_outlast_their_corpus_and_the_cache_but_not_a_cut(row):
    config = config_of("datasets", write_rows(Path("a.jsonl"), [row] * 9))
    expected = worker(config).dataset.sample(8).tolist()
    Path("a.jsonl").unlink()
    data = worker(config).dataset
    shutil.copytree("cache", "links", copy_function=os.link)
    shutil.rmtree("cache")
    assert data.sample(8).tolist() == expected
    (file,) = (file for file in Path("links").rglob("*") if file.suffix in (".uint8", ".rows"))
    os.truncate(file, 0)
    with pytest.raises(ConfigError, match=file.name):
        data.sample(8)


def test_a_corpus_that_changes_while_it_is_tokenized_leaves_nothing_in_the_cache(monkeypatch):
    file = write_rows(Path("a.jsonl"), [{"text": "Rome " * 9}])
    monkeypatch.setattr("elaswave.engines.pipeline.data.tokens._text_of", lambda _, text: flip_bit(file, 12) or text)
    with pytest.raises(ConfigError, match=r"a\.jsonl.* has changed"):
        worker(config_of("datasets", file))
    assert not [*Path("cache").rglob("*.uint8")]


def test_the_files_that_differ_from_a_checkpoint_are_named():
    a, b, c = ("web/a", "1", ""), ("web/b", "2", "20"), ("web/c", "3", "")
    assert changed_files([a, b], [("moved/x", "1", "10"), ("moved/y", "2", "")]) == changed_files([], [a]) == ""
    assert changed_files([a, b], [a, ("web/b", "2", "21")]) == "web/b has other contents"
    assert changed_files([a, b], [b, a]) == "web/b has other contents, and 1 more differ"
    assert changed_files([a, c], [a, b, c]) == "web/b is new"
    assert changed_files([a, b, c], [a, c]) == "web/b is gone"


def test_too_many_files_to_be_named_in_a_checkpoint_are_compared_as_one(monkeypatch):
    for name in "ab":
        np.save(f"web/{name}", TOKENS[:99])

    def digests():
        return OpenTasks(config_of("tokens", "web"), None, ignore).tasks[1][0].files

    each = digests()
    monkeypatch.setattr(dataset, "NAMED_FILES_MAX", 1)
    assert (len(each), len(digests()), changed_files(each, digests())) == (2, 1, "")
    np.save("web/b", TOKENS[1:100])
    assert changed_files(each, digests()) == "some of its files"


def test_many_sources_read_the_tokenizer_once_are_hashed_once_and_print_a_few_lines(monkeypatch):
    write_tokenizer(Path("model"))
    blend = [{"path": str(write_rows(Path(f"{n}.jsonl"), [{"text": "a" * (9 + n)}])), "weight": 1} for n in range(30)]
    switches = [{"step": step, "source": "datasets", "blend": blend} for step in (2, 3)]
    data = {"source": "datasets", "tokenizer": "model/tokenizer.json", "blend": blend, "switches": switches}
    reads, hashed, lines = [], [], []
    read_text = tokenizer.read_text
    monkeypatch.setattr(tokenizer, "read_text", lambda file: reads.append(file.name) or read_text(file))
    monkeypatch.setattr(dataset, "digest_of", lambda tokens: hashed.append(tokens) or digest_of(tokens))
    tasks = worker(from_mapping({"model": {"sequence_length": 4, "vocabulary": 300}, "data": data}), lines.append)
    assert tasks.dataset.identity()
    assert len(tasks_in(tasks.dataset)) == 3
    assert (reads.count("tokenizer.json"), len(hashed), len(lines)) == (1, 30, 9)
    assert lines[-1].startswith("22 more such lines, the last: data.blend.29.path")


def test_only_the_first_worker_reads_the_tokens_that_identify_a_source(monkeypatch):
    np.save("a.npy", TOKENS)
    config = config_of("tokens", "a.npy")
    identity = digest_of(TOKENS)
    assert worker(config).dataset.identity() == identity
    data = worker(config).dataset
    monkeypatch.setattr(known_files.Reader, "read", None)
    assert data.identity() == identity


def test_data_that_comes_later_is_not_read_with_another_tokenizer():
    write_tokenizer(Path("model"))
    switches = [{"step": 2, "source": "text", "path": "b.txt"}]
    Path("a.txt").write_text("Rome " * 9)
    tasks = worker(config_of("text", "a.txt", tokenizer="model/tokenizer.json", switches=switches))
    Path("b.txt").write_text("Oslo " * 9)
    assert (tasks.files.num_tasks, tasks.with_next(ignore).files.num_tasks) == (1, 2)
    Path("model/tokenizer_config.json").write_text(json.dumps({"eos_token": "<|turn|>"}))
    with pytest.raises(ConfigError, match=r"data\.tokenizer = 'model/tokenizer_config\.json': has changed"):
        tasks.with_next(ignore)


def test_a_damaged_list_of_files_is_not_trusted():
    np.save("a.npy", TOKENS[:9])
    config = config_of("tokens", "a.npy")
    worker(config)
    (file,) = Path("run/files").glob("*.json")
    file.write_text(json.dumps({"num_tasks": "many"}))
    assert stream_of(worker(config).dataset) == TOKENS[:9].tolist()
