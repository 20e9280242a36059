"""Scenarios are checked when read, and every fault is injected once."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.events import Memory
from support.fault_target import fault_target

from elaswave.base.clock import Deadline
from elaswave.core.engine import Engine
from elaswave.errors import ConfigError
from elaswave.faults import injector as injecting
from elaswave.faults.coordination import claim, release
from elaswave.faults.external_injector import ExternalInjector
from elaswave.faults.injector import Injector
from elaswave.faults.run_record import validation_problem
from elaswave.faults.scenario import Fault, Scenario, What, load
from elaswave.reports.ranks import RankState
from elaswave.run.events import Kind, Recorder


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("", "fault"),
        ("[[fault]]\nranks=[]\nstep=1", "ranks"),
        ("[[fault]]\nranks=[1]\nstep=1\nphase='lunch'", "use one of"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhen=3", "when"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhat='kil'", "use one of kill"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhat='hang'", "did you mean stop"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhat='error'", "name a phase"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhat='flip'", "name a phase"),
        ("[[fault]]\nranks=[1]\nstep=1\nnth=2", "name a phase"),
        ("[[fault]]\nranks=[1]\nstep=1\ntarget='copy'", "goes with what"),
        ("[[fault]]\nranks=[1]\nstep=1\nphase='vote'\nwhat='flip'\nshard=1", "goes with target"),
        ("[[fault]]\nranks=[1]\nstep=1\nphase='vote'\nwhat='flip'\ntarget='disk'", "shard"),
        ("[[fault]]\nranks=[1]\nstep=5\nspare_by=4", "not before"),
        ("[[fault]]\nranks=[1]\nstep=1\nspare_by=4\nphase='vote'", "no phase"),
        ("[[fault]]\nranks=[1]\nstep=1\nwhat='hold'", "name a phase"),
        ("[[fault]]\nranks=[1]\nstep=5\nuntil=4\nphase='vote'", "not before"),
        ("[[fault]]\nranks=[1]\nstep=5\nuntil=6", "a phase"),
        ("[[fault]]\nranks=[1]\nstep=5\nphase='vote'\nnewcomer=true", "recovery"),
        ("[[fault]]\nranks=[1]\nstep=5\nwhat='slow'\nphase='vote'", "leave it out"),
        ("[[fault]]\nranks=[1]\nstep=5\nwhat='slow'\nfactor=1.0", "greater than 1"),
        ("[[fault]]\nranks=[1]\nstep=5\nwhat='slow'\nuntil=4", "not before"),
        ("[[fault]]\nranks=[1]\nstep=5\nfactor=2.0", "goes with what"),
        ("[[fault]]\nwhat='kill'", "name the victims, or choose them"),
        ("[[fault]]\nranks=[1]\nstage=0", "chosen by ranks already"),
        ("[[fault]]\nranks=[1]\nvictim='coordinator'", "there is one coordinator: leave it out"),
        ("[[fault]]\nranks=[1]\nvictim='agent'\nwhat='slow'", "agents can be killed"),
        ("[[fault]]\nranks=[1]\nvictim='agent'\nphase='vote'", "hold one there"),
        ("[[fault]]\nwhat='cut'\nsides=[[0], [0, 1]]", "at least two sides with different hosts"),
        ("[[fault]]\nwhat='cut'\nranks=[1]\nsides=[[0], [1]]", "not done to workers"),
        ("[[fault]]\nwhat='fill'\nphase='vote'", "done from outside"),
        ("[[fault]]\nranks=[1]\nsides=[[0], [1]]", "goes with what = 'cut'"),
        ("[[fault]]\nranks=[1]\nfor_s=3", "goes with what = 'stop' or"),
        ("[[fault]]\nranks=[1]\nmicro_batch=3\nphase='vote'", "'forward' and 'backward'"),
        ("[[fault]]\nranks=[1]\nafter='lunch'", "after"),
        ("[[fault]]\nranks=[1]\nphase='vote'\ndelay_s=3", "name its kind in `after`"),
        ("[[fault]]\nranks=[1]\nafter='death'\nevery_s=3", "without every_steps"),
        ("[[fault]]\nranks=[1]\nevery_s=3\nevery_steps=3", "give it or every_steps"),
        ("[[fault]]\nranks=[1]\ntimes=3", "goes with every_steps"),
        ("[[fault", "TOML"),
    ],
)
def test_bad_scenarios(tmp_path: Path, text: str, match: str) -> None:
    path = tmp_path / "s.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=match):
        load(path)


JOB = fault_target(step=0, engine=Engine())
"""Only some faults look at more of it."""


def test_a_claim_is_granted_once(tmp_path: Path) -> None:
    assert claim(tmp_path, 0, 1)
    assert not claim(tmp_path, 0, 1)
    assert claim(tmp_path, 0, 2)


def test_a_fault_is_injected_at_its_point_only_once(tmp_path: Path) -> None:
    memory = Memory()
    fault = Fault(what=What.ERROR, ranks=(1,), step=3, phase="backward")
    probe = Injector(Scenario(fault=(fault,)), tmp_path, lambda: 1, Recorder((memory,)))
    probe(2, "backward", JOB)
    probe(3, "forward", JOB)
    with pytest.raises(RuntimeError, match="injected"):
        probe(3, "backward", JOB)
    probe(3, "backward", JOB)
    assert [event["kind"] for event in memory.events] == [Kind.FAULT]


def test_a_scripts_backward_pass_is_watched_once_a_batch_and_only_for_a_fault_to_come(tmp_path: Path) -> None:
    layer = torch.nn.Linear(2, 1)
    engine = SimpleNamespace(parameters_of_backward=layer.parameters)
    job = fault_target(step=2, engine=engine)
    scenario = Scenario(fault=(Fault(what=What.ERROR, ranks=(1,), step=3, phase="backward", nth=2),))

    def is_watched(probe: Injector, step: int) -> bool:
        probe(step, "forward", job)
        has_hooks = bool(layer.weight._backward_hooks)
        layer(torch.ones(2)).backward()
        return has_hooks

    victim, other = (Injector(scenario, tmp_path, lambda rank=rank: rank, Recorder()) for rank in (1, 0))
    assert [is_watched(other, 3), is_watched(victim, 2), is_watched(victim, 3)] == [False, False, True]
    with pytest.raises(RuntimeError, match="injected"):
        is_watched(victim, 3)
    assert not is_watched(victim, 3)


def test_a_slow_worker_is_slow_from_step_to_step_and_only_once(tmp_path: Path) -> None:
    memory, job = Memory(), fault_target()
    scenario = Scenario(fault=(Fault(what=What.SLOW, ranks=(1,), step=3, until=4, factor=2.5),))
    probe = Injector(scenario, tmp_path, lambda: 1, Recorder((memory,)))
    dragged = []
    for step in (2, 3, 4, 5):
        probe(step, "forward", job)
        probe(step, "backward", job)
        dragged.append(job.slow_down is not None)
    assert dragged == [False, True, True, False]
    assert [(event["what"], event["more"]) for event in memory.events] == [("slow", {"factor": 2.5, "until": 4})]
    Injector(scenario, tmp_path, lambda: 1, Recorder())(3, "forward", job)
    assert job.slow_down is None, "whoever takes its place is spared"


def test_a_fault_has_a_last_step(tmp_path: Path) -> None:
    fault = Fault(what=What.ERROR, ranks=(1,), step=3, until=4, phase="backward")
    late = Injector(Scenario(fault=(fault,)), tmp_path, lambda: 1, Recorder())
    late(5, "backward", JOB)
    with pytest.raises(RuntimeError, match="injected"):
        late(4, "backward", JOB)


def test_a_new_worker_gets_its_fault_before_its_first_step(tmp_path: Path) -> None:
    fault = Fault(what=What.ERROR, ranks=(1,), step=7, phase="restore", newcomer=True)
    scenario = Scenario(fault=(fault,))
    injector = Injector(scenario, tmp_path, lambda: 1, Recorder())
    for step in (1, 7, 8):
        injector(step, "restore", JOB)
    job = fault_target(has_committed_step=True, step=0)
    injector(8, "restore", job)
    with pytest.raises(RuntimeError, match="injected"):
        injector(1, "restore", job)


def test_a_held_worker_continues_when_it_is_released(tmp_path: Path) -> None:
    memory = Memory()
    fault = Fault(what=What.HOLD, ranks=(1,), step=3, phase="backward")
    probe = Injector(Scenario(fault=(fault,)), tmp_path, lambda: 1, Recorder((memory,)))
    held = threading.Thread(target=probe, args=(3, "backward", JOB))
    held.start()
    deadline = Deadline(20.0)
    while not memory.events:
        assert not deadline.passed()
    assert held.is_alive()
    release(tmp_path, 0)
    held.join(20.0)
    assert not held.is_alive()


@pytest.fixture
def victim() -> Iterator[int]:
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    yield child
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def committed(step: int) -> dict[str, object]:
    return {"t": 1.0, "kind": Kind.STEP_COMMITTED, "step": step}


def test_the_external_injector_signals_the_process_that_holds_the_rank(tmp_path: Path, victim: int) -> None:
    memory = Memory()
    external_injector = ExternalInjector(Scenario(fault=(Fault(ranks=(1,), step=3),)), tmp_path, Recorder((memory,)))
    external_injector.observe([{"t": 1.0, "kind": Kind.JOINED, "rank": 1, "pid": victim}, committed(1)])
    assert memory.events == []
    external_injector.observe([committed(2)])
    assert os.WTERMSIG(os.waitpid(victim, 0)[1]) == signal.SIGKILL
    assert memory.events[0]["target_pid"] == victim


@pytest.mark.parametrize(
    ("events", "strikes"), [([], 8), ([{"t": 1.0, "kind": Kind.SPARE, "what": "ready", "pid": 9}], 3)]
)
def test_the_external_injector_waits_for_a_spare_but_not_forever(
    tmp_path: Path, victim: int, events: list[dict[str, object]], strikes: int
) -> None:
    memory = Memory()
    injector = ExternalInjector(Scenario(fault=(Fault(ranks=(1,), step=3, spare_by=8),)), tmp_path, Recorder((memory,)))
    injector.observe([{"t": 1.0, "kind": Kind.JOINED, "rank": 1, "pid": victim}, committed(2)])
    assert memory.events == []
    injector.observe(events)
    for step in range(3, 10):
        injector.observe([committed(step)])
    assert [event["step"] for event in memory.events] == [strikes]


def run_steps(tmp_path: Path, rank: int, fault: Fault, monkeypatch, sleep) -> Iterator[int]:
    """Yields each step that a worker has computed; they take no time, and whenever it waits it calls `sleep`."""
    monkeypatch.setattr(injecting, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(injecting, "member_roles", lambda _: [RankState(rank=0), RankState(rank=1, stage=1)])
    probe = Injector(Scenario(fault=(fault,)), tmp_path, lambda: rank, Recorder())
    for step in range(1, 10):
        for point in ("forward", "backward", "reduce", "commit"):
            probe(step, point, JOB)
        yield step


@pytest.mark.parametrize(
    ("fault", "step"),
    [
        *((Fault(ranks=(1,), step=step), step) for step in (1, 3, 9)),
        (Fault(what=What.STOP, ranks=(1,), step=4), 4),
        (Fault(ranks=(1,), random=1, step=5), 5),
        (Fault(ranks=(1,), step=3, spare_by=8), 8),
    ],
)
def test_no_job_outruns_a_fault_from_outside(tmp_path: Path, victim: int, fault: Fault, step: int, monkeypatch) -> None:
    memory = Memory()
    external_injector = ExternalInjector(Scenario(fault=(fault,)), tmp_path, Recorder((memory,)))
    external_injector.run.observe({"t": 1.0, "kind": Kind.JOINED, "rank": 1, "pid": victim})
    for done in run_steps(tmp_path, 1, fault, monkeypatch, sleep=lambda _: external_injector.observe([])):
        external_injector.run.observe(committed(done))
    assert [event["step"] for event in memory.events] == [step]


@pytest.mark.parametrize(
    ("rank", "fault"),
    [
        (0, Fault(ranks=(1,), step=3)),
        (0, Fault(stage=1, step=3)),
        (1, Fault(ranks=(1,), step=3, delay_s=5)),
        (1, Fault(ranks=(1,), step=3, every_steps=2)),
        (1, Fault(ranks=(1,), step=3, after=Kind.CHECKPOINT)),
    ],
)
def test_only_victims_wait_and_only_at_a_fixed_step(tmp_path: Path, rank: int, fault: Fault, monkeypatch) -> None:
    waits = []
    list(run_steps(tmp_path, rank, fault, monkeypatch, sleep=waits.append))
    assert not waits


def test_a_victim_goes_on_if_no_launcher_watches(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(injecting, "AWAIT_S", 0.01)
    assert max(run_steps(tmp_path, 1, Fault(ranks=(1,), step=3), monkeypatch, sleep=lambda _: None)) == 9


def test_a_step_without_loss_or_digest_is_told():
    """Of a loop that logs no loss and sums fast."""
    told = {"kind": "step_committed", "t": 1.0, "pid": 1, "worker_id": "a", "epoch": 1, "step": 1, "voted": 1}
    assert validation_problem(told | {"loss": None, "digest": None}) is None
    assert validation_problem(told | {"loss": "low", "digest": None}) is not None
