"""One process prepares data, and the others wait; if it fails or dies, the next one does it."""

import itertools
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.lazy import Lazy

from elaswave.base.clock import Deadline
from elaswave.base.file_lock import locked
from elaswave.errors import DeadlineExceeded, NotElastic
from elaswave.integrations.interface import launched
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE

transformers = Lazy("transformers")
elastic_accelerate, elastic_transformers = (
    Lazy(f"elaswave.integrations.{one}") for one in ("accelerate", "transformers")
)


@pytest.fixture(autouse=True)
def _in_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))


@contextmanager
def another_process(**options):
    """Enter the block as a process does that has just started."""
    launched._preparation_numbers = itertools.count(1)
    with launched.prepare_once(**options) as is_first:
        yield is_first


@pytest.mark.parametrize("everywhere", [False, True])
def test_the_others_wait_until_one_has_done_it(everywhere: bool):
    with another_process(everywhere=everywhere) as is_first:
        assert is_first
        with (
            pytest.raises(DeadlineExceeded, match="still prepares data"),
            another_process(everywhere=everywhere, patience_s=0),
        ):
            pass
    with another_process(everywhere=everywhere) as first, another_process(everywhere=everywhere) as second:
        assert (first, second) == (False, False)  # at the same time


def test_no_worker_overtakes_the_main_one_between_opening_and_locking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / launched.PREPARED_FOLDER).mkdir()
    (tmp_path / launched.PREPARED_FOLDER / "1").touch()
    monkeypatch.setattr(launched, "is_worker", lambda: True)
    monkeypatch.setitem(launched.hidden_variables, "GROUP_RANK", "0")
    monkeypatch.setattr(launched.role, "is_main", lambda: False)

    def let_main_go_on(_):
        monkeypatch.setattr(launched, "is_worker", lambda: False)
        with another_process(everywhere=True):
            pass

    monkeypatch.setattr(launched, "time", SimpleNamespace(sleep=let_main_go_on))
    with another_process(everywhere=True) as is_first:
        assert not is_first


def test_when_it_fails_the_next_one_does_it():
    with pytest.raises(OSError, match="no network"), another_process():
        raise OSError("no network")
    with another_process() as is_first:
        assert is_first


def test_further_work_is_done_as_well():
    with another_process(), launched.prepare_once() as is_first:
        assert is_first


def test_the_frameworks_let_one_process_go_first_in_the_same_way(tmp_path: Path):
    arguments, accelerator = transformers.TrainingArguments(use_cpu=True), elastic_accelerate.Accelerator(cpu=True)
    assert elastic_transformers.Trainer
    for first in (arguments.main_process_first, accelerator.main_process_first, accelerator.local_main_process_first):
        with first():
            place = max(
                (tmp_path / launched.PREPARED_FOLDER).glob("[0-9]*"), key=lambda path: int(path.name.partition("-")[0])
            )
            assert not place.stat().st_size  # others wait
        assert place.stat().st_size


def test_a_data_set_holds_one_lock_however_often_it_goes_first(tmp_path: Path):
    for _ in range(2):
        with launched.loading_as_rank(1), launched.main_process_first(None), launched.main_process_first(None):
            (path,) = (tmp_path / launched.PREPARED_FOLDER).iterdir()
            with pytest.raises(DeadlineExceeded), locked(path, Deadline(0), "held"):
                pass


def test_a_collective_in_a_stream_is_refused(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(launched.world, "resumed_size", 2)
    stream = (launched.world.collectives.gather("gather", number) for number in range(1))
    with pytest.raises(NotElastic, match="while a batch is loaded"):
        next(launched.rank_loading.load_as_rank(stream, 1))
