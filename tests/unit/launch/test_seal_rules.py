"""Which paths a sealed process may change: only those of which no other process can know."""

import os

from elaswave.launch.seal.rules import SealRules, absolute, is_special


def test_a_path_is_the_same_however_it_is_written(tmp_path, monkeypatch):
    folder = tmp_path.resolve() / "folder"
    folder.mkdir()
    link = folder.with_name("link")
    link.symlink_to(folder)
    monkeypatch.chdir(tmp_path)
    for spelling in ("folder/file", b"link/file", link / "file", f"{link}/../folder/file/"):
        assert absolute(spelling) == str(folder / "file")
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        assert absolute("file", dir_fd=descriptor) == str(folder / "file")
    finally:
        os.close(descriptor)
    assert absolute("link") == absolute("link/") == str(link), "removing a link doesn't remove its target"
    assert absolute("/") == "/"


def test_only_the_beginning_of_a_script_creates_what_is_missing(tmp_path):
    existing, data, weights = (tmp_path / name for name in ("existing", "data", "weights"))
    existing.touch()
    rules = SealRules()
    assert not rules.allows(str(existing))
    assert rules.allows(str(data))
    data.touch()
    rules.may_create = False
    assert rules.allows(str(data)), "it is this process's own"
    assert not rules.allows(str(weights))


def test_what_another_process_creates_first_is_not_written_over(tmp_path):
    path = tmp_path / "data"
    assert not SealRules(before_creating=path.touch).allows(str(path))


def test_the_files_of_the_job_and_all_in_temporary_folders_may_be_written():
    rules = SealRules(job_paths=("/runs/a/",), temporary={"/scratch/x1"}, may_create=False)
    assert rules.allows("/runs/a/events/1.jsonl")
    assert rules.allows("/scratch/x1/deep/file")
    assert not rules.allows("/scratch/x12")
    assert not rules.allows("/runs/b/file")


def test_a_path_that_was_removed_is_no_longer_its_own():
    rules = SealRules(temporary={"/a"}, created={"/b"})
    for path in ("/a", "/b"):
        rules.forget(path)
        assert not rules.owns(path)


def test_only_what_stores_nothing_is_special(tmp_path):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    assert [is_special(str(tmp_path / name)) for name in ("pipe", "file", "missing")] == [True, False, False]
