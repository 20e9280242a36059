"""Which folders are checkpoints, which is the newest, and which are deleted."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders


def made(parent: Path, *steps: int, config: dict | None = None, run: str = "") -> Path:
    for step in steps:
        folder = folders.path_of_step(parent, step)
        folder.mkdir(parents=True)
        whole = folders.Manifest(
            step=step,
            digest="00ff",
            num_parts=1,
            scalars={"0.step": 3.0},
            shapes={"w": (2, 3)},
            config=from_mapping(config or {}).model_dump(mode="json"),
            corpus="c",
            versions={"torch": "2"},
            run=run,
        )
        folders.write_file(folder / folders.MANIFEST_FILE, whole.to_json())
    return parent


def test_the_newest_is_meant_by_a_run_its_folder_or_itself(tmp_path: Path):
    parent = made(tmp_path / folders.SUBFOLDER, 2, 10)
    folders.path_of_step(parent, 12).mkdir()  # not whole
    newest = parent / "step-00000010"
    for path in (tmp_path, parent, newest):
        assert folders.resolve(str(path)) == newest
    assert folders.resolve(str(parent / "step-00000002")).name == "step-00000002"


def test_a_link_that_moves_on_does_not_matter(tmp_path: Path):
    made(tmp_path / "one" / folders.SUBFOLDER, 4)
    (tmp_path / "latest").symlink_to("one", target_is_directory=True)
    for path in (tmp_path / "latest", tmp_path / "latest" / folders.SUBFOLDER / "step-00000004"):
        assert folders.resolve(str(path)) == tmp_path / "one" / folders.SUBFOLDER / "step-00000004"


@pytest.mark.parametrize("path", ["nowhere", "."])
def test_what_is_none_is_refused(tmp_path: Path, path: str):
    with pytest.raises(ConfigError, match=r"checkpoint\.resume = .*(no such folder|no complete checkpoint)"):
        folders.resolve(str(tmp_path / path))


def test_old_and_unfinished_ones_go_and_newer_unfinished_ones_stay(tmp_path: Path):
    made(tmp_path, 2, 4, 6)
    for step, epoch in ((3, 1), (8, 2)):
        folders.unfinished_path(tmp_path, step, epoch).mkdir()
    folders.prune(folders.path_of_step(tmp_path, 6), keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == [".step-00000008.2", "step-00000004", "step-00000006"]


def steps_in(parent: Path, run: str | None = None) -> list[int]:
    return [int(path.name[5:]) for path in folders.list_checkpoints(parent, run)]


@pytest.mark.parametrize("before", ["", "20260101-000000-a"])
def test_of_several_trainings_in_a_folder_the_last_one_keeps_its_checkpoints(tmp_path: Path, before: str):
    """Also if the first is of an earlier release, whose checkpoints don't know their run."""
    again = "20260101-000005-a"
    made(tmp_path, 50, 60, run=before)
    for step, kept in ((10, [60, 10]), (20, [10, 20]), (30, [20, 30])):
        made(tmp_path, step, run=again)
        folders.unfinished_path(tmp_path, step + 10, 1).mkdir(exist_ok=True)
        folders.prune(folders.path_of_step(tmp_path, step), keep=2)
        assert steps_in(tmp_path) == kept
        assert folders.unfinished_path(tmp_path, step + 10, 1).exists(), "the next one is being written"
    assert folders.resolve(str(tmp_path)).name == "step-00000030"


def test_a_clock_that_was_set_back_costs_no_new_checkpoint(tmp_path: Path):
    made(tmp_path, 50, 60, run="20260102-000000-a")
    made(tmp_path, 10, run="20260101-000000-a")
    folders.prune(folders.path_of_step(tmp_path, 10), keep=1)
    assert steps_in(tmp_path) == [10]


