"""What a stopped job advises leads to what it has saved itself, and never to nothing or to another run's state."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
from support.checkpoint_parts import part_of

from elaswave.config import from_mapping
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.session import check_resume
from elaswave.errors import ConfigError
from elaswave.launch.command import COMMAND_VARIABLE, Command
from elaswave.launch.worker import exit_report
from elaswave.run.events import Recorder
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import MANIFEST_FILE

NAME = "20260102-000000-a"


@pytest.fixture(autouse=True)
def started_by_torchrun(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(COMMAND_VARIABLE, Command(program=["torchrun"], rest=["a.py"]).as_variable()[COMMAND_VARIABLE])
    monkeypatch.setattr(sys.modules["__main__"], "__file__", __file__, raising=False)  # a worker of xdist has no script


def resuming(checkpoint: Path | str) -> str:
    return f"ELASWAVE_SETTINGS=--checkpoint.resume={checkpoint} torchrun a.py"


def written(parent: Path, step: int, run: str, **code: str) -> Path:
    folder = folders.path_of_step(parent, step)
    folder.mkdir(parents=True, exist_ok=True)
    whole = replace(part_of(0, step).manifest, run=run, code=code)
    folders.write_file(folder / MANIFEST_FILE, whole.to_json())
    return folder


@pytest.mark.parametrize("before", ["", "20260101-000000-a"])
def test_only_checkpoints_of_this_run_are_advised(tmp_path: Path, before: str):
    old = written(tmp_path / "saved", 9, before)
    settings = {"every_steps": 5, "folder": str(tmp_path / "saved")}
    own = Checkpoints(from_mapping({"checkpoint": settings}), tmp_path / NAME, Recorder())
    assert own.stop_message(9) == (
        "That step could not be saved. There is no checkpoint: start the job again from step 1"
    )
    five = written(tmp_path / "saved", 5, NAME)
    assert (
        own.stop_message(9) == f"That step could not be saved. To resume from the newest checkpoint: {resuming(five)}"
    )
    assert own.stop_message(5) == f"To resume: {resuming(five)}"
    resumed = Checkpoints(
        from_mapping({"checkpoint": settings | {"resume": str(old)}}), tmp_path / "20260103-000000-a", Recorder()
    )
    resumed.origin = old
    assert resumed.stop_message(9).endswith(": torchrun a.py"), "it was stopped before its first step"
    assert resumed.advice().endswith("To resume as before: torchrun a.py")


def test_without_checkpoints_nothing_is_advised(tmp_path: Path):
    checkpoints = Checkpoints(from_mapping({"checkpoint": {"every_steps": 0}}), tmp_path / NAME, Recorder())
    checkpoints.keep_last_step()
    told = checkpoints.stop_message(3)
    assert "Nothing was saved" in told
    assert "--checkpoint.resume" not in told


def test_one_of_several_trainings_of_a_script_is_resumed_with_auto(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Its path is refused, as the script begins with another training."""
    config = from_mapping({"checkpoint": {"every_steps": 5, "folder": str(tmp_path)}})
    own = Checkpoints(config, tmp_path / f"{NAME}-training-2", Recorder())
    own.set_training(1)
    own.set_training(1)  # as when a sharded loop takes the place of a plain one
    assert own.folder == tmp_path / "training-2"
    saved = written(own.folder, 5, own.run)
    assert own.stop_message(5).endswith(resuming("auto"))
    monkeypatch.setenv(exit_report.NODE_SOCKET, "there")
    with pytest.raises(ConfigError, match="with 'auto', each finds its own"):
        check_resume(from_mapping({"checkpoint": {"resume": str(saved)}}), 0)


@pytest.mark.parametrize("folder", ["llm-training-2027/saved", "training-2"])
def test_a_folder_of_the_user_is_no_later_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str):
    monkeypatch.setenv(exit_report.NODE_SOCKET, "there")
    config = from_mapping({"checkpoint": {"resume": str(written(tmp_path / folder, 5, NAME))}})
    check_resume(config, 0)
    with pytest.raises(ConfigError, match="another training"):  # the first one has taken it
        check_resume(config, 1)


@pytest.mark.parametrize("step", [None, 5], ids=["from step 1", "a branch"])
def test_a_run_writes_to_a_used_folder_only_if_it_goes_on_from_the_newest(tmp_path: Path, step: int | None):
    paths = {saved: written(tmp_path, saved, "20260101-000000-a") for saved in (5, 10)}
    settings = {"every_steps": 5, "folder": str(tmp_path), "resume": str(paths.get(step, ""))}
    checkpoints = Checkpoints(from_mapping({"checkpoint": settings}), tmp_path / NAME, Recorder())
    with pytest.raises(ConfigError, match=f"another run, up to .*step-00000010.*{resuming('auto')}"):
        checkpoints.begin_from(paths.get(step))
    checkpoints.begin_from(paths[10])


def test_a_last_step_stays_out_of_the_folder_of_others(tmp_path: Path):
    written(tmp_path, 5, "20260101-000000-a")
    checkpoints = Checkpoints(from_mapping({"checkpoint": {"folder": str(tmp_path)}}), tmp_path / NAME, Recorder())
    checkpoints.begin_from(None)
    assert checkpoints.path_of(5) == tmp_path / NAME / "last/step-00000005"


@pytest.mark.parametrize("part", ["script", "model"])
def test_auto_stops_at_other_code_unless_that_is_allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str):
    origin = written(tmp_path / "20260101-000000-a/checkpoints", 5, "20260101-000000-a", **{part: "before"})
    checkpoints = Checkpoints(from_mapping({"checkpoint": {"resume": "auto"}}), tmp_path / NAME, Recorder())
    checkpoints.note_structure("after")
    with pytest.raises(ConfigError, match=f"the {part} changed .*anyway: ELASWAVE_MAY_DIFFER=script torchrun a.py$"):
        checkpoints.begin_from(origin)
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "script")
    checkpoints.begin_from(origin)


def test_auto_does_not_start_over_after_an_edit_that_makes_another_training(tmp_path: Path):
    skipped = written(tmp_path / "20260101-000000-a/last", 5, "20260101-000000-a", script="before")
    checkpoints = Checkpoints(from_mapping({"checkpoint": {"resume": "auto"}}), tmp_path / NAME, Recorder())
    with pytest.raises(ConfigError, match=f"the script changed .*anyway: {resuming(skipped)}$"):
        checkpoints.begin_from(None)


def test_auto_does_not_start_over_beside_a_last_step_that_its_folder_lacks(tmp_path: Path):
    last = written(tmp_path / "20260101-000000-a/last", 5, "20260101-000000-a")
    config = from_mapping({"checkpoint": {"resume": "auto", "folder": str(tmp_path / "saved")}})
    with pytest.raises(ConfigError, match=f"the run before: {resuming(last)}$"):
        Checkpoints(config, tmp_path / NAME, Recorder()).begin_from(None)


@pytest.mark.parametrize("key", ["folder", "resume"])
def test_a_url_with_a_password_is_refused_without_showing_it(key: str):
    with pytest.raises(ConfigError, match="sftp://SECRET@host/run"):
        from_mapping({"checkpoint": {key: "sftp://me:hidden@host/run"}})
    from_mapping({"checkpoint": {key: "abfs://container@account/run"}})
