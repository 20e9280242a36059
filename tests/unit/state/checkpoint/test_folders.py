"""Which folders are checkpoints, which is the newest, and which are deleted."""

import copy
import json
import os
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from elaswave.base import files
from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.run import run_folder
from elaswave.state.checkpoint import folders, pruning
from elaswave.state.checkpoint.manifests import FORMAT, MANIFEST_FILE, Manifest, check_manifest, read_manifest


def made(parent: Path, *steps: int, config: dict | None = None, run: str = "", script: str = "") -> Path:
    for step in steps:
        folder = folders.path_of_step(parent, step)
        folder.mkdir(parents=True)
        whole = Manifest(
            step=step,
            digest="00ff",
            num_parts=1,
            scalars={"0.step": 3.0},
            shapes={"w": (2, 3)},
            config=from_mapping(config or {}).model_dump(mode="json"),
            corpus="c",
            versions={"torch": "2"},
            run=run,
            code={"script": script} if script else {},
        )
        folders.write_file(folder / MANIFEST_FILE, whole.to_json())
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
    pruning.prune(folders.path_of_step(tmp_path, 6), keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == [".step-00000008.2", "step-00000004", "step-00000006"]


def steps_in(parent: Path, run: str | None = None) -> list[int]:
    return [int(path.name[5:]) for path in folders.list_checkpoints(parent, run)]


@pytest.mark.parametrize("before", ["", "20260101-000000-a"])
def test_a_run_prunes_the_training_that_it_continues(tmp_path: Path, before: str):
    """Also that of an earlier release, whose checkpoints know neither their run nor their script."""
    made(tmp_path, 10, 20, run=before)
    for step, kept in ((30, [20, 30]), (40, [30, 40])):
        made(tmp_path, step, run="20260101-000005-a", script="a")
        pruning.prune(folders.path_of_step(tmp_path, step), keep=2)
        assert steps_in(tmp_path) == kept


@pytest.mark.parametrize(
    ("step", "other"),
    [(10, {"script": "b"}), (10, {"config": {"training": {"seed": 123}}}), (90, {})],
    ids=["another script", "another seed", "a later step"],
)
def test_no_other_checkpoint_is_pruned(tmp_path: Path, step: int, other: dict):
    made(tmp_path, step, run="20260101-000000-a", **other)
    made(tmp_path, 20, 30, run="20260102-000000-a", script="a")
    pruning.prune(folders.path_of_step(tmp_path, 30), keep=1)
    assert steps_in(tmp_path) == [step, 30]


@pytest.mark.parametrize(("resume", "kept"), [("auto", [30, 40]), ("", [10, 30, 40])])
@pytest.mark.parametrize("subfolder", [folders.SUBFOLDER, folders.LAST_SUBFOLDER])
def test_a_requeued_job_prunes_in_the_folders_of_its_earlier_starts(tmp_path: Path, subfolder, resume, kept):
    for day in (1, 2, 3, 4):
        run = tmp_path / f"2026010{day}-000000-a"
        run.mkdir()
        if origin := folders.find_resumable(from_mapping({}), run, lambda _: ""):
            pruning.take_over(origin, run)
            assert not [*tmp_path.rglob(".step-*")], "what a kill has left"
        made(run / subfolder, 10 * day, run=run.name, config={"checkpoint": {"resume": "auto" if origin else resume}})
        folders.unfinished_path(run / subfolder, 10 * day + 5, "a").mkdir()
        pruning.prune(folders.path_of_step(run / subfolder, 10 * day), keep=2)
    assert sorted(map(folders.step_of, tmp_path.glob("*/*/step-*"))) == kept


def test_older_checkpoints_can_be_spared(tmp_path: Path):
    made(tmp_path, 20, 30, 40)
    pruning.prune(folders.path_of_step(tmp_path, 40), keep=1, stays=lambda step, newest: step <= newest // 2)
    assert steps_in(tmp_path) == [20, 40]


def test_a_writer_that_was_left_behind_deletes_no_later_checkpoint(tmp_path: Path):
    made(tmp_path, 10, 20, 30)
    pruning.prune(folders.path_of_step(tmp_path, 20), keep=1)
    assert steps_in(tmp_path) == [20, 30]


@pytest.mark.parametrize("store", ["", "memory://"])
def test_at_the_end_nothing_unfinished_is_left(tmp_path: Path, store: str):
    parent = made(folders.parse_path(f"{store}{tmp_path}"), 4)
    whole = folders.path_of_step(parent, 4)
    folders.write_file(whole / MANIFEST_FILE, replace(read_manifest(whole), attempt="b").to_json())
    remains = ["step-00000004/data-a", "step-00000005"] if store else [".step-00000004.a", ".step-00000005.a"]
    for name in ("step-00000004/data-b", *remains):
        folders.write_new_file(parent / name / "part", lambda file: file.write(b"1"))
    folders.remove_unfinished(parent)
    assert [path.parent.name for path in parent.rglob("part")] == ["data-b"]


def test_the_option_that_resumes_another_training_is_one_word(tmp_path: Path):
    parent = made(tmp_path / "my $(runs)", 2)
    with pytest.raises(ConfigError) as refused:
        folders.find_resumable(from_mapping({"checkpoint": {"folder": str(parent)}}), None, lambda _: "other")
    option = str(refused.value).partition("that one with ")[2]
    assert shlex.split(option) == [f"--checkpoint.resume={parent}/step-00000002"]


def test_a_whole_checkpoint_of_an_earlier_run_gives_way(tmp_path: Path):
    made(tmp_path, 4)
    aside = folders.unfinished_path(tmp_path, 4, 7)
    aside.mkdir()
    (aside / "new").touch()
    folders.publish(aside, folders.path_of_step(tmp_path, 4))
    assert len(list(tmp_path.iterdir())) == 1
    assert [path.name for path in folders.path_of_step(tmp_path, 4).iterdir()] == ["new"]


def test_a_manifest_comes_back_as_it_was(tmp_path: Path):
    made(tmp_path, 4)
    found = read_manifest(folders.path_of_step(tmp_path, 4))
    assert found.step == 4
    assert found.scalars == {"0.step": 3.0}
    assert found.shapes == {"w": (2, 3)}


@pytest.mark.parametrize("text", ["{", "[]", '{"format": 2}', '{"format": 1}', "null"])
def test_a_manifest_that_is_none_is_refused(tmp_path: Path, text: str):
    (tmp_path / MANIFEST_FILE).write_text(text)
    with pytest.raises(ConfigError, match="choose another checkpoint"):
        read_manifest(tmp_path)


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
        check_manifest(read_manifest(folder), from_mapping(config), folder)


def test_settings_that_change_the_bits_are_told(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 4), 4)
    config = from_mapping({"optimizer": {"lr": 0.5}, "elasticity": {"spares": 3}})
    told = check_manifest(read_manifest(folder), config, folder)
    assert told == ("optimizer.lr = 0.5, was 0.003", "optimizer.min_lr = 0.05, was 0.0003")


def test_settings_that_are_younger_than_a_checkpoint_had_their_defaults(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 1), 1)
    path = folder / MANIFEST_FILE
    values = json.loads(path.read_text())
    for section, name in (("model", "heads"), ("training", "device")):
        values["config"].get(section, {}).pop(name, None)
    path.write_text(json.dumps(values))
    now = from_mapping({"training": {"device": "cpu"}})
    assert check_manifest(read_manifest(folder), now, folder) == ("training.device = 'cpu', was 'auto'",)
    with pytest.raises(ConfigError, match="heads"):
        check_manifest(read_manifest(folder), from_mapping({"model": {"heads": 2}}), folder)


