"""A callback that brings files into place while a job trains."""

from contextlib import suppress

from elaswave.run.run_folder import current_run_folder


class LaterFiles:
    """After step 3, moves the files of the folder `coming` beside the run folder to their places beside it."""

    def on_step_committed(self, event: dict) -> None:
        run_folder = current_run_folder()
        assert run_folder is not None
        coming = run_folder.parent / "coming"
        for file in coming.rglob("*.npy") if event["step"] == 3 else ():
            with suppress(FileNotFoundError):  # another worker was first
                file.rename(run_folder.parent / file.relative_to(coming))
