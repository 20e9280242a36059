"""The run of a config keeps its last step, and that costs no job its success."""

import pytest
from support.training import MiniJob, digests, history_of

from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest

KEEPING = ("--checkpoint.save_last=true", "--parallelism.stages=2")


@pytest.mark.slow
def test_only_a_run_that_names_it_resumes_from_it(starter, folder):
    runs = [folder / f"2026010{day}-000000-run" for day in (1, 2, 3)]
    for run, resume, steps in zip(runs, ("auto", "auto", runs[0]), ([1, 2], [1, 2], [3]), strict=True):
        words = (*KEEPING, f"--checkpoint.resume={resume}")
        trained = digests(history_of(starter, run, workers=2, steps=steps[-1], overrides=words))
        assert [*trained] == steps
        assert read_manifest(folders.resolve(str(run))).digest == trained[steps[-1]]


def test_a_save_that_fails_is_a_warning(starter, folder):
    folder.mkdir(exist_ok=True)
    (folder / folders.LAST_SUBFOLDER).touch()
    with MiniJob(starter, folder, workers=2, steps=2, overrides=KEEPING) as job:
        job.wait()
    assert job.statuses == [0, 0]
    assert "warning: checkpoint of step 2 was not written" in job.log()


class WithOwnFolders(MiniJob):
    def spawn(self, local_rank, **env):
        own = self.folder / f"disk-{local_rank}" / self.folder.name
        own.mkdir(parents=True)
        return super().spawn(local_rank, ELASWAVE_RUN_FOLDER=str(own), **env)

    def stop(self):
        super(MiniJob, self).stop()  # the checker needs all events in one folder


def test_nodes_without_a_shared_folder_finish_with_a_warning(starter, folder):
    with WithOwnFolders(starter, folder, workers=2, guests=1, steps=2, overrides=KEEPING) as job:
        job.wait()
    assert job.statuses == [0, 0]
    assert "the nodes don't share the run folder" in job.log()
    assert not [*folder.rglob(folders.LAST_SUBFOLDER)]