def test_settings_that_are_younger_than_this_release_are_refused_or_told(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 1), 1)
    whole = read_manifest(folder)

    def check(section: str, name: str, value: object) -> tuple[str, ...]:
        then = {**whole.config, section: {**whole.config.get(section, {}), name: value}}
        return check_manifest(replace(whole, config=then), from_mapping({}), folder)

    assert check("model", "later", 0) == ()
    assert check("optimizer", "later", True) == ("optimizer.later is not known to this release, was True",)
    with pytest.raises(ConfigError, match=r"model.later = 3, which this release does not know"):
        check("model", "later", 3)


def test_a_run_that_does_as_before_with_denormals_reports_no_difference(tmp_path: Path):
    whole = read_manifest(folders.path_of_step(made(tmp_path, 1), 1))

    def changed(then: str, now: str) -> tuple[str, ...]:
        config = {**whole.config, "training": {**whole.config["training"], "denormals": then}}
        return check_manifest(replace(whole, config=config), from_mapping({"training": {"denormals": now}}), tmp_path)

    assert changed("flush", "auto") == changed("keep", "auto") == ()
    assert changed("flush", "keep") == ("training.denormals = 'keep', was 'flush'",)


def test_a_checkpoint_of_a_newer_format_says_so(tmp_path: Path):
    path = folders.path_of_step(made(tmp_path, 1), 1) / MANIFEST_FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": FORMAT + 1}))
    with pytest.raises(ConfigError, match="a newer release"):
        read_manifest(path.parent)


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
    assert found.relative_to(tmp_path).as_posix() == "20260101-000000-a/checkpoints/step-00000008"
    assert folders.find_resumable(config, own, lambda whole: "of another model") is None


