"""A checkpoint stands by itself, a training is known by its contents, and a next stage begins from a checkpoint."""

import json
import os
import shutil
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch
from support.configured import train
from support.events import Memory
from support.huggingface import ROWS, save_config
from support.lazy import Lazy, needs
from support.models.corpora import write_tokenizer
from support.scripts.pretrained_script import make_model

from elaswave.config import from_mapping
from elaswave.engines.pipeline.data.completion import complete
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.models.config_file import untrained_parts
from elaswave.errors import ConfigError
from elaswave.reports.history import build_history
from elaswave.reports.summary import course_rows
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.export import read_parameters
from elaswave.state.checkpoint.manifests import read_manifest

transformers = Lazy("transformers")
pytestmark = [needs("transformers"), pytest.mark.usefixtures("torch_as_before")]

BASE = {
    "model": {"path": "base", "sequence_length": 6},
    "data": {"source": "tokens", "path": "web.npy"},
    "training": {"train_batch_size": 2, "steps": 2},
    "optimizer": {"lr": 0.01, "schedule": "constant", "warmup_steps": 0},
    "checkpoint": {"every_steps": 100, "resume": "auto"},
    "run": {"progress": False},
}
GPT = {"name": "gpt", "path": "", "layers": 1, "width": 8, "heads": 1}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8}
_seconds = count()


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", "")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    np.save("web.npy", np.random.default_rng(0).integers(3, 256, size=200, dtype=np.uint16))


def config_of(**sections: dict):
    return from_mapping({key: BASE.get(key, {}) | sections.get(key, {}) for key in BASE | sections})


def run(folder: str = "", *, stops_at: int = 0, **sections: dict) -> list[dict]:
    """Train BASE with some other settings in a new run, and return its events. A stop leaves it unfinished."""
    os.environ["ELASWAVE_RUN_FOLDER"] = place = str(Path(f"runs/20270101-{next(_seconds):06d}-run").absolute())
    os.makedirs(place)
    sections["checkpoint"] = {"folder": folder, "every_steps": stops_at or 100} | sections.get("checkpoint", {})
    train(config_of(**sections), recorder=Recorder((sink := Memory(),)))
    if stops_at:
        *_, last = folders.list_checkpoints(Path(folder or f"{place}/checkpoints"))
        shutil.rmtree(last)
    return sink.events


def digests(events: list[dict]) -> dict[int, str]:
    return {event["step"]: event["digest"] for event in events if event["kind"] == Kind.STEP_COMMITTED}


def edit_config(**values) -> None:
    file = Path("base/config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def save_model(kind: str = "llama", seed: int = 0, **options):
    model = make_model(kind, **options)
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(seed)
        for tensor in model.state_dict().values():
            tensor += 0.1 * torch.randn_like(tensor)
    model.save_pretrained("base")
    return model


# -- a checkpoint stands by itself ---------------------------------------------------------------------------------


@pytest.mark.parametrize("resume", ["auto", "moved"])
def test_a_checkpoint_resumes_with_its_buffers_and_tokenizer_where_the_model_never_was(resume):
    save_model("deepseek_v3", vocab_size=258, output_router_logits=False)
    write_tokenizer(Path("base"))
    Path("story.txt").write_text("The keeper lit the lamp. " * 20)
    settings = {"data": {"source": "text", "path": "story.txt"}, "training": {"steps": 4}}
    whole = digests(run("saved", stops_at=2, **settings))
    shutil.rmtree("base")
    os.rename("saved", "moved")
    assert digests(run("moved", checkpoint={"resume": resume}, **settings)) == {3: whole[3], 4: whole[4]}
    first, second = (read_manifest(folders.path_of_step(Path("moved"), step)) for step in (2, 4))
    assert first.files == second.files
    assert {"config.json", "tokenizer.json", "buffers.safetensors"} <= first.files.keys()


def test_a_changed_file_of_the_model_is_damage():
    save_config(Path("base"), "llama")
    run("saved")
    Path("saved/step-00000002/config.json").write_text("{}")
    assert report_damage(Path("saved/step-00000002")) == "config.json was changed"


def test_a_replacement_builds_the_model_that_the_job_began_with():
    model = save_model("deepseek_v3", output_router_logits=False)
    run("saved")
    save_model("deepseek_v3", seed=1, output_router_logits=False, rms_norm_eps=0.5)
    config = complete(config_of(checkpoint={"resume": ""}), Path(os.environ["ELASWAVE_RUN_FOLDER"]))
    built = build_model(config.model, 0)
    assert built.whole_model.config.rms_norm_eps == model.config.rms_norm_eps
    assert built.stored.buffers
    assert all(torch.equal(value, model.get_buffer(name)) for name, value in built.stored.buffers.items())
    assert not built.first_weights.are_read


# -- a training is known by its contents ---------------------------------------------------------------------------


def test_an_edited_config_is_named_and_an_override_takes_it_back():
    save_config(Path("base"), "llama")
    whole = digests(run("saved", stops_at=2, training={"steps": 3}))
    edit_config(rms_norm_eps=0.5, transformers_version="9")
    with pytest.raises(ConfigError, match=r"model\.config\.rms_norm_eps = 1e-06, this run has 0\.5.*checkpoint\.init"):
        run("saved", training={"steps": 3})
    shutil.move("base", "elsewhere")
    model = {"path": "elsewhere", "config": {"rms_norm_eps": 1e-6}}
    assert digests(run("saved", model=model, training={"steps": 3})) == {3: whole[3]}


def test_auto_never_returns_the_result_of_other_first_weights():
    save_model()
    first = digests(run())
    run("saved")
    assert digests(run()) == {}
    save_model(seed=1)
    assert digests(run()).keys() == first.keys()
    with pytest.raises(ConfigError, match=r"another training: model\.path = 'base' had other weights"):
        run("saved")


@needs("peft", "peft")
def test_adapters_are_refused_over_other_weights_unless_that_is_allowed(monkeypatch):
    save_model()
    settings = {"model": {"lora": {"r": 1}}, "checkpoint": {"resume": "saved"}, "training": {"steps": 3}}
    run("saved", model=settings["model"])
    save_model(seed=1)
    with pytest.raises(ConfigError, match=r"has adapters for other weights than model\.path = 'base'"):
        run(**settings)
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "weights")
    assert digests(run(**settings)).keys() == {3}


