"""A pipeline's script in one process: what a resumed run has of its variables, and what it is told."""

import csv
import itertools
import logging
import sys
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import elaswave as ew
from elaswave.engines.pipeline_script.body import VARIABLES_FILE
from elaswave.engines.pipeline_script.progress import Progress, choose_source, why_restart
from elaswave.errors import ConfigError

tqdm = Lazy("tqdm")
pytestmark = pytest.mark.usefixtures("torch_as_before")


class Patience:
    def __init__(self):
        self.since_best = 0


def script(folder: Path, *words: str, patience: int = 99, fails_in: int = 0, more=lambda job, held: None, **sinks):
    """Returns the steps whose bodies have run in this process, the last step, and the script's variables."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(2, 1))
    data = TensorDataset(torch.randn(8, 2), torch.randn(8, 1))
    settings = ["--training.steps=8", "--training.train_batch_size=2", "--run.progress=false", "--checkpoint.keep=9"]
    settings += ["--checkpoint.every_steps=3", f"--checkpoint.folder={folder}", *words]
    stopper, total, before, of_main, held = Patience(), torch.zeros(()), [], [], {"iterator": itertools.count()}
    folder.mkdir(exist_ok=True)
    (ran := folder / "ran.txt").write_text("")
    with ew.join(ew.load_config(None, settings), **sinks) as job:
        model = job.pipeline(net, data, loss=nn.MSELoss())
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=0.1), model)
        for count, attempt in enumerate(job.attempts(), 100):
            with attempt:
                job.member.engine.wait_saved(60)  # so that no checkpoint is skipped
                before.append((job.step, count, net[0].bias.item()))
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                total += attempt.loss + torch.rand(())
                stopper.since_best = attempt.step - 1
                if attempt.step == fails_in:
                    raise ArithmeticError
                if job.is_main:
                    of_main.append(attempt.step)
                    ran.write_text(f"{ran.read_text()} {attempt.step}")
                more(job, held)
            if stopper.since_best == patience:
                break
    return [*map(int, ran.read_text().split())], job.step, (total.item(), before, of_main, job.loss)


def test_a_resumed_run_has_the_variables_and_repeats_no_step(tmp_path):
    _, _, whole = script(tmp_path)
    assert script(tmp_path / "branch", f"--checkpoint.resume={tmp_path}/step-00000003") == ([4, 5, 6, 7, 8], 8, whole)
    assert script(tmp_path, f"--checkpoint.resume={tmp_path}/step-00000008") == ([], 8, whole)


@pytest.mark.parametrize("last", [3, 4], ids=["with a checkpoint due", "between checkpoints"])
def test_a_run_that_has_stopped_early_decides_anew_and_trains_no_step(last, tmp_path):
    _, _, stopped = script(tmp_path, patience=last - 1)
    assert script(tmp_path, "--checkpoint.resume=auto", patience=last - 1) == ([last], last, stopped)
    steps, _, longer = script(tmp_path, "--checkpoint.resume=auto")
    assert steps == [*range(last, 9)], "with more patience"
    assert longer == script(tmp_path / "whole")[2], "with more patience"


def test_a_body_that_has_failed_runs_again_in_the_resumed_run(tmp_path):
    with pytest.raises(ArithmeticError):
        script(tmp_path, fails_in=5)
    assert script(tmp_path, "--checkpoint.resume=auto") == ([5, 6, 7, 8], 8, script(tmp_path / "whole")[2])


def test_a_checkpoint_without_variables_resumes(tmp_path):
    _, _, whole = script(tmp_path)
    (tmp_path / "step-00000006" / VARIABLES_FILE).unlink()
    steps, _, (_, before, *_) = script(tmp_path / "branch", f"--checkpoint.resume={tmp_path}/step-00000006")
    assert steps == [7, 8]
    assert [bias for *_, bias in before] == [bias for *_, bias in whole[1][6:]]


def test_a_resumed_run_has_the_objects_that_the_loop_has_made(tmp_path):
    def more(job, held):
        if job.step == 2:
            held["made"] = Patience()
        if job.step >= 2:
            held["made"].since_best += job.step
            (tmp_path / "sum").write_text(str(held["made"].since_best))

    script(tmp_path, more=more, patience=3)
    script(tmp_path, "--checkpoint.resume=auto", more=more)
    assert (tmp_path / "sum").read_text() == str(sum(range(2, 9)))


def makes_generator(job, held):
    if job.step in (2, 5):
        held["made"] = held.get("made") or (step for step in range(9))


def advances_iterator(job, held):
    next(held["iterator"])


@pytest.mark.parametrize(("more", "name", "last"), [(makes_generator, "made", 5), (advances_iterator, "iterator", 4)])
def test_what_cannot_be_carried_stops_only_a_run_that_needs_it(more, name, last, tmp_path):
    assert script(tmp_path, more=more)[1] == 8
    with pytest.raises(ConfigError, match=rf"has cost the true \S*held\['{name}'\]"):
        script(tmp_path / "branch", f"--checkpoint.resume={tmp_path}/step-00000003", more=more)
    assert (tmp_path / "branch" / "ran.txt").read_text().split()[-1] == str(last)
    allowed = '--elasticity.may_lose=["script().held"]'
    assert script(tmp_path / "branch", "--checkpoint.resume=auto", allowed, more=more)[1] == 8


class Curriculum(TensorDataset):
    repeatable = True
    scale, length = 1.0, 8

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return self.scale * x, y

    def __len__(self):
        return self.length


class Stream(IterableDataset):
    scale = 1.0

    def __init__(self, *tensors):
        self.tensors = tensors

    def __iter__(self):
        return ((self.scale * x, y) for x, y in zip(*self.tensors, strict=True))


class InOrder(Stream):
    in_order = True

    def __len__(self):
        return 16

    def identity(self):
        return ""

    def sample(self, index):
        return index

    def batch(self, ids):
        return self.scale * self.tensors[0][[index % 8 for index in ids]], self.tensors[1][[index % 8 for index in ids]]


def train_on_changing_data(folder, change, *words, repeatable=True, kind=Curriculum):
    torch.manual_seed(0)
    net, data = nn.Sequential(nn.Linear(2, 1)), kind(torch.randn(8, 2), torch.randn(8, 1))
    data.repeatable = repeatable
    settings = ["--training.steps=6", "--training.train_batch_size=2", "--run.progress=false", "--checkpoint.keep=9"]
    with ew.join(
        ew.load_config(None, [*settings, "--checkpoint.every_steps=3", f"--checkpoint.folder={folder}", *words])
    ) as job:
        model = job.pipeline(net, data, loss=nn.MSELoss())
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                job.member.engine.wait_saved(60)
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                change(data, attempt.step)
    return net[0].weight.tolist()


def test_a_change_of_the_dataset_counts_from_the_next_step_on_and_in_a_resumed_run(tmp_path):
    def change(data, step):
        data.scale += step in (1, 2, 4)

    whole = train_on_changing_data(tmp_path, change)
    assert train_on_changing_data(tmp_path / "not ahead", change, repeatable=False) == whole
    assert train_on_changing_data(tmp_path / "branch", change, f"--checkpoint.resume={tmp_path}/step-00000003") == whole


def test_a_change_of_a_stream_counts_from_the_next_step_on_and_stops_a_run_that_must_read_it_again(tmp_path):
    def change(data, step):
        data.scale += step in (1, 4)

    whole = train_on_changing_data(tmp_path, change, kind=Stream, repeatable=False)
    assert whole == train_on_changing_data(tmp_path / "by index", change, kind=InOrder)
    with pytest.raises(ConfigError, match="has changed this stream"):
        train_on_changing_data(
            tmp_path,
            change,
            f"--checkpoint.resume={tmp_path}/step-00000006",
            "--training.steps=7",
            kind=Stream,
            repeatable=False,
        )


def test_a_change_of_the_datasets_length_stops_the_job(tmp_path):
    with pytest.raises(ConfigError, match="has changed its length from 8 to 4"):
        train_on_changing_data(tmp_path, lambda data, _: setattr(data, "length", 4))


def test_what_only_serves_the_process_is_not_refused(tmp_path):
    def more(job, held):
        if job.step == 2:
            log = files.enter_context((tmp_path / "log.csv").open("w"))
            held.update(log=log, rows=csv.writer(log), table=csv.DictWriter(log, ["step"]), bar=tqdm.tqdm(file=log))
            held.update(logger=logging.getLogger("script"), path=tmp_path / "out", history=[])
        if job.step >= 2:
            held["rows"].writerow([job.step])
            held["bar"].update()
            held["history"].append({"at": datetime.now(UTC), "seconds": time.perf_counter()})

    with ExitStack() as files:
        assert script(tmp_path, more=more)[1] == 8


@pytest.mark.parametrize(
    "call",
    [lambda job: job.keep({}), lambda job: job.save("never.pt", 1), lambda job: job.on_main(int)],
    ids=["keep", "save", "on_main"],
)
def test_calls_of_an_own_loop_are_refused_with_the_way_that_works(call, tmp_path):
    with pytest.raises(ConfigError, match=r"without job.keep.*`if job.is_main:`"):
        script(tmp_path, more=lambda job, _: call(job))


def test_new_workers_get_the_variables_of_the_furthest_worker_and_rather_not_the_main_ones():
    main, other = Progress(done=4, met=3, was_main=True), Progress(done=4, met=3)
    assert choose_source([Progress(), main, other, Progress(done=3, met=3)]) == 2
    assert choose_source([main._replace(met=4), other]) == 0
    assert choose_source([Progress()]) is None


def test_all_restart_only_for_code_that_no_worker_can_repeat():
    left = Progress(done=4, met=3, left_in=4)
    assert not why_restart([left, Progress()], Progress(), 3, 4), "a new main worker repeats the body"
    assert not why_restart([left], left._replace(done_as_main=4), 3, 4)
    assert not why_restart([left], left, 4, 4)
    assert "in step 4" in why_restart([left], left, 3, 4)
    assert "after the loop" in why_restart([left], left._replace(has_passed_main=True), 4, 4)
    assert "cut" in why_restart([left._replace(has_left_cut=True)], Progress(), 3, 4)


class Records(logging.Handler):
    """A handler of Python's logging that keeps what it gets."""

    def __init__(self):
        super().__init__()
        self.records = []

    def emit(self, record):
        self.records.append(record)