def test_auto_with_a_folder_looks_there_alone_and_refuses_what_is_of_another_training(tmp_path: Path):
    config = from_mapping({"checkpoint": {"folder": str(tmp_path / "kept"), "resume": "auto"}})
    assert folders.find_resumable(config, None, lambda whole: "") is None
    made(tmp_path / "kept", 3, 5)
    found = folders.find_resumable(config, None, lambda whole: "")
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


def refusal(call, *arguments) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        call(*arguments)
    return caught.value


def test_every_refusal_names_the_checkpoint_that_it_means(tmp_path: Path):
    folder = folders.path_of_step(made(tmp_path, 9), 9)
    whole = read_manifest(folder)
    newer = replace(whole, config={**whole.config, "model": {"later": 3}})
    (tmp_path / "file").touch()
    for path, error, words in (
        (folder, refusal(check_manifest, whole, from_mapping({"model": {"width": 64}}), folder), "width"),
        (folder, refusal(check_manifest, whole, from_mapping({"training": {"steps": 8}}), folder), "beyond"),
        (folder, refusal(check_manifest, newer, from_mapping({}), folder), "does not know"),
        (folder, refusal(folders.resolve, str(tmp_path), None, lambda _: "torn"), "no older whole checkpoint: torn; r"),
        (tmp_path, refusal(read_manifest, tmp_path), "there is no elaswave.json"),
        (tmp_path / "file", refusal(folders.resolve, str(tmp_path / "file")), "is a file"),
        (tmp_path / "none", refusal(folders.resolve, str(tmp_path / "none")), "no such folder"),
        (tmp_path / "file", refusal(read_manifest, tmp_path / "file"), "cannot be used"),
        ("what://x", refusal(folders.resolve, "what://x"), "cannot be used"),
        ("auto", refusal(folders.find_resumable, from_mapping({}), None, lambda _: ""), "no run folder"),
    ):
        assert str(error).startswith(f"checkpoint.resume = '{path}'")
        assert words in str(error)
    assert check_manifest(whole, from_mapping({"training": {"steps": 9}}), folder) == ("training.steps = 9, was 100",)


def test_the_name_of_a_run_leads_to_a_hint_at_its_folder(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert str(refusal(folders.resolve, "latest")).endswith("no such folder")
    (tmp_path / "runs" / "latest").mkdir(parents=True)
    assert str(refusal(folders.resolve, "latest")).endswith("no such folder; did you mean runs/latest?")
    assert "'runs': holds no complete checkpoint" in str(refusal(folders.resolve, "runs"))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[]", "(it is not a JSON object)"),
        ("{}", "(its format is None, not 2)"),
        ('{"format": 0}', "(its format is 0, not 2)"),
        ("{}" + " " * 2**20, "(larger than 1 MiB)"),
        ("{}".ljust(2**20), "(its format is None, not 2)"),
    ],
    ids=range(5),
)
def test_what_is_wrong_with_a_manifest_is_told(tmp_path: Path, monkeypatch, text: str, words: str):
    monkeypatch.setattr("elaswave.state.checkpoint.manifests.MANIFEST_BYTES_MAX", 2**20)
    (tmp_path / MANIFEST_FILE).write_text(text)
    assert words in str(refusal(read_manifest, tmp_path))