def test_no_training_begins_with_random_weights_in_place_of_deleted_ones():
    save_model()
    run()
    os.remove("base/model.safetensors")
    with pytest.raises(ConfigError, match="is gone or has other weights"):
        run(optimizer={"eps": 1e-3})


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"training": {"seed": 1}}, r"training\.seed = 7, this run has 1.*another run\.name.*--checkpoint\.resume"),
        ({"model": GPT | {"width": 16}}, r"model\.width = 8, this run has 16.*another run\.name.*set that as it was"),
    ],
)
def test_auto_does_not_start_over_beside_an_unfinished_run(change, told):
    run(model=GPT, stops_at=1)
    with pytest.raises(ConfigError, match=told):
        run(**{"model": GPT} | change)
    assert digests(run(model=GPT)).keys() == {2}
    assert digests(run(**{"model": GPT} | change)).keys() == {1, 2}


# -- overrides -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("in_file", "overrides", "told"),
    [
        ({}, {"hiden_size": 8}, "model.config.hiden_size.*did you mean.*hidden_size"),
        ({}, {"rope_theta": 5e6}, "model.config.rope_theta.*no such key"),
        ({}, {"rope_parameters": {"teta": 5e6}}, "model.config.rope_parameters.teta.*no such key"),
        ({"rope_scaling": YARN}, {"rope_parameters": {"factor": 8.0}}, "has no effect"),
    ],
)
def test_an_override_without_effect_is_refused(in_file, overrides, told):
    save_config(Path("base"), "llama")
    edit_config(**in_file)
    with pytest.raises(ConfigError, match=told):
        complete(config_of(model={"config": overrides}))


def test_a_value_that_only_the_config_reads_is_not_named():
    config = transformers.Gemma3TextConfig(num_hidden_layers=1)
    with torch.device("meta"):
        assert untrained_parts(transformers.Gemma3ForCausalLM(config), config, ()) == ""


def test_the_job_names_what_the_config_declares_and_it_does_not_train():
    save_config(Path("base"), "llama", z_loss_coefficient=1e-5)
    (warning,) = (event["message"] for event in run() if event["kind"] == Kind.ERROR)
    assert warning.endswith("neither uses nor trains these parts of model.path: z_loss_coefficient = 1e-05")


