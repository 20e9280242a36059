"""Jobs that are resumed with other settings train each sample once, name each change, and have the bits of a plan."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from support.configured import train
from support.events import Memory
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint.export import export_universal

pytestmark = pytest.mark.usefixtures("torch_as_before")


def blend(**weights: float) -> list[dict[str, object]]:
    return [{"path": f"{name}.npy", "weight": weight} for name, weight in weights.items()]


BASE = {
    "model": {"layers": 1, "width": 8, "heads": 1, "sequence_length": 4},
    "data": {"source": "tokens", "blend": blend(web=2, code=1)},
    "training": {"train_batch_size": 4, "steps": 2},
    "optimizer": {"schedule": "constant", "warmup_steps": 0},
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(("web", "code", "math")):
        np.save(f"{name}.npy", np.random.default_rng(seed).integers(256, size=200 + 40 * seed, dtype=np.uint16))


def run(name: str, resume: str = "", **sections: dict) -> list[dict]:
    """Train BASE with some other settings, save in the folder `name`, and return the events."""
    values = {key: BASE.get(key, {}) | sections.get(key, {}) for key in BASE | sections}
    values["training"] = {key: value for key, value in values["training"].items() if value is not None}
    sink = Memory()
    checkpoint = {"folder": name, "every_steps": 100, "resume": resume}
    train(from_mapping(values | {"checkpoint": checkpoint}), recorder=Recorder((sink,)))
    return sink.events


def of_steps(events: list[dict], *fields: str) -> list[tuple]:
    commits = [event for event in events if event["kind"] == Kind.STEP_COMMITTED]
    return [tuple(commit[field] for field in fields) for commit in commits]


@pytest.mark.parametrize("numerics", ["exact", "compact"])
def test_a_ramp_and_later_blends_have_the_bits_of_resumes_with_these_changes(numerics):
    runs = [(2, blend(web=2, code=1)), (4, blend(math=1, web=3)), (6, blend(code=1, web=1, math=2))]
    in_resumes = []
    for number, (batch, parts) in enumerate(runs):
        training = {"train_batch_size": batch, "steps": (4, 6, 8)[number], "numerics": numerics}
        in_resumes += run(f"run{number}", f"run{number - 1}" * bool(number), training=training, data={"blend": parts})
    switches = [{"tokens": 32 * n, "source": "tokens", "blend": runs[n][1]} for n in (1, 2)]
    training = {"train_batch_size": 6, "rampup_batch_size": [2, 2, 16], "steps": 8, "numerics": numerics}
    planned = run("planned", training=training, data={"switches": switches})
    fields = "step", "digest", "loss", "samples", "total_tokens"
    assert of_steps(planned, *fields) == of_steps(in_resumes, *fields)
    assert of_steps(planned, "samples", "total_tokens")[-1] == (28, 112)


def test_a_ramp_that_is_over_and_a_switch_that_never_comes_refuse_no_resume():
    training = {"train_batch_size": 4, "micro_batch_size": 2, "rampup_batch_size": [2, 2, 4], "steps": 3}
    data = {"switches": [{"step": 12, "source": "tokens", "path": "math.npy"}]}
    run("first", training=training, data=data)
    larger = training | {"train_batch_size": 8, "micro_batch_size": 4, "steps": 4}
    assert of_steps(run("second", "first", training=larger, data=data), "step", "samples") == [(4, 16)]
    with pytest.raises(ConfigError, match="rampup_batch_size"):
        run("empty", "auto", training=larger, data=data)


def test_length_and_schedule_in_tokens_hold_across_another_batch():
    training = {"train_tokens": 160, "steps": None}
    optimizer = {"schedule": "linear", "warmup_tokens": 32, "decay_ratio": 0.5, "lr": 0.5, "min_lr": 0.0}
    first = run("first", training=training | {"steps": 3}, optimizer=optimizer)
    second = run("second", "first", training=training | {"train_batch_size": 2}, optimizer=optimizer)
    rates = dict(of_steps(first + second, "total_tokens", "lr"))
    tokens = [16, 32, *range(48, 161, 8)]
    assert rates == pytest.approx({count: 0.5 * min(count / 32, 1, (160 - count) / 80) for count in tokens})
    assert of_steps(run("third", "second", training=training, optimizer=optimizer), "step") == []


def test_a_universal_checkpoint_goes_on_behind_its_samples_with_another_batch():
    run("first")
    export_universal(Path("first/step-00000002"), Path("universal"))
    training = {"train_batch_size": 6, "steps": 3}
    own, universal = (run(f"from_{name}", name, training=training) for name in ("first", "universal"))
    assert of_steps(universal, "samples", "loss") == of_steps(own, "samples", "loss") == [(14, pytest.approx(5.5, 0.1))]


SCHEDULER = {"scheduler": "torch.optim.lr_scheduler:ExponentialLR", "scheduler_options": {"gamma": 0.5}}
CHANGES = {
    "training.train_batch_size = 8, was 4": {"training": {"train_batch_size": 8}},
    "training.rampup_batch_size = [2, 2, 99], was []": {"training": {"rampup_batch_size": [2, 2, 99]}},
    "web.npy goes on after 5 samples; code.npy rests after 3 samples; math.npy begins": {
        "data": {"blend": blend(math=1, web=1)}
    },
    "data.switches = [{'step': 3,": {"data": {"switches": [{"step": 3, "source": "tokens", "path": "web.npy"}]}},
    "optimizer.lr = 0.002, was 0.003": {"optimizer": {"lr": 0.002}},
    "optimizer.scheduler_options = {'gamma': 0.5}, was {}": {"optimizer": SCHEDULER},
    "optimizer.groups = [{'names': ['*.bias']": {"optimizer": {"groups": [{"names": ["*.bias"], "lr": 0.1}]}},
    "parallelism.stages = 2, was 1": {"parallelism": {"stages": 2}},
}


def test_each_change_is_named_and_the_job_trains_on():
    run("first")
    for number, (told, sections) in enumerate(CHANGES.items()):
        events = run(str(number), "first", **sections | {"training": {"steps": 3, **sections.get("training", {})}})
        assert of_steps(events, "step") == [(3,)]
        assert any(told in event.get("message", "") for event in events), told


REFUSALS = {
    "would shuffle web.npy anew": {"training": {"seed": 8, "steps": 3}},
    "5 samples of web.npy .* settings that read it": {"data": {"held_out": 2}},
    "was written with model.sequence_length = 4": {"model": {"sequence_length": 8}},
}


def test_what_would_repeat_samples_is_refused_before_a_step():
    run("first")
    for number, (told, sections) in enumerate(REFUSALS.items()):
        with pytest.raises(ConfigError, match=told):
            run(str(number), "first", **sections)
        assert not [*Path(str(number)).glob("step-*")]


def test_a_resume_takes_copied_shards_and_new_data_and_names_a_rewritten_shard(monkeypatch):
    Path("shared").mkdir()
    for number in range(100):  # more than the identity of a source covers
        np.save(f"shared/{number:02}.npy", np.arange(number, number + 9, dtype=np.uint16))
    shards = [{"path": "local", "weight": 1}]
    shutil.copytree("shared", "local")
    run("first", data={"blend": shards})
    shutil.rmtree("local")
    shutil.copytree("shared", "local", copy_function=shutil.copy)
    shutil.copy("math.npy", "new.npy")
    switches = [{"step": 4, "source": "tokens", "blend": shards + blend(new=1)}]
    run("second", "first", data={"blend": shards, "switches": switches}, training={"steps": 4})
    run("rest", "second", data={"blend": blend(new=1), "switches": [switches[0] | {"step": 6}]}, training={"steps": 5})
    np.save("local/02.npy", np.arange(9, dtype=np.uint16))
    for origin in ("first", "rest"):
        with pytest.raises(ConfigError, match=r"files have changed since \(local/02.npy has other contents\)"):
            run("third", origin, data={"blend": shards + blend(code=1)}, training={"steps": 6})
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "contents")
    assert of_steps(run("third", "first", data={"blend": shards}, training={"steps": 3}), "step") == [(3,)]


def test_a_resume_names_a_text_that_has_changed():
    data = {"source": "text", "path": "a.txt", "blend": []}
    Path("a.txt").write_text("Rome " * 100)
    run("first", data=data)
    Path("a.txt").write_text("Oslo " * 100)
    for name, resume in (("second", "first"), ("first", "auto")):
        with pytest.raises(ConfigError, match=r"a\.txt has other contents.*ELASWAVE_MAY_DIFFER=contents"):
            run(name, resume, data=data, training={"steps": 3})


def test_the_data_of_a_switch_may_be_made_while_the_job_runs_or_before_it_is_resumed(monkeypatch):
    switches = [{"step": 3, "source": "tokens", "blend": blend(web=1, math=1)}]
    sections = {"data": {"switches": switches, "held_out": 2}, "training": {"steps": 4}}
    expected = of_steps(run("planned", **sections), "step", "digest")
    Path("math.npy").rename("maths.npy")
    for resume in ("", "auto"):
        with pytest.raises(ConfigError, match=r"blend\.1\.path = 'math\.npy': has no files, and its switch is due"):
            run("saved", resume, **sections)
        assert Path("saved/step-00000002").is_dir()
    append = Memory.emit

    def make_data(sink: Memory, event: dict) -> None:
        append(sink, event)
        if (event["kind"], event.get("step")) == (Kind.STEP_COMMITTED, 2):
            Path("maths.npy").rename("math.npy")

    with monkeypatch.context() as patches:
        patches.setattr(Memory, "emit", make_data)
        events = run("running", **sections)
    assert of_steps(events, "step", "digest") == expected
    assert any("has no files yet; did you mean maths?" in event.get("message", "") for event in events)
    assert of_steps(run("saved", "auto", **sections), "step", "digest") == expected[2:]


def test_a_resume_with_other_weights_for_many_sources_tells_them_briefly():
    for number in range(60):
        np.save(f"{number}.npy", np.arange(number, number + 9, dtype=np.uint16))
    weights = dict.fromkeys(map(str, range(60)), 1)
    run("first", data={"blend": blend(**weights)})
    events = run("second", "first", data={"blend": blend(**weights | {"7": 2, "9": 2})}, training={"steps": 3})
    messages = [event.get("message", "") for event in events]
    assert max(map(len, messages)) < 400
    assert any("has 60 entries, was 60, and 2 differ, such as data.blend.7 = {'weight': 2.0" in x for x in messages)


def trained_by_script(name: str, batch: int, steps: int, *settings: str, size: int = 32, lr: float = 1.0) -> list[int]:
    """Run a script whose weights count how often it has trained each sample in steps of `batch`, and return these."""
    layer = nn.Linear(32, 1, bias=False)
    nn.init.zeros_(layer.weight)
    words = [f"--training.train_batch_size={batch}", f"--training.steps={steps}", "--run.progress=false", *settings]
    with ew.join(ew.load_config(None, [*words, f"--checkpoint.folder={name}", "--checkpoint.every_steps=99"])) as job:
        data = TensorDataset(torch.eye(32)[:size], torch.zeros(size, 1))
        model = job.pipeline([layer], data, loss=lambda output, _: -output.sum())
        optimizer = job.shard(torch.optim.SGD(layer.parameters(), lr=lr), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
    return layer.weight.flatten().tolist()


@pytest.mark.parametrize("batch", [2, 8])
def test_a_script_goes_on_at_the_next_sample_with_another_batch(batch, capfd, monkeypatch):
    monkeypatch.setattr("elaswave.core.checkpoints.script_digest", lambda _: "1")  # a worker of xdist has no script
    trained_by_script("first", 4, 4, lr=4.0)
    assert trained_by_script("second", batch, 4 + 16 // batch, "--checkpoint.resume=first", lr=batch) == [1.0] * 32
    assert "optimizer.groups.0.lr = 4, this run has" in capfd.readouterr().err


def test_a_script_ramps_its_batch_and_begins_other_data_with_their_first_sample():
    before = trained_by_script("first", 8, 6, "--training.rampup_batch_size=4,4,16", lr=8.0)
    assert sorted(before) == [1.0] * 16 + [2.0] * 16  # a sample of a batch of 4 weighs twice as much
    after = trained_by_script("second", 4, 9, "--checkpoint.resume=first", size=12, lr=4.0)
    assert np.subtract(after, before).tolist() == [1.0] * 12 + [0.0] * 20
    manifest = json.loads(Path("second/step-00000009/elaswave.json").read_text())
    assert [source["count"] for source in manifest["place"]["sources"]] == [32, 12]


def test_an_epoch_without_an_excluded_file_ends_earlier_and_keeps_its_bits_through_resumes():
    data = {"blend": [], "files": ["web.npy", "code.npy", "math.npy"], "max_epochs": 1}
    first = run("first", data=data, training={"steps": 9})
    assert any("144 tokens, 0.20 epochs" in str(event.get("message")) for event in first)
    Path("code.npy").unlink()
    data |= {"exclude": ["code.npy", "typo.npy"]}
    with pytest.raises(ConfigError, match="beyond max_epochs"):
        run("long", "first", data=data, training={"steps": 44})
    epoch = {"steps": None, "epochs": 1}
    whole = run("whole", "first", data=data, training=epoch)
    assert 30 < of_steps(whole, "step")[-1][0] < 36
    assert sum("names no file" in str(event.get("message")) for event in whole) == 1
    halves = run("half", "first", data=data, training={"steps": 20}) + run("half", "auto", data=data, training=epoch)
    assert of_steps(halves, "step", "digest") == of_steps(whole, "step", "digest")
