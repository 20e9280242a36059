"""The watch names the checkpoint that a restarted script has loaded, whatever its habits, or stops it in time."""

import copy
import gc
import weakref
from collections import OrderedDict
from dataclasses import replace
from importlib import import_module

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from elaswave.control.protocol.codec import to_json
from elaswave.control.protocol.messages import TEXT_MAX
from elaswave.errors import ConfigError
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.restarts import resumes
from elaswave.launch.restarts.agent.restart_coordinator import ERROR_MAX
from elaswave.launch.restarts.agent.rounds import RECORD_CARRIERS, Announcement, FailedProcess, carries_record
from elaswave.launch.restarts.board import SharedProgress
from elaswave.launch.restarts.resumes import Fingerprint, ResumeRecord, Saved, Verdict
from elaswave.launch.restarts.worker import resume_watch
from elaswave.launch.restarts.worker.saves import Saver
from elaswave.launch.restarts.worker.steps import StepCounter
from elaswave.launch.unedited import marks
from elaswave.launch.unedited.gates import FaultInjectionGates


class Stopped(BaseException):
    """In place of the signal with which rank 0 waits for its end."""


class Script:
    """Rank 0 of one start after another, in this process."""

    def __init__(self, board, monkeypatch):
        self.board = board
        self._monkeypatch = monkeypatch

    @property
    def record(self):
        return self.board.record() or self.board.record_at_start()

    @property
    def outcome(self):
        return self.record.verdict, self.record.from_step, self.record.lost_steps

    def start(self, *, seed=0, kind=torch.optim.Adam, is_checked=True):
        self.board.reset(resumes.for_next_start(resumes.stopped(self.record, self.board.steps()[0])))
        for hooks in ("_global_optimizer_pre_hooks", "_global_optimizer_post_hooks"):
            self._monkeypatch.setattr(import_module("torch.optim.optimizer"), hooks, OrderedDict())
        watch = resume_watch.ResumeWatch(self.board, FaultInjectionGates(None), is_checked=is_checked)
        StepCounter(self.board, watch).install()
        self._saver = Saver(self.board, 0, 0, watch)
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(4, 4)
        self.optimizer = kind(self.model.parameters())
        return self

    def train(self, steps):
        for _ in range(steps):
            self.model(torch.ones(4)).square().sum().backward()
            self.optimizer.step()
            self.model.zero_grad()
        return self

    def save(self, content=None, path="last.pt"):
        content = content or [self.model.state_dict(), self.optimizer.state_dict()]
        self._saver.save(content, path, lambda file: torch.save(content, file))
        return self

    def load(self, path="last.pt"):
        for part, state in zip((self.model, self.optimizer), torch.load(path), strict=False):
            part.load_state_dict(state)
        return self


@pytest.fixture
def script(monkeypatch, tmp_path):
    def stop(*_):
        raise Stopped

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(marks, "is_plain", lambda: True)
    monkeypatch.setattr(resume_watch.os, "kill", stop)
    board = SharedProgress.create()
    yield Script(board, monkeypatch)
    board.close()


class Container(torch.optim.Optimizer):
    """As torchtitan has one."""

    def __init__(self, parameters):
        parameters = list(parameters)
        self.inner = [torch.optim.Adam([parameter]) for parameter in parameters]
        super().__init__(parameters, {})

    def step(self):
        for optimizer in self.inner:
            optimizer.step()

    def state_dict(self):
        return [optimizer.state_dict() for optimizer in self.inner]

    def load_state_dict(self, states):
        for optimizer, state in zip(self.inner, states, strict=True):
            optimizer.load_state_dict(state)


class Derived(torch.optim.Adam):
    def step(self):
        return super().step()

    def state_dict(self):
        return super().state_dict()


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.SGD, Container, Derived])
def test_it_names_the_checkpoint_that_was_loaded_or_stops_before_the_first_save(kind, script):
    script.start(kind=kind).train(5).save(path="older.pt").train(15).save().train(3)
    assert script.start(kind=kind).load().train(2).outcome == (Verdict.RESUMED, 20, 3)
    assert script.start(kind=kind).load("older.pt").train(1).outcome == (Verdict.RESUMED, 5, 17)
    with pytest.raises(Stopped):
        script.start(kind=kind).train(4)


@pytest.mark.parametrize(("first_save", "stop"), [(1, 1), (2, 1), (50, resumes.WARM_UP_STEPS_MAX)])
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.Adagrad])
def test_an_unseeded_script_is_stopped_by_its_new_optimizer(first_save, stop, kind, script):
    script.start(kind=kind).train(first_save).save().train(2).save()
    script.start(seed=1, kind=kind).train(stop - 1)
    with pytest.raises(Stopped):
        script.train(1)


def test_the_empty_step_of_distributed_checkpoints_is_no_step(script):
    for loads in (False, True):
        script.start()
        get_optimizer_state_dict(script.model, script.optimizer)
        (script.load() if loads else script).train(2).save().train(1)
    assert script.outcome == (Verdict.RESUMED, 2, 1)


