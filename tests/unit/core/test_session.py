"""What `join` does around a job."""

import os

from elaswave.core import session


def test_all_workers_that_log_go_on_with_one_run_of_a_dashboard(monkeypatch, tmp_path):
    alone = {name: value for name, value in os.environ.items() if not name.startswith(("WANDB_", "ELASWAVE_"))}
    monkeypatch.setattr(os, "environ", alone)
    session.connect_to_launcher()
    assert "WANDB_RUN_ID" not in os.environ  # a process of its own
    os.environ["ELASWAVE_RUN_FOLDER"] = str(tmp_path / "20261220-120000-mine")
    session.connect_to_launcher()
    assert (os.environ["WANDB_RUN_ID"], os.environ["WANDB_RESUME"]) == ("20261220-120000-mine", "allow")
    os.environ["WANDB_RUN_ID"] = "theirs"
    session.connect_to_launcher()
    assert os.environ["WANDB_RUN_ID"] == "theirs"