def test_a_checkpoint_that_names_no_run_is_the_oldest_and_an_unreadable_one_the_newest(tmp_path: Path):
    for step, run in enumerate(["", "20260101-000000-job-10", "20260101-000000-job-9", "", "by hand"], 1):
        made(tmp_path, step, run=run)
    (folders.path_of_step(tmp_path, 1) / MANIFEST_FILE).write_text("{")
    (folders.path_of_step(tmp_path, 4) / MANIFEST_FILE).write_text("{}")
    assert steps_in(tmp_path) == [4, 5, 3, 2, 1]
    assert steps_in(tmp_path, "") == [4]
    assert folders.newest_of_run(tmp_path, "by hand") == folders.path_of_step(tmp_path, 5)
    assert folders.newest_of_run(tmp_path, "another") is None


def test_a_job_writes_where_its_settings_say_and_its_run_folder_leads_there(tmp_path: Path):
    run = tmp_path / "20260101-000000-a"
    elsewhere = made(made(tmp_path / "kept", 3, run=run.name), 5, run="20260102-000000-b")
    assert folders.folder_of_job(from_mapping({"checkpoint": {"folder": str(elsewhere)}}), run) == elsewhere
    assert folders.folder_of_job(from_mapping({}), run) == run / folders.SUBFOLDER
    assert folders.folder_of_job(from_mapping({}), None) is None
    run.mkdir()
    (run / "config.json").write_text(json.dumps({"checkpoint": {"folder": str(elsewhere)}}))
    assert folders.resolve(str(run)) == folders.path_of_step(elsewhere, 3)


def test_jobs_without_an_id_find_each_others_runs_whatever_their_folders_are_called(tmp_path: Path):
    names = "none", "none-training-2", "gpt", "copy", "copy-training-2", "gpt", "gpt-training-2", "gpt"
    days = 1, 1, 2, 3, 3, 4, 4, 5
    runs = [run_of(tmp_path, f"2026010{day}-000000-{name}") for day, name in zip(days, names, strict=True)]
    older, older_second, named, renamed, renamed_second, present, second, named_again = runs
    for run in (renamed, present):
        (run / run_folder.NO_ID_FILE).touch()
    assert folders.runs_before(present, same_name=True) == [renamed, older]
    assert folders.runs_before(second, same_name=True) == [renamed_second, older_second]
    assert folders.runs_before(named_again, same_name=True) == [named]


def test_earlier_runs_are_folders_with_the_name_of_a_run_the_newest_first(tmp_path: Path):
    first, second, present = (run_of(tmp_path, f"2026010{day}-000000-{name}") for day, name in enumerate("aba", 1))
    run_of(tmp_path, "notes")
    (tmp_path / "20250101-000000-link").symlink_to(first)
    (tmp_path / "20250101-000000-file").touch()
    assert folders.runs_before(present) == [second, first]
    assert folders.runs_before(present, same_name=True) == [first]
    assert folders.runs_before(tmp_path / "notes") == folders.runs_before(tmp_path / "none" / present.name) == []
    made(first / folders.SUBFOLDER, 4)
    assert folders.resolve(str(first), present).parent.parent == first


def test_auto_passes_over_damage_and_goes_no_further_back_in_a_run_of_another_training(tmp_path: Path):
    config = from_mapping({})
    present = run_of(tmp_path, "20260109-000000-a")
    older = run_of(tmp_path, "20260101-000000-a", 2, 4) / folders.SUBFOLDER
    other = run_of(tmp_path, "20260102-000000-a", 6) / folders.SUBFOLDER
    made(other, 8, config={"model": {"layers": 1}})

    def damage(folder: Path) -> str:
        return "torn" * (folders.step_of(folder) == 4)

    in_folder = from_mapping({"checkpoint": {"folder": str(older)}})
    for settings in (config, in_folder):
        assert folders.find_resumable(settings, present, lambda _: "", damage=damage) == folders.path_of_step(older, 2)
    assert "step-00000004" in str(refusal(folders.resolve, str(older), None, lambda _: "torn")), "the newest is named"
    error = refusal(folders.find_resumable, in_folder, present, lambda _: "of another model")
    assert str(error).startswith(f"checkpoint.folder = '{older}'")


