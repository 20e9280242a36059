"""A spare lets the first workers create what the script needs, but doesn't wait for them for ever."""

from pathlib import Path

import pytest

from elaswave.base.clock import Deadline
from elaswave.errors import DeadlineExceeded
from elaswave.launch import write_sandbox
from elaswave.launch.write_sandbox import entry
from elaswave.run import run_folder


def test_the_wait_for_the_first_step_ends_with_it_with_the_seal_or_with_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv(run_folder.RUN_FOLDER_VARIABLE, f"{tmp_path}{run_folder.LATER_TRAINING}2")
    monkeypatch.setattr(Deadline, "passed", lambda _: True)
    entry.wait_for_first_step()  # not sandboxed: it is one of the workers that have to compute that step
    monkeypatch.setattr(write_sandbox, "is_sandboxed", lambda: True)
    with pytest.raises(DeadlineExceeded, match=r"first step.*elasticity\.start_timeout_s"):
        entry.wait_for_first_step()
    run_folder.mark_begun(tmp_path)
    entry.wait_for_first_step()