def test_a_script_may_warm_its_kernels_before_it_loads(script):
    script.start().train(10).save().train(2)
    assert script.start().train(3).load().train(1).outcome == (Verdict.RESUMED, 10, 2)
    assert script.start().train(3).load().save().train(1).save().record.checkpoint_step == 11


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize("has_link", [False, True])
def test_an_early_save_of_a_script_that_has_not_resumed_destroys_nothing(steps, has_link, script, tmp_path):
    script.start().train(10).save()
    content = (tmp_path / "last.pt").read_bytes()
    if has_link:
        (tmp_path / "link.pt").hardlink_to("last.pt")
    if not steps:
        script.start().save()  # and fails again
    with pytest.raises(Stopped):
        script.start().train(steps).save().train(9)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [content] * (1 + has_link)


def test_steps_count_from_the_checkpoint_whatever_the_script_counts(script):
    script.start().train(20).save()
    assert script.start().load().train(30).save().record.checkpoint_step == 50


def test_a_job_that_begins_from_a_checkpoint_counts_from_it_and_must_load_its_newer_one(script):
    script.start().train(7).save(path="given.pt")
    script.board.reset(ResumeRecord())
    script.start().load("given.pt").train(3).save()
    assert resumes.arguments_for(script.record, "--from 'a b/{step}' {x}") == ["--from", "a b/10", "{x}"]
    with pytest.raises(Stopped):
        script.start().load("given.pt").train(2)


def test_weights_alone_are_a_checkpoint_and_other_tensors_are_not(script):
    assert not script.start().train(3).save([torch.ones(4, 4), torch.ones(4)]).train(1).record.checkpoints
    script.save([script.model.state_dict()]).train(1)
    assert script.start().load().train(1).outcome == (Verdict.RESUMED, 4, 1)
    assert script.start(seed=1).train(1).outcome == (Verdict.UNKNOWN, 5, None), "it may have another shard"
    with pytest.raises(Stopped):
        script.start().train(3)


def test_neither_an_export_nor_a_failed_save_is_the_newest_checkpoint(script):
    script.start().train(3).save().train(1).save([script.model.state_dict()], "best.pt").train(1)
    with pytest.raises(RuntimeError):
        script.save(path="missing/last.pt")
    assert script.train(1).record.checkpoint_step == 3


def test_a_set_of_files_is_complete_at_the_next_step(script):
    script.start().train(3).save([script.optimizer.state_dict()], "optimizer.pt").save([script.model.state_dict()])
    assert resumes.arguments_for(script.record, "--resume") == []
    assert resumes.arguments_for(script.train(1).record, "--resume") == ["--resume"]


def test_the_switch_lets_a_script_start_over_whose_state_dict_stayed_in_memory(script):
    copy.deepcopy(script.start().train(5).optimizer.state_dict())
    script.train(2)
    assert script.start(is_checked=False).train(6).outcome == (Verdict.BEGAN_AGAIN, 0, 7)
    assert script.save().record.checkpoint_step == 6


@pytest.mark.parametrize("keeps_first", [False, True])
def test_a_later_optimizer_is_followed_and_the_first_is_not_kept_alive(keeps_first, script):
    first = script.start().train(3).optimizer
    reference = weakref.ref(first)
    script.optimizer = torch.optim.Adam(script.model.parameters())
    if not keeps_first:
        del first
        gc.collect()
    assert (reference() is not None) is keeps_first
    assert script.train(20).save().record.checkpoint_step == 23


@pytest.mark.slow
def test_a_compiled_step_is_not_compiled_again_for_the_count(script):
    script.start()
    script.optimizer.step = torch.compile(script.optimizer.step, backend="eager")
    script.train(3)
    with torch.compiler.set_stance("fail_on_recompile"):
        script.train(3)
    assert script.optimizer.state[script.model.bias]["step"] == 6


def test_announcements_stay_small_in_a_long_run_on_many_nodes():
    saved = Saved(step=10**9, fingerprint=Fingerprint(weights="f" * 16, counter=10**9))
    record = ResumeRecord(initial=saved)
    for step in range(10**9, 10**9 + 100):
        record = replace(resumes.confirmed(record), unconfirmed=replace(saved, step=step))
    loss = FailedProcess(rank=1, pid=1, exit_code=1, error="e" * ERROR_MAX)
    node = Announcement(host="h" * 255, port=1, processes=8, loss=loss, record=record, running_record=record)
    assert len(str(to_json(node))) < TEXT_MAX
    old_nodes = dict.fromkeys(map(str, range(100)), node)
    nodes = dict.fromkeys(["new", *map(str, range(50, 100))], node)
    assert [name for name in nodes if carries_record(name, old_nodes, nodes)] == list(nodes)[1 : 1 + RECORD_CARRIERS]


@pytest.mark.parametrize(
    ("name", "value", "told"),
    [("RESUME_ARGS", "'open", "quotation"), ("RESUME_ARGS", "-r", "Python script"), ("RESUME_CHECK", "no", "use 0")],
)
def test_a_wrong_setting_is_refused_at_the_start(name, value, told, monkeypatch):
    monkeypatch.setenv(f"ELASWAVE_{name}", value)
    with pytest.raises(ConfigError, match=told):
        StartedScript([])


@pytest.mark.parametrize(("steps_taken", "reached"), [(3, 8), (0, 7)])
def test_a_survivor_counts_the_steps_since_the_lost_first_node_has_stored_its_record(steps_taken, reached):
    stored = resumes.stopped(ResumeRecord(verdict=Verdict.RESUMED, from_step=5), 2)
    assert resumes.with_steps_of_other_rank(stored, steps_taken).reached_step == reached
