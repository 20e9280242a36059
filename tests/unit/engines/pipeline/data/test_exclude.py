"""A source takes a list of files, `exclude` and `max_epochs`; without a bad file, the others go on where they were."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest
from pydantic import TypeAdapter
from tokenizers import Tokenizer, models, pre_tokenizers

from elaswave.config import Config, from_mapping, load_job
from elaswave.engines.pipeline.data.length import with_steps
from elaswave.engines.pipeline.data.microbatch import in_dataset, shuffled_index
from elaswave.engines.pipeline.data.part import Part
from elaswave.engines.pipeline.data.plan import check_epochs, describe_plan
from elaswave.engines.pipeline.data.position import resumed_schedule
from elaswave.engines.pipeline.data.sample_schedule import schedule_samples
from elaswave.engines.pipeline.later_data import OpenTasks
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import DataPosition, FileLayout

LENGTHS = (43, 30, 57, 26)  # no multiples of a sample
Sample = tuple[int, ...]


def ids_of(number: int) -> list[int]:
    """Return the tokens of a file: all are distinct, and their hundreds tell the file."""
    return list(range(100 * number, 100 * number + LENGTHS[number]))


def write_rows(number: int, rows: list[dict]) -> None:
    Path(f"web/{number}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write(kind: str) -> dict:
    """Write four files of a kind, and return the settings that read them."""
    Path("web").mkdir()
    for number in range(4):
        ids = ids_of(number)
        pairs = [ids[start : start + 3] for start in range(0, len(ids), 3)]
        if kind == "masks":
            np.save(f"web/token_ids_{number}.npy", np.array(ids, np.uint16))
            np.save(f"web/labels_mask_{number}.npy", np.arange(len(ids)) % 2 == 0)
        elif kind == "ids":
            write_rows(number, [{"input_ids": pair} for pair in pairs])
        elif kind == "rows":
            write_rows(number, [{"input_ids": pair, "labels": pair} for pair in pairs])
        elif kind == "words":
            write_rows(number, [{"text": " ".join(map(str, pair))} for pair in [[], *pairs]])
        else:
            np.save(f"web/{number}.npy", np.array(ids, np.uint16))
    if kind == "words":
        tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(400)}, "399"))
        tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        tokenizer.save("tokenizer.json")
    source = "datasets" if kind in ("ids", "rows", "words") else "tokens"
    more = {"words": {"tokenizer": "tokenizer.json"}, "held out": {"held_out": 2}}.get(kind, {})
    return {"source": source, "path": "web"} | more


def config_of(data: dict, **training) -> Config:
    training = {"train_batch_size": 1, "micro_batch_size": 1} | training
    return from_mapping({"model": {"sequence_length": 4, "vocabulary": 400}, "data": data, "training": training})


class Run:
    """The samples of a config, from the position of another run after a step."""

    def __init__(self, data: dict, before: Run | None = None, step: int = 0, **training) -> None:
        config = config_of(data, **training)
        self.open = OpenTasks(config, None, lambda line: None)
        self.schedule = schedule_samples(config, self.open.tasks, DataPosition())
        if before:
            stored = json.loads(json.dumps(asdict(before.schedule.position_after(step))))
            position = TypeAdapter(DataPosition).validate_python(stored)
            resumed = resumed_schedule(self.schedule, position, Path("saved"), ["data.path = "], has_data=False)
            self.schedule = schedule_samples(config, self.open.tasks, resumed.origin)  # as a newcomer does

    def read(self, after: int, count: int) -> list[Sample]:
        indices = [in_dataset(self.schedule.ids(step + 1, 0))[0] for step in range(after, after + count)]
        samples = map(self.open.dataset.sample, indices)
        return [tuple((sample if sample.dim() == 1 else sample[0]).tolist()) for sample in samples]

    def epoch(self, after: int = 0) -> list[Sample]:
        return self.read(after, len(self.open.dataset))


def without(samples: list[Sample], *files: int) -> list[Sample]:
    return [sample for sample in samples if not {token // 100 for token in sample} & {*files}]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", ["tokens", "masks", "ids", "rows", "words"])
@pytest.mark.parametrize(("bad", "worse"), [(1, 3), (0, 2), (2, 1)])
def test_the_other_files_finish_the_epoch_in_their_order_and_then_have_whole_epochs(kind, bad, worse):
    data = write(kind)
    first = Run(data)
    size = len(first.open.dataset)
    rest = without(first.epoch(size)[9:], bad)
    for file in Path("web").glob(f"*{bad}.*"):
        file.unlink()
    second = Run(data | {"exclude": [f"*{bad}.*"]}, first, size + 9)
    assert second.read(size + 9, len(rest)) == rest
    fresh = Run(data | {"exclude": [f"*{bad}.*"]})
    assert sorted(second.epoch(size + 9 + len(rest))) == sorted(fresh.epoch())
    again = Run(data | {"exclude": [f"*{bad}.*"]}, second, size + 12)
    assert again.read(size + 12, 90) == second.read(size + 12, 90)
    both = data | {"exclude": [f"*{bad}.*", f"web/*{worse}.*"]}
    third, left = Run(both, second, size + 12), without(rest[3:], worse)
    assert third.read(size + 12, len(left)) == left
    assert sorted(third.epoch(size + 12 + len(left))) == sorted(Run(both).epoch())
    late = size + 9 + len(rest) + 4
    left = without(second.epoch(late - 4)[4:], worse)
    assert Run(both, second, late).read(late, len(left)) == left


@pytest.mark.parametrize("held_bytes", [0, 1000])
@pytest.mark.parametrize("bad", [0, 1, 2])
def test_texts_go_on_as_bytes(monkeypatch, held_bytes, bad):
    monkeypatch.setattr("elaswave.engines.pipeline.data.tokens.HELD_BYTES_MAX", held_bytes)
    texts = ["abcdefghijklmnopqrstuvw", "ABCDEFGHIJKLMNOPQRSTUVWXYZ", "0123456789+-*/()[]"]
    for number, text in enumerate(texts):
        Path(f"{number}.txt").write_text(text)
    data = {"source": "text", "path": "*.txt"}
    first = Run(data)
    second = Run(data | {"exclude": [f"{bad}.txt"]}, first, 3)
    count = second.schedule.origin.sources[0].narrowing.end - 3
    rest = [sample for sample in first.epoch()[3:] if not {*sample} & {*texts[bad].encode()}]
    assert second.read(3, count) == [sample for sample in rest if sample in second.read(3, count)]
    assert count >= len(rest) - 1  # the line end behind the file goes with it


def test_held_out_tokens_stay_untrained_and_a_planned_exclude_equals_a_resume():
    data = write("held out")
    first, narrower = Run(data), data | {"exclude": ["3.npy"]}
    second = Run(narrower, first, 7)
    (held_out,) = second.open.held_out.values()
    assert not {token for sample in second.read(7, 80) for token in sample} & {*held_out.sample(0)[1:].tolist()}
    switch = {"step": 8, "source": "tokens", "path": "web", "exclude": ["3.npy"]}
    assert Run(data | {"switches": [switch]}).read(7, 80) == second.read(7, 80)


def test_what_would_repeat_samples_is_refused_and_names_exclude():
    data = write("tokens")
    first = Run(data)
    second = Run(data | {"exclude": ["1.npy"]}, first, 5)
    back = {"exclude": ["1.npy"], "path": "web", "weight": 1}
    switches = [{"step": 9, "source": "tokens", "path": "web"}]
    for settings, before in (
        (data | {"path": "web/[012].npy"}, first),
        (data | {"path": "web/[02].npy", "exclude": ["1.npy"]}, first),
        (data, second),
        ({"source": "tokens", "blend": [back], "switches": switches}, first),
    ):
        with pytest.raises(ConfigError, match=r"(?s)(?=.*repeat)(?=.*exclude)"):
            Run(settings, before, 6)
    Run({"source": "tokens", "blend": [back, {"path": "web/1.npy", "weight": 1}]}, second, 6)


def test_rows_that_are_partly_held_out_lose_files_only_between_epochs():
    data = write("rows") | {"held_out": 2}
    first = Run(data)
    with pytest.raises(ConfigError, match="where an epoch ends"):
        Run(data | {"exclude": ["1.jsonl"]}, first, 5)
    size = len(first.open.dataset)
    epoch = Run(data | {"exclude": ["1.jsonl"]}, first, size).epoch(size)
    assert len({*without(epoch, 1)}) == len(epoch)


def test_twelve_thousand_files_lose_one_at_step_one_million():
    files = tuple((f"web/{number}.npy", f"p{number}", "") for number in range(12_000))
    layout = FileLayout(lengths=(1000,) * 12_000, trained=12_000_000)
    whole = Part("web", "a", 12_000_000, files=files, layout=layout)
    less = replace(layout, lengths=layout.lengths[1:], trained=11_999_000)
    part = Part("web", "b", 11_999_000, files=files[:7] + files[8:], layout=less, exclude=("web/7.npy",))
    config = config_of({})
    position = schedule_samples(config, {1: [whole]}, DataPosition()).position_after(1_000_000)
    schedule = schedule_samples(config, {1: [part]}, position)
    expected = [shuffled_index(7, count, whole.size) for count in range(1_000_000, 1_030_000)]
    kept = [index - 1000 * (index >= 8000) for index in expected if index // 1000 != 7]
    assert len(kept) < len(expected)
    assert schedule.ids(1_000_000 + len(kept), 0)[0] == kept[-1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_list_is_read_as_people_save_it(encoding):
    write("tokens")
    Path("web/2.npy").rename("web/test 2.npy")
    text = '# the mix\r\n\r\n  web\\3.npy  \r\n"test 2.npy",\r\ngone.npy\r\n./0.npy  # good\r\n'
    Path("web/mix.txt").write_bytes(text.encode(encoding))
    config = load_job(None, ["--data.files=web/mix.txt", "--data.exclude=gone.npy"])
    listed = load_job(None, ["--data.files=['web/3.npy', 'web/test 2.npy', 'web/0.npy']"])
    for data in (config.data, listed.data):
        (listing,) = Run(data.model_dump()).open.files.listings.values()
        assert [file.name for file in listing.files] == ["web/3.npy", "web/test 2.npy", "web/0.npy"]


@pytest.mark.parametrize(
    ("data", "told"),
    [
        ({"files": "mix.txt"}, "data.files = 'mix.txt': line 2 has 'web/9.npy'"),
        ({"files": "none.txt"}, "cannot be read as a list"),
        ({"files": "web/0.npy"}, "cannot be read as a list"),
        ({"files": ["web/0.npy", "web"]}, "twice"),
        ({"files": ["web/0.npy"], "path": "web"}, "list it in data.files"),
        ({"path": "web", "exclude": ["web"]}, "leaves none"),
    ],
)
def test_a_wrong_choice_of_files_is_named(data, told):
    write("tokens")
    Path("mix.txt").write_text("web/0.npy\nweb/9.npy\n")
    with pytest.raises(ConfigError, match=told):
        Run({"source": "tokens"} | data)


def test_the_plan_is_told_and_kept_within_max_epochs():
    write("tokens")
    blend = [{"path": "web/0.npy", "weight": 1, "max_epochs": 2}, {"path": "web/2.npy", "weight": 1}]
    schedule = Run({"source": "tokens", "blend": blend}, steps=40).schedule
    check_epochs(schedule)
    told = "planned through step 40: web/0.npy 80 tokens, 2.00 epochs; web/2.npy 80 tokens, 1.43 epochs"
    assert describe_plan(schedule) == told
    with pytest.raises(ConfigError, match=r"blend.1.path.*1.43 epochs of it, beyond max_epochs = 1 from step 30 on"):
        check_epochs(Run({"source": "tokens", "blend": blend, "max_epochs": 1}, steps=40).schedule)
    parts = [Part(f"s{number}", str(number), 10 + number, weight=1) for number in range(1000)]
    assert len(describe_plan(schedule_samples(config_of({}, steps=9000), {1: parts}, DataPosition()))) < 400


def test_epochs_end_with_the_last_whole_batch():
    data = write("tokens")  # of 38 samples
    assert with_steps(config_of(data, epochs=2.5, train_batch_size=4), None).training.steps == 23
    assert with_steps(config_of(data, epochs=2, steps=7), None).training.steps == 7
    with pytest.raises(ConfigError, match="fills no step"):
        with_steps(config_of(data, epochs=0.01), None)


def test_unset_keys_leave_a_blend_as_older_checkpoints_have_it():
    data = config_of({"source": "tokens", "blend": [{"path": "a", "weight": 1}]}).data
    assert data.model_dump(mode="json")["blend"] == [{"weight": 1, "path": "a", "source": ""}]
