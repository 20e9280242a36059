"""Scenarios: who is meant, when it happens, and which are refused before anything starts."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
from support.events import NO_PIDS, Memory
from support.fault_target import fault_target
from support.set_clock import SetClock

from elaswave.config import DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME, Config, Model
from elaswave.errors import ConfigError
from elaswave.faults.coordination import FaultRequests, agree_on_victims, choose_victims, request_faults
from elaswave.faults.external_injector import ExternalInjector
from elaswave.faults.fault import KINDS, Limits
from elaswave.faults.injector import Injector
from elaswave.faults.scenario import Fault, Scenario, Victim, What, check_engine, check_limits, limits_of, load
from elaswave.reports.ranks import RankState
from elaswave.run.events import Kind, Recorder

READY = sorted((Path(__file__).parents[3] / "configs" / "faults").glob("*.toml"))
LARGE = Limits(workers=6, agents=3, hosts=3, stages=2, micro_batches=8, steps=200, copies=2, free_bytes=1 << 20)
SMALL = Limits(workers=2, agents=1, hosts=0, stages=1, micro_batches=4, steps=10, copies=1, free_bytes=1 << 40)


def test_a_bit_flip_is_refused_for_a_job_that_would_not_detect_it():
    config = Config(model=Model(name=DEEPSPEED_MODEL_NAME))
    limits = limits_of(config, Path(), workers=2, agents=1, hosts=0)
    with pytest.raises(ConfigError, match="nobody would notice"):
        check_limits("s.toml", (Fault(what=What.FLIP, ranks=(1,), phase="vote"),), limits)


def test_the_workers_of_a_script_decide_by_their_engine_whether_a_bit_may_flip():
    flips = (Fault(what=What.FLIP, ranks=(1,), phase="forward"),)
    check_engine("s.toml", flips, Config().model.name)
    with pytest.raises(ConfigError, match="only a pipeline is checked"):
        check_engine("s.toml", flips, LOOP_MODEL_NAME)


@pytest.mark.parametrize(("name", "phase"), [(DEEPSPEED_MODEL_NAME, "migrate"), (LOOP_MODEL_NAME, "vote")])
def test_a_phase_must_be_one_of_the_jobs_engine(name: str, phase: str) -> None:
    faults = (Fault(ranks=(1,), phase="backward"), Fault(ranks=(1,), phase=phase))
    check_limits("s.toml", faults, limits_of(Config(), Path(), workers=2, agents=1, hosts=0))
    limits = limits_of(Config(model=Model(name=name)), Path(), workers=2, agents=1, hosts=0)
    with pytest.raises(ConfigError, match=f"fault.1.phase = '{phase}': .* no such phase; use one of forward, backward"):
        check_limits("s.toml", faults, limits)


@pytest.mark.parametrize("path", READY, ids=lambda path: path.name)
def test_ready_scenarios_say_what_they_do_and_fit_a_job(path: Path) -> None:
    assert path.read_text().startswith(f"# {path.name} - ")
    check_limits(str(path), load(path).fault, LARGE)


@pytest.mark.parametrize(
    ("fault", "match"),
    [
        (Fault(ranks=(2,)), r"fault.0.ranks = \[2\]: the job has 2 workers, counted from 0"),
        (Fault(random=3), "the job has 2 workers"),
        (Fault(stage=1), "the job has only one of the stages"),
        (Fault(ranks=(1,), step=11), "ends with step 10"),
        (Fault(ranks=(1,), phase="forward", micro_batch=4), "4 micro-batches"),
        (Fault(what=What.CUT, sides=((0,), (1,))), "hosts"),
        (Fault(what=What.CUT, sides=((0,),)), "launch with --hosts"),
        (Fault(what=What.TERM, ranks=(1,)), "would end the job with its only agent: launch with --agents 2"),
        (Fault(victim=Victim.COORDINATOR), "its only agent"),
        (Fault(what=What.FILL), "mount -t tmpfs"),
    ],
)
def test_faults_beyond_the_jobs_limits_are_refused(fault: Fault, match: str) -> None:
    with pytest.raises(ConfigError, match=match):
        check_limits("s.toml", (fault,), SMALL)


def test_faults_in_snapshots_need_a_job_with_snapshots() -> None:
    with pytest.raises(ConfigError, match="nobody holds snapshots"):
        check_limits("s.toml", (Fault(holder=0),), replace(SMALL, copies=0))


# -- who ----------------------------------------------------------------------------------------------------------

ROLES = [
    RankState(
        rank=rank, node_id="ab"[rank // 2], stage=rank % 2, copied_ranks=frozenset({(rank + 1) % 4, (rank + 2) % 4})
    )
    for rank in range(4)
]


@pytest.mark.parametrize(
    ("fault", "ranks"),
    [
        (Fault(ranks=(1, 3)), (1, 3)),
        (Fault(stage=1), (1, 3)),
        (Fault(node=1), (2, 3)),
        (Fault(holder=0), (2, 3)),
        (Fault(random=4), (0, 1, 2, 3)),
        (Fault(random=5), ()),
    ],
)
def test_victims_are_chosen_by_what_they_do(fault: Fault, ranks: tuple[int, ...]) -> None:
    assert choose_victims(fault, ROLES, "0") == ranks


def test_random_victims_are_a_function_of_the_seed() -> None:
    drawn = [choose_victims(Fault(random=1, seed=seed), ROLES, "0") for seed in range(40)]
    assert drawn == [choose_victims(Fault(random=1, seed=seed), ROLES, "0") for seed in range(40)]
    assert set(drawn) == {(0,), (1,), (2,), (3,)}
    assert {choose_victims(Fault(random=1, stage=1, seed=seed), ROLES, "0") for seed in range(40)} == {(1,), (3,)}


def test_the_first_caller_chooses_the_victims(tmp_path: Path) -> None:
    assert agree_on_victims(tmp_path, "0", [2]) == (2,)
    assert agree_on_victims(tmp_path, "0", [3]) == (2,)
    assert agree_on_victims(tmp_path, "1", [3]) == (3,)


# -- from outside -------------------------------------------------------------------------------------------------


class Timeline(Memory, SetClock):
    """Keeps events, and a clock that stands still."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 100.0