# -- a next stage --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keeps", [[], ["optimizer"]], ids=str)
def test_the_first_step_of_a_longer_stage_is_that_of_plain_torch(keeps):
    save_config(Path("base"), "llama")
    run("short")
    np.save("long.npy", ROWS[0].numpy())
    run(
        "long",
        model={"sequence_length": 12, "config": {"rope_parameters": YARN}},
        data={"path": "long.npy"},
        training={
            "steps": 1,
            "train_batch_size": 1,
            "micro_batch_size": 1,
            "clip_norm": 0,
            "numerics": "fast",
            "seed": 1,
        },
        optimizer={"decay": "all"},
        checkpoint={"init": "short", "init_keeps": keeps},
    )
    config = transformers.AutoConfig.from_pretrained("long/step-00000001")
    assert config.rope_parameters.items() >= YARN.items()
    model = transformers.AutoModelForCausalLM.from_config(config)
    stored = read_parameters(Path("short/step-00000002"), ["exp_avg", "exp_avg_sq"])
    model.load_state_dict(stored, strict=False)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, (0.9, 0.95), weight_decay=0.1)
    for name, weight in model.named_parameters() if keeps else ():
        moments = {kind: stored[f"{name}.{kind}"] for kind in ("exp_avg", "exp_avg_sq")}
        optimizer.state[weight] = {"step": torch.tensor(2.0), **moments}
    torch.nn.functional.cross_entropy(model(ROWS[:1, :-1]).logits[0], ROWS[0, 1:]).backward()
    optimizer.step()
    trained = read_parameters(Path("long/step-00000001"))
    torch.testing.assert_close(trained, dict(model.named_parameters()), rtol=0, atol=1e-6 if keeps else 1e-3)


def test_one_command_begins_a_stage_and_requeues_it_and_the_chain_is_reported():
    run("first", model=GPT)
    keeps = {"init_keeps": ["optimizer", "data"], "resume": ""}
    stage = {"model": GPT, "training": {"steps": 2}}
    second = digests(run("second", stops_at=1, checkpoint={"init": "first", **keeps}, **stage))
    shutil.rmtree("first")
    assert digests(run("second", checkpoint={"init": "first", **keeps}, **stage)) == {2: second[2]}
    assert second.keys() == {1, 2}
    events = run("third", checkpoint={"init": "second"}, model=GPT, optimizer={"name": "sgd"})
    assert [*course_rows(build_history(events, {}))] == [
        ("stage 1", f"step 2 in {Path('first/step-00000002').absolute()}; the next has kept: weights, optimizer, data"),
        ("stage 2", f"step 2 in {Path('second/step-00000002').absolute()}; the next has kept: weights"),
    ]


def test_a_stage_that_keeps_optimizer_and_data_has_the_bits_of_one_longer_training():
    model = GPT | {"dropout": 0.0}
    run("whole", model=model, training={"steps": 4, "numerics": "fast"})
    run("first", model=model, training={"numerics": "fast"})
    init = {"init": "first", "init_keeps": ["optimizer", "data"]}
    run("second", model=model, training={"numerics": "fast"}, checkpoint=init)
    expected = read_parameters(Path("whole/step-00000004"))
    torch.testing.assert_close(read_parameters(Path("second/step-00000002")), expected, rtol=0, atol=0)


def test_a_rollback_keeps_the_steps_and_is_requeued_by_the_same_command():
    whole = digests(run("trunk", model=GPT, training={"steps": 5}, checkpoint={"every_steps": 2, "keep": 9}))
    init = {"init": "trunk/step-00000002", "init_keeps": ["optimizer", "data", "steps"]}
    assert digests(run("back", stops_at=2, model=GPT, training={"steps": 5}, checkpoint=init)).items() < whole.items()
    assert digests(run("back", model=GPT, training={"steps": 5}, checkpoint=init)) == {5: whole[5]}


@pytest.mark.parametrize(
    ("folder", "change", "init", "told"),
    [
        ("next", {"model": GPT | {"width": 16}}, {}, r"checkpoint\.init.*shapes must match"),
        ("next", {"optimizer": {"name": "sgd"}}, {"init_keeps": ["optimizer"]}, "leave 'optimizer' out"),
        ("next", {"training": {"seed": 1}}, {"init_keeps": ["data"]}, "would shuffle"),
        ("next", {}, {"init": "nowhere"}, r"checkpoint\.init.*no such folder"),
        ("first", {}, {}, "has another training: it began from no checkpoint"),
    ],
)
def test_what_a_stage_cannot_keep_is_refused(folder, change, init, told):
    run("first", model=GPT)
    with pytest.raises(ConfigError, match=told):
        run(folder, **{"model": GPT, "checkpoint": {"init": "first"} | init} | change)


def test_a_source_does_not_go_on_with_another_length():
    save_config(Path("base"), "llama")
    run("first")
    with pytest.raises(ConfigError, match=r"web\.npy was read in samples of 6"):
        run("next", model={"sequence_length": 12}, checkpoint={"init": "first", "init_keeps": ["data"]})


def test_a_finished_stage_is_not_returned_once_the_stage_before_was_trained_anew():
    run("first", model=GPT)
    run("second", model=GPT, checkpoint={"init": "first"})
    assert digests(run("second", model=GPT, checkpoint={"init": "./first"})) == {}
    shutil.rmtree("first")
    run("first", model=GPT, training={"seed": 1})
    with pytest.raises(ConfigError, match="has another training: it began from step 2"):
        run("second", model=GPT, checkpoint={"init": "first"})