def test_a_whole_checkpoint_of_an_earlier_run_gives_way(tmp_path: Path):
    made(tmp_path, 4)
    aside = folders.unfinished_path(tmp_path, 4, 7)
    aside.mkdir()
    (aside / "new").touch()
    assert folders.publish(aside, folders.path_of_step(tmp_path, 4))
    assert not folders.publish(aside, folders.path_of_step(tmp_path, 4))
    assert [path.name for path in folders.path_of_step(tmp_path, 4).iterdir()] == ["new"]


def test_a_manifest_comes_back_as_it_was(tmp_path: Path):
    made(tmp_path, 4)
    found = folders.read_manifest(folders.path_of_step(tmp_path, 4))
    assert (found.step, found.scalars, found.shapes) == (4, {"0.step": 3.0}, {"w": (2, 3)})


@pytest.mark.parametrize("text", ["{", "[]", '{"format": 2}', '{"format": 1}', "null"])
def test_a_manifest_that_is_none_is_refused(tmp_path: Path, text: str):
    (tmp_path / folders.MANIFEST_FILE).write_text(text)
    with pytest.raises(ConfigError, match="choose another checkpoint"):
        folders.read_manifest(tmp_path)


@pytest.mark.parametrize(
    ("config", "told"),
    [
        ({"model": {"width": 64}}, "model.width = 128, this run has 64"),
        ({"training": {"numerics": "fast"}}, "training.numerics = 'exact', this run has 'fast'"),
        ({"training": {"steps": 8}}, "beyond training.steps = 8"),
    ],
)
def test_another_kind_of_run_is_refused(tmp_path: Path, config: dict, told: str):
    folder = folders.path_of_step(made(tmp_path, 9), 9)
    with pytest.raises(ConfigError, match=told):
        folders.check_manifest(folders.read_manifest(folder), from_mapping(config), folder)


def test_settings_that_change_the_bits_are_told(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 4), 4)
    config = from_mapping({"optimizer": {"lr": 0.5}, "elasticity": {"spares": 3}})
    assert folders.check_manifest(folders.read_manifest(folder), config, folder) == ("optimizer.lr = 0.5, was 0.003",)


def test_settings_that_are_younger_than_a_checkpoint_had_their_defaults(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 1), 1)
    path = folder / folders.MANIFEST_FILE
    values = json.loads(path.read_text())
    for section, name in (("model", "heads"), ("training", "device")):
        values["config"].get(section, {}).pop(name, None)
    path.write_text(json.dumps(values))
    now = from_mapping({"training": {"device": "cpu"}})
    assert folders.check_manifest(folders.read_manifest(folder), now, folder) == (
        "training.device = 'cpu', was 'auto'",
    )
    with pytest.raises(ConfigError, match="heads"):
        folders.check_manifest(folders.read_manifest(folder), from_mapping({"model": {"heads": 2}}), folder)


def test_settings_that_are_younger_than_this_release_are_refused_or_told(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 1), 1)
    whole = folders.read_manifest(folder)

    def check(section: str, name: str, value: object) -> tuple[str, ...]:
        then = {**whole.config, section: {**whole.config.get(section, {}), name: value}}
        return folders.check_manifest(replace(whole, config=then), from_mapping({}), folder)

    assert check("model", "later", 0) == ()
    assert check("optimizer", "later", True) == ("optimizer.later is not known to this release, was True",)
    with pytest.raises(ConfigError, match=r"model.later = 3, which this release does not know"):
        check("model", "later", 3)


def test_a_run_that_does_as_before_with_denormals_reports_no_difference(tmp_path: Path):
    whole = folders.read_manifest(folders.path_of_step(made(tmp_path, 1), 1))

    def changed(then: str, now: str) -> tuple[str, ...]:
        config = {**whole.config, "training": {**whole.config["training"], "denormals": then}}
        return folders.check_manifest(
            replace(whole, config=config), from_mapping({"training": {"denormals": now}}), tmp_path
        )

    assert changed("flush", "auto") == changed("keep", "auto") == ()
    assert changed("flush", "keep") == ("training.denormals = 'keep', was 'flush'",)


