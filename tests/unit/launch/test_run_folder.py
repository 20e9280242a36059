"""Run folders get new names, `latest` follows, and places that cannot be used are refused in words."""

from pathlib import Path

import pytest

from elaswave.errors import ConfigError, LaunchError
from elaswave.run import run_folder


def test_name_is_time_and_name(tmp_path: Path):
    folder = run_folder.create(tmp_path / "runs", "my run/../x", wall_s=0.0)
    assert folder.name == "19700101-000000-my-run-..-x"
    assert (tmp_path / "runs" / "latest").resolve() == folder.resolve()


def test_a_folder_tells_the_name_that_it_was_made_for(tmp_path: Path):
    assert run_folder.name_of(run_folder.create(tmp_path, "my run", wall_s=0)) == "my-run"
    assert run_folder.name_of(tmp_path) == run_folder.name_of(None) == ""


def test_two_runs_in_one_second_do_not_share_a_folder(tmp_path: Path):
    first, second = (run_folder.create(tmp_path, "a", wall_s=0.0) for _ in range(2))
    assert first != second
    assert (tmp_path / "latest").resolve() == second.resolve()


def test_a_file_in_the_way_is_an_error(tmp_path: Path):
    (tmp_path / "runs").write_text("")
    with pytest.raises(ConfigError, match=r"run.folder = .*/runs': no run folder can be made there \(File exists\)"):
        run_folder.create(tmp_path / "runs", "a")


def test_a_full_disk_is_an_error(tmp_path: Path):
    with pytest.raises(LaunchError, match=r"MiB are free in .* may need"):
        run_folder.create(tmp_path, "a", space_bytes=2**60)


def test_latest_that_is_a_folder_is_left_alone(tmp_path: Path):
    (tmp_path / "latest").mkdir()
    (tmp_path / "latest" / "mine").write_text("")
    assert run_folder.create(tmp_path, "a").is_dir()
    assert (tmp_path / "latest" / "mine").exists()


def test_torchrun_jobs_of_one_id_and_start_share_a_folder(tmp_path: Path):
    environ = {run_folder.PARENT_VARIABLE: str(tmp_path)}
    assert run_folder.known_before_start("none", environ) is None
    folder = run_folder.of_torchrun("my job", "20260101-000000", environ)
    assert folder == tmp_path / "20260101-000000-my-job"


def test_jobs_of_one_name_that_start_in_the_same_second_have_folders_of_their_own(tmp_path: Path):
    """The second one would take the first one's steps for its own."""

    def folder_of(started: str) -> Path:
        return run_folder.of_torchrun("job", started, {run_folder.PARENT_VARIABLE: str(tmp_path)})

    for number in range(3):
        assert run_folder.reserve_start(0.5, folder_of) == f"19700101-00000{number}"
        assert (tmp_path / f"19700101-00000{number}-job").is_dir()
    assert run_folder.reserve_start(0.5, lambda started: tmp_path) == "19700101-000000"  # known before the start


def test_the_folder_of_a_launched_job_is_known_by_variable_or_name(tmp_path: Path):
    environ = {run_folder.PARENT_VARIABLE: str(tmp_path)}
    name = "20260101-000000-run"
    assert run_folder.known_before_start(name, environ) == tmp_path / name
    environ[run_folder.RUN_FOLDER_VARIABLE] = str(tmp_path / "other")
    assert run_folder.known_before_start(name, environ) == tmp_path / "other"


def test_torchrun_is_told_of_a_full_disk_and_where_else_to_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(run_folder, "SPACE_BYTES", 2**60)
    with pytest.raises(LaunchError, match=r"MiB are free in .*make room, or set ELASWAVE_RUNS to "):
        run_folder.ensure(tmp_path / "runs" / "new", 0)
    old = tmp_path / "old"
    (old / "events").mkdir(parents=True)
    assert run_folder.ensure(old, 0) == old, "a node that comes back to its job is not turned away"


NAMES = ("базовый", "большой", "run", "☃", "a b", "a-b", "a/b", "a", "a-2", "pre", "pre-training-2", "pre-training_2")


def test_a_job_finds_the_runs_of_its_name_and_no_others(tmp_path: Path):
    names = (*NAMES, "training-2", "pre-training", "caf\udce9")
    earlier, later = ({name: run_folder.create(tmp_path, name, wall_s=0) for name in names} for _ in range(2))
    for name, folder in later.items():
        (folder / run_folder.EVENTS_FOLDER).mkdir()
        assert [other for other in names if run_folder.is_same_job(earlier[other], folder)] == [name]
        assert run_folder.of_first_training(folder) == folder
    assert [run_folder.find_run(name, tmp_path) for name in names] == list(later.values())


def test_a_run_that_has_not_stored_its_name_is_known_by_its_folder(tmp_path: Path):
    stored = tmp_path / "19700101-000000-my-run"
    assert run_folder.is_same_job(stored, run_folder.create(tmp_path, "my run"))
    assert not run_folder.is_same_job(stored, run_folder.create(tmp_path, "my other run"))