@pytest.fixture
def sleeper() -> Iterator[int]:
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    yield process.pid
    process.kill()
    process.wait()


def committed(step: int) -> dict[str, Any]:
    return {"t": 1.0, "kind": Kind.STEP_COMMITTED, "step": step}


def joined(rank: int, pid: int, node_id: str = "a") -> dict[str, Any]:
    return {"t": 1.0, "kind": Kind.JOINED, "rank": rank, "worker_id": f"w{rank}", "pid": pid, "node_id": node_id}


def external_injector(tmp_path: Path, *faults: Fault) -> tuple[ExternalInjector, Timeline]:
    memory = Timeline()
    return ExternalInjector(Scenario(fault=faults), tmp_path, Recorder((memory,)), clock=memory), memory


def state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_a_worker_that_is_stopped_for_a_while_continues(tmp_path: Path, sleeper: int) -> None:
    one, memory = external_injector(tmp_path, Fault(what=What.STOP, ranks=(0,), step=2, for_s=5.0))
    one.observe([joined(0, sleeper), committed(1)])
    os.waitid(os.P_PID, sleeper, os.WSTOPPED)
    one.observe([])
    assert state_of(sleeper) == "T"
    memory.now += 5.0
    one.observe([])
    os.waitid(os.P_PID, sleeper, os.WCONTINUED)
    assert one.done
    assert [(event["what"], event["target_pid"]) for event in memory.events] == [("stop", sleeper), ("heal", sleeper)]


def test_a_worker_that_stops_itself_for_a_while_gets_sigcont(tmp_path: Path, sleeper: int) -> None:
    one, memory = external_injector(tmp_path)
    os.kill(sleeper, signal.SIGSTOP)
    os.waitid(os.P_PID, sleeper, os.WSTOPPED)
    told = {"kind": Kind.FAULT, "what": "stop", "target_pid": sleeper, "phase": "vote", "more": {"for_s": 2, "nth": 3}}
    one.observe([told, {"kind": Kind.FAULT, "what": "heal", "more": {"what": "stop"}}])
    assert not one.done
    memory.now += 2.0
    one.observe([])
    os.waitid(os.P_PID, sleeper, os.WCONTINUED)
    assert [(event["what"], event["more"]) for event in memory.events] == [("heal", {"what": "stop", "for_s": 2.0})]


def test_the_agent_that_leads_is_hit(tmp_path: Path, sleeper: int) -> None:
    one, memory = external_injector(tmp_path, Fault(victim=Victim.COORDINATOR, step=2))
    one.observe([joined(0, 1, "a"), joined(1, 2, "b"), joined(2, 3, "b"), committed(1)])
    assert not memory.events, "nobody is known to lead"
    node = {"t": 1.0, "kind": Kind.NODE, "node_id": "b", "pid": sleeper, "started_ticks": 0}
    view = {"t": 1.0, "kind": Kind.VIEW, "epoch": 1, "node_id": "b"}
    view["members"] = [[rank, f"w{rank}", rank + 1] for rank in range(3)]
    one.observe([node, view])
    assert os.WTERMSIG(os.waitpid(sleeper, 0)[1]) == signal.SIGKILL
    assert [(event["target_rank"], event["more"]) for event in memory.events] == [
        (1, {"victim": "coordinator"}),
        (2, {"victim": "coordinator"}),
    ]