class History:
    """A logger and a callback that keep what they get."""

    def __init__(self, record=dict):
        self.record, self.rows = record, []

    def log(self, values, step=None):
        self.rows.append(self.record(step=step, values=values, note=None))

    def on_step_committed(self, event):
        self.rows.append(event)

    on_recovery = on_checkpoint = on_step_committed


def test_records_that_logging_collects_are_not_refused_and_a_resumed_run_has_the_plain_ones(tmp_path):
    def logged_steps(*words):
        logger, callback, handler = History(), History(), Records()

        def more(job, held):
            held["latest"] = None
            handler.handle(logging.makeLogRecord({"msg": "step %d", "args": (job.step,)}))

        assert script(tmp_path, *words, more=more, loggers=[logger], callbacks=[callback])[1] == 8
        return {row["step"] for row in logger.rows}

    assert logged_steps() == {*range(1, 9)}
    assert logged_steps("--checkpoint.resume=auto") == {*range(1, 9)}


def test_a_logger_may_collect_objects_that_cannot_be_sent(tmp_path, capfd):
    assert script(tmp_path, patience=3, loggers=[History(SimpleNamespace)])[1] == 4
    assert script(tmp_path, "--checkpoint.resume=auto", loggers=[History(SimpleNamespace)])[1] == 8
    assert "rows" not in capfd.readouterr().err


def test_a_resumed_run_has_the_variables_of_a_module_that_the_loop_has_imported(tmp_path, monkeypatch):
    (tmp_path / "lazy_steps.py").write_text("seen = []\ndef note(job, held): seen.append(job.step)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(
        "elaswave.script.variables.objects.script_modules",
        lambda: {"lazy_steps:": sys.modules["lazy_steps"]} if "lazy_steps" in sys.modules else {},
    )

    def seen(folder, *words):
        exec("lazy import lazy_steps\ndef more(*arguments): lazy_steps.note(*arguments)", variables := {})
        script(tmp_path / folder, *words, more=variables["more"])
        return sys.modules.pop("lazy_steps").seen

    assert seen("whole") == seen("branch", f"--checkpoint.resume={tmp_path}/whole/step-00000003") == [*range(1, 9)]