def test_a_checkpoint_of_a_newer_format_says_so(tmp_path: Path):
    path = folders.path_of_step(made(tmp_path, 1), 1) / folders.MANIFEST_FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": folders.FORMAT + 1}))
    with pytest.raises(ConfigError, match="a newer release"):
        folders.read_manifest(path.parent)


def test_values_that_are_no_settings_do_not_pass(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 4), 4)
    values = json.loads((folder / folders.MANIFEST_FILE).read_text())
    values["digest"] = "zz"
    (folder / folders.MANIFEST_FILE).write_text(json.dumps(values))
    with pytest.raises(ConfigError):
        folders.read_manifest(folder)


def run_of(parent: Path, name: str, *steps: int, config: dict | None = None) -> Path:
    folder = parent / name
    folder.mkdir(parents=True)
    made(folder / folders.SUBFOLDER, *steps, config=config)
    return folder


def test_latest_means_the_run_before_once_this_one_has_begun(tmp_path: Path):
    run_of(tmp_path, "20260101-000000-a", 4)
    run_of(tmp_path, "20260102-000000-b", 6)
    own = run_of(tmp_path, "20260103-000000-a")
    (tmp_path / "latest").symlink_to(own.name, target_is_directory=True)
    assert folders.resolve(str(tmp_path / "latest"), own).name == "step-00000006"
    with pytest.raises(ConfigError, match="no complete checkpoint"):
        folders.resolve(str(tmp_path / "latest"))


def test_auto_goes_on_from_the_newest_run_of_this_name_that_trained_the_same(tmp_path: Path):
    config = from_mapping({})
    own = run_of(tmp_path, "20260109-000000-a")
    assert folders.find_resumable(config, own, lambda whole: "") is None
    run_of(tmp_path, "20260101-000000-a", 4, 8)
    run_of(tmp_path, "20260102-000000-b", 20)
    run_of(tmp_path, "20260103-000000-a", 12, config={"model": {"layers": 1}})
    run_of(tmp_path, "20260104-000000-a")
    run_of(tmp_path, "20260110-000000-a", 30)
    found = folders.find_resumable(config, own, lambda whole: "")
    assert found is not None
    assert found.relative_to(tmp_path).as_posix() == "20260101-000000-a/checkpoints/step-00000008"
    assert folders.find_resumable(config, own, lambda whole: "of another model") is None


def test_auto_with_a_folder_looks_there_alone_and_refuses_what_is_of_another_training(tmp_path: Path):
    config = from_mapping({"checkpoint": {"folder": str(tmp_path / "kept"), "resume": "auto"}})
    assert folders.find_resumable(config, None, lambda whole: "") is None
    made(tmp_path / "kept", 3, 5)
    found = folders.find_resumable(config, None, lambda whole: "")
    assert found is not None
    assert found.name == "step-00000005"
    with pytest.raises(ConfigError, match=r"another training: of another model; name .*resume=\S+step-00000005"):
        folders.find_resumable(config, None, lambda whole: "of another model")
    with pytest.raises(ConfigError, match="name the place in checkpoint"):
        folders.find_resumable(from_mapping({}), None, lambda whole: "")


def test_each_training_of_a_script_has_a_folder_until_the_one_before_is_repeated(tmp_path: Path):
    config = from_mapping({"checkpoint": {"folder": str(tmp_path), "resume": "auto"}})

    def found() -> list[str]:
        steps = [folders.find_resumable(config, None, lambda whole: "", number) for number in range(3)]
        return ["" if one is None else str(one.relative_to(tmp_path)) for one in steps]

    made(tmp_path, 4, run="20260101-000000-a")
    made(folders.of_training(tmp_path, 1), 9, run="20260101-000000-a-training-2")
    assert found() == ["step-00000004", "training-2/step-00000009", ""]
    made(tmp_path, 2, run="20260102-000000-a")
    assert found() == ["step-00000002", "", ""]