def test_an_agent_that_outstays_its_notice_is_killed(tmp_path: Path, sleeper: int) -> None:
    one, memory = external_injector(tmp_path, Fault(what="term", ranks=(0,), step=2, notice_s=5.0))
    os.kill(sleeper, signal.SIGSTOP)
    os.waitid(os.P_PID, sleeper, os.WSTOPPED)
    node = {"t": 1.0, "kind": Kind.NODE, "node_id": "a", "pid": sleeper, "started_ticks": 0}
    one.observe([node, joined(0, NO_PIDS), committed(1)])
    memory.now += 4.0
    one.observe([])
    assert f"ShdPnd:\t{1 << signal.SIGTERM - 1:016x}" in Path(f"/proc/{sleeper}/status").read_text()
    memory.now += 1.0
    one.observe([])
    assert one.done
    assert os.WTERMSIG(os.waitpid(sleeper, 0)[1]) == signal.SIGKILL


def test_after_an_event(tmp_path: Path) -> None:
    one, memory = external_injector(tmp_path, Fault(ranks=(0,), step=3, after=Kind.DEATH, nth=2, delay_s=1.0))
    death = {"t": 1.0, "kind": Kind.DEATH}
    one.observe([joined(0, 2**30), death, death, committed(2)])
    assert not memory.events, "only what happens from that step on counts"
    one.observe([death])
    one.observe([death])
    assert not memory.events
    memory.now += 1.0
    one.observe([])
    assert [event["kind"] for event in memory.events] == [Kind.FAULT]


def test_in_the_midst_of_a_step(tmp_path: Path, sleeper: int) -> None:
    one, memory = external_injector(tmp_path, Fault(ranks=(0,), step=3, delay_s=0.5))
    one.observe([joined(0, sleeper), committed(2)])
    memory.now += 0.4
    one.observe([])
    assert not memory.events
    memory.now += 0.2
    one.observe([])
    assert os.WTERMSIG(os.waitpid(sleeper, 0)[1]) == signal.SIGKILL


@pytest.mark.parametrize("rate", ["every_steps", "every_s"])
def test_a_rate_is_kept_on_average_and_reproduced(tmp_path: Path, rate: str) -> None:
    def injected_steps(seed: int, name: str) -> list[int]:
        fault = Fault(random=1, seed=seed, until=4000, **cast(Any, {rate: 20}))
        one, memory = external_injector(tmp_path / name, fault)
        one.observe([joined(rank, 2**30 + rank) for rank in range(3)])
        for step in range(4000):
            memory.now += 1.0
            one.observe([committed(step)])
        return [event["step"] for event in memory.events]

    steps = injected_steps(3, "a")
    assert 150 < len(steps) < 250
    assert steps == injected_steps(3, "b")
    assert steps != injected_steps(4, "c")


# -- orders -------------------------------------------------------------------------------------------------------


def test_workers_of_a_live_job_pick_up_requested_faults(tmp_path: Path) -> None:
    clock = SetClock(100.0)
    requests = FaultRequests(tmp_path, clock)
    assert requests.poll() == []
    request_faults(tmp_path, "late", Scenario(fault=(Fault(what="error", ranks=(1,), phase="vote"), Fault(ranks=(2,)))))
    assert requests.poll() == [], "looks only now and then"
    clock.now += 1.0
    assert [(name, fault.ranks) for name, fault in requests.poll()] == [("late.0", (1,)), ("late.1", (2,))]
    clock.now += 1.0
    assert requests.poll() == []


def test_a_self_injected_fault_with_an_external_trigger_is_requested_from_its_victim(tmp_path: Path) -> None:
    one, _ = external_injector(tmp_path, Fault(what=What.ERROR, stage=None, random=1, phase="vote", after=Kind.SPARE))
    one.observe([joined(0, 1), committed(7)])
    one.observe([{"t": 1.0, "kind": Kind.SPARE}])
    assert one.done
    [(_, order)] = FaultRequests(tmp_path).poll()
    assert (order.ranks, order.random, order.after, order.step) == ((0,), None, None, 8)


def test_one_operation_is_meant(tmp_path: Path) -> None:
    def job_at(micro_batch: int) -> Any:
        fields = {"micro_batch": micro_batch}
        return fault_target(step=2, part_fields=fields)

    fault = Fault(what=What.ERROR, ranks=(1,), step=3, phase="backward", micro_batch=5)
    probe = Injector(Scenario(fault=(fault,)), tmp_path, lambda: 1, Recorder())
    for micro_batch in (0, 4):
        probe(3, "backward", job_at(micro_batch))
    with pytest.raises(RuntimeError, match="injected"):
        probe(3, "backward", job_at(5))


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_a_kind_is_complete(kind: type[Fault]) -> None:
    """It has a name, a sentence on itself, and one way to happen at least; a scenario finds it by its name."""
    assert kind.__doc__
    assert any(
        getattr(kind, name) != getattr(Fault, name) for name in ("in_worker", "from_outside")
    ) or "in_steps" in vars(kind)
    assert type(Fault(what=kind.model_fields["what"].default)) is kind