def test_a_pointer_is_followed_if_its_checkpoint_is_complete_and_else_the_newest_complete_one_is_taken(tmp_path: Path):
    parent = tmp_path / folders.SUBFOLDER
    for written_at, name in enumerate(["old", "named", "newer", "torn", ".hidden"]):
        (parent / name).mkdir(parents=True)
        os.utime(parent / name, (written_at, written_at))

    def newest(path: Path, damaged: str = "") -> str | None:
        def is_complete(folder: Path) -> bool:
            return folder.name in ("old", "named", "newer", ".hidden")

        found = folders.newest_by_pointer(path, "latest", is_complete, lambda folder: "bad" * (folder.name == damaged))
        return found and found.name

    assert newest(tmp_path) == "newer"
    assert newest(parent) == "newer"
    assert newest(parent / "old") == "old"
    assert newest(tmp_path / "none") is None
    (parent / "latest").write_text("named\n")
    assert newest(tmp_path) == "named"
    assert newest(tmp_path, damaged="named") == "newer"
    (parent / "latest").write_text("torn")
    assert newest(tmp_path) == "newer"


def test_an_archive_is_whole_if_it_ends_with_its_directory(tmp_path: Path):
    file = tmp_path / "state.pt"
    assert not folders.is_whole_archive(file)
    for content, is_whole in ((b"PK\x05\x06" + bytes(18), True), (bytes(99) + b"PK\x05\x06" + bytes(60), True)):
        file.write_bytes(content)
        assert folders.is_whole_archive(file) is is_whole
    file.write_bytes(b"PK\x05\x06" + bytes(61))
    assert not folders.is_whole_archive(file)


def test_an_unfinished_one_of_the_same_step_and_other_folders_are_not_pruned(tmp_path: Path):
    made(tmp_path, 4)
    for name in (folders.unfinished_path(tmp_path, 4, 9).name, ".gone-step-00000002-7", "notes"):
        (tmp_path / name).mkdir()
    pruning.prune(folders.path_of_step(tmp_path, 4), keep=1)
    assert sorted(path.name for path in tmp_path.iterdir()) == [".step-00000004.9", "notes", "step-00000004"]


def test_an_error_that_is_no_older_checkpoint_in_the_way_is_not_hidden(tmp_path: Path):
    (tmp_path / "aside").mkdir()
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError):
        folders.publish(tmp_path / "aside", tmp_path / "file")


def test_a_file_is_on_the_disk_before_it_has_its_name(tmp_path: Path, monkeypatch):
    flushed = []
    monkeypatch.setattr(files, "flush_to_disk", lambda path: flushed.append(path.read_bytes()))
    folders.write_file(tmp_path / "file", lambda file: file.write(b"state"))
    assert flushed == [b"state"]


def test_a_later_training_is_void_only_if_the_one_just_before_it_was_repeated(tmp_path: Path):
    config = from_mapping({"checkpoint": {"folder": str(tmp_path)}})
    made(folders.of_training(tmp_path, 2), 9, run="20260101-000000-a")
    assert folders.find_resumable(config, None, lambda _: "", 2) is not None
    made(folders.of_training(tmp_path, 1), 4, run="20260102-000000-a")
    assert folders.find_resumable(config, None, lambda _: "", 2) is None


def test_a_run_without_a_folder_setting_does_not_lead_to_the_present_folder(tmp_path: Path, monkeypatch):
    run = run_of(tmp_path, "20260101-000000-a")
    (run / "config.json").write_text(json.dumps({"checkpoint": {"folder": ""}}))
    monkeypatch.chdir(made(tmp_path / "here", 4, run=run.name))
    assert "holds no complete checkpoint" in str(refusal(folders.resolve, str(run)))


def test_a_digest_has_hexadecimal_digits_only(tmp_path: Path):
    whole = read_manifest(folders.path_of_step(made(tmp_path, 4), 4))
    (tmp_path / MANIFEST_FILE).write_text(replace(whole, digest="0g").to_json())
    assert "cannot be used" in str(refusal(read_manifest, tmp_path))


def test_remains_that_cannot_be_deleted_stop_no_job(tmp_path: Path):
    made(tmp_path, 4)
    (tmp_path / ".gone-file").touch()
    pruning.prune(folders.path_of_step(tmp_path, 4), keep=1)
    assert steps_in(tmp_path) == [4]


def test_at_a_url_older_remains_go_and_kept_or_newer_folders_stay(tmp_path: Path):
    parent = made(folders.parse_path(f"memory://{tmp_path}"), 2, 4, 6)
    for step in (3, 8):
        folders.write_file(folders.path_of_step(parent, step) / "part", "unfinished")
    pruning.prune(folders.path_of_step(parent, 6), keep=2)
    assert sorted(folders.step_of(path) for path in parent.iterdir()) == [4, 6, 8]
    assert folders.newest_by_pointer(parent, "latest", lambda _: True) is None


def test_runs_of_one_second_are_in_the_order_of_their_numbers(tmp_path: Path):
    ninth, tenth, present = (run_of(tmp_path, f"20260101-000000-job-{number}") for number in (9, 10, 11))
    assert folders.runs_before(present) == [tenth, ninth]


def test_an_unfinished_folder_that_no_pointer_names_is_not_damaged(tmp_path: Path):
    (tmp_path / "torn").mkdir()
    assert folders.newest_by_pointer(tmp_path, "latest", lambda _: False, lambda _: "cut short") is None
    assert refusal(folders.newest_by_pointer, "what://x", "latest", bool).key == "checkpoint.resume"


def test_a_manifest_tells_a_setting_of_its_run_or_the_default(tmp_path: Path):
    whole = read_manifest(folders.path_of_step(made(tmp_path, 4, config={"model": {"width": 64}}), 4))
    assert whole.setting("model", "width") == 64
    assert replace(whole, config={}).setting("model", "width") == 128


def test_any_object_that_stands_for_a_path_is_taken(tmp_path: Path):
    with os.scandir(made(tmp_path, 4)) as entries:
        assert folders.parse_path(next(entries)) == folders.path_of_step(tmp_path, 4)


def test_steps_are_in_the_order_of_their_numbers_beyond_eight_digits(tmp_path: Path):
    assert steps_in(made(tmp_path, 10**8 - 1, 10**8)) == [10**8 - 1, 10**8]


@pytest.mark.parametrize(("count", "kept"), [(0, []), (1, [40, 50, 60])])
def test_older_checkpoints_stay_only_if_some_are_wanted(count, kept):
    steps = range(10, 70, 10)
    assert [step for step in steps if pruning.is_rollback_point(step, 69, 10, count)] == kept


@pytest.mark.parametrize("by_torchrun", [False, True])
def test_a_run_is_found_although_the_clock_of_its_host_was_ahead(tmp_path: Path, by_torchrun: bool):
    def start(name: str, wall_s: float) -> Path:
        if not by_torchrun:
            return run_folder.create(tmp_path, name, wall_s=wall_s)
        started = run_folder.reserve_start(wall_s, lambda started: tmp_path / f"{started}-{name}")
        return tmp_path / f"{started}-{name}"

    ahead = start("job", 1e9 + 3600)
    assert folders.runs_before(start("job", 1e9), same_name=True) == [ahead]
    assert start("other", 1e9).name == f"{run_folder.utc_stamp(1e9)}-other"


def test_auto_may_resume_from_its_folder_or_else_from_an_earlier_run_of_its_name(tmp_path: Path):
    made(tmp_path / "20260101-120000-mine" / folders.SUBFOLDER, 2)
    mine = tmp_path / "20260102-120000-mine"
    assert folders.may_resume("auto", "", mine)
    assert not folders.may_resume("auto", "", tmp_path / "20260102-120000-other")
    assert not folders.may_resume("auto", "", None)
    assert not folders.may_resume("auto", str(tmp_path / "empty"), mine)
    assert folders.may_resume("auto", str(made(tmp_path / "full", 2)), None)
    assert not folders.may_resume("", str(tmp_path / "full"), mine)
    assert folders.may_resume("any/path", "", None)


def test_a_store_that_fails_is_not_taken_for_an_empty_one(monkeypatch):
    def refuse(_):
        raise PermissionError

    monkeypatch.setattr(folders, "list_checkpoints", refuse)
    assert folders.may_resume("auto", "folder", None)


def test_an_unseen_part_is_named_also_in_a_copy_of_the_error():
    error = copy.copy(folders.UnseenPart(3, Path("step-00000002")))
    assert error.index == 3
    assert error.folder == Path("step-00000002")
