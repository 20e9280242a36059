"""Whose end counts when a script loses a process, and whether and where all begin again."""

from dataclasses import replace

import pytest

from elaswave.launch.restarts.agent import rounds
from elaswave.launch.restarts.agent.rounds import Announcement, FailedProcess, RoundPhase, carries_record
from elaswave.launch.restarts.policy import JOINED_S, Action, RestartHistory, decide


def loss(exit_code: int, error: str = "", rank: int = 0, failed_at: float | None = None) -> FailedProcess:
    return FailedProcess(rank=rank, pid=1, exit_code=exit_code, error=error, failed_at=failed_at)


def nodes(**states: dict) -> dict[str, Announcement]:
    """Nodes with two processes each that have seen each other."""
    seen = rounds.digest_of(states)
    return {
        name: Announcement(**{"host": name, "port": 1, "processes": 2, "nodes_seen": seen, **state})
        for name, state in states.items()
    }


KILLED, WRONG = loss(-9), loss(1, "KeyError: 'nothing'")


@pytest.mark.parametrize(
    ("losses", "has_progressed", "limit", "why"),
    [
        ([KILLED] * 50, False, 100, ""),
        ([KILLED] * 3, False, 2, "--max-restarts=2"),
        ([WRONG] * 3, False, 100, "3 times in a row"),
        ([WRONG] * 50, True, 100, ""),
        ([WRONG] * 6, True, 5, "--max-restarts=5"),
        ([WRONG, WRONG, KILLED, WRONG], False, 100, ""),
        ([loss(1, f"OSError: block {n}") for n in range(3)], False, 100, "3 times in a row"),
        ([loss(-11)] * 3, False, 100, "3 times in a row"),
        ([loss(2)], False, 100, "wrong use"),
    ],
)
def test_all_begin_again_unless_the_script_itself_is_wrong(losses, has_progressed, limit, why):
    history = RestartHistory()
    verdicts = []
    for ended in losses:
        death = rounds.worker_end_of(ended, lived_s=1.0 if has_progressed else 60.0, has_progressed=has_progressed)
        verdicts.append(decide(death, history, limit))
        history = verdicts[-1].history
    assert {verdict.action for verdict in verdicts[:-1]} <= {Action.RESTART}
    assert verdicts[-1].action is (Action.GIVE_UP if why else Action.RESTART)
    assert why in verdicts[-1].why


def test_a_lost_node_a_killed_process_or_the_oldest_error_is_the_cause():
    early, late = loss(1, "OSError", rank=3, failed_at=5.0), loss(1, "Connection closed by peer", failed_at=6.0)
    before = nodes(a={}, b={}, c={})
    assert rounds.cause_of(before, nodes(a={"loss": late}, b={"loss": early}, c={"loss": loss(3)})) == early
    assert rounds.cause_of(before, nodes(a={"loss": late}, b={"loss": early}, c={"loss": KILLED})) == KILLED
    assert rounds.cause_of(before, nodes(a={"loss": late}, b={})) is None
    assert rounds.cause_of(before, nodes(a={"loss": late}, b={}, c={}, d={})) is None, "another has stopped for d"


def test_a_round_begins_when_all_have_stopped_and_seen_the_same_nodes():
    running = nodes(a={}, b={})
    assert not rounds.is_ended_elsewhere(running["a"], nodes(a={}, b={"phase": RoundPhase.DONE}))
    assert rounds.is_ended_elsewhere(running["a"], nodes(a={}, b={"round": 1}))
    assert rounds.is_ended_elsewhere(running["a"], nodes(a={}, b={"phase": RoundPhase.LEAVING}))

    grown = {**running, "c": nodes(a={}, b={}, c={})["c"]}
    assert rounds.is_ended_elsewhere(running["a"], grown)
    assert not rounds.all_ready(grown["c"], grown), "it would enter the process group of the round that runs"

    stopping = nodes(a={"round": 1, "phase": RoundPhase.STOPPING}, b={"round": 1}, c={})
    stopping["c"] = rounds.caught_up(stopping["c"], stopping)
    assert not rounds.all_ready(stopping["c"], stopping)
    assert rounds.all_ready(stopping["c"], stopping | {"a": replace(stopping["a"], phase=RoundPhase.READY)})


def test_ranks_count_through_nodes_of_any_size():
    variables = rounds.variables_of(nodes(a={"processes": 3}, b={}), "b", 1)
    names = ("RANK", "WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
    assert [variables[name] for name in names] == ["4", "5", "1", "a"]


def test_a_node_that_has_missed_a_round_forgets_what_it_knew_of_an_earlier_one():
    waiting = nodes(a={"round": 1, "loss": KILLED, "has_progressed": True})["a"]
    same, later = (nodes(a={"round": 1}, b={"round": number}) for number in (1, 2))
    assert rounds.caught_up(waiting, same) == replace(waiting, nodes_seen=rounds.digest_of(same))
    assert rounds.caught_up(waiting, later) == nodes(a={"round": 2}, b={})["a"]
    assert rounds.caught_up(replace(waiting, round=0), {}).round == 0
    assert not rounds.all_ready(waiting, {})


def test_the_job_is_done_when_all_nodes_are():
    assert rounds.all_done(nodes(a={"phase": RoundPhase.DONE}, b={"phase": RoundPhase.DONE}))
    assert not rounds.all_done(nodes(a={"phase": RoundPhase.DONE}, b={}))


def test_a_round_without_a_loss_is_explained_by_the_nodes_that_came_and_went():
    before = nodes(a={}, b={})
    assert rounds.cause_of(before, before) is None
    assert rounds.describe_change(before, nodes(a={}, c={})) == "the node on b is gone, a node on c has joined"
    assert rounds.describe_change(before, before) == "another node has stopped its processes"


def test_the_first_node_has_the_master_of_all():
    variables = rounds.variables_of(nodes(a={"port": 7}, b={"port": 8}), "b", 0)
    assert (variables["MASTER_PORT"], variables["GROUP_WORLD_SIZE"]) == ("7", "2")


@pytest.mark.parametrize(
    ("lived_s", "has_progressed", "has_joined"),
    [(JOINED_S - 1, False, False), (JOINED_S, False, True), (0, True, True)],
)
def test_a_process_has_taken_part_if_it_got_further_or_lived_long(lived_s, has_progressed, has_joined):
    assert rounds.worker_end_of(KILLED, lived_s=lived_s, has_progressed=has_progressed).has_joined is has_joined


def test_the_first_eight_survivors_carry_the_record_or_else_the_first_new_nodes():
    old = dict.fromkeys("abcdefghijk")
    new = dict.fromkeys("zkjihgfedcb")
    assert {name for name in new if carries_record(name, old, new)} == {*"bcdefghi"}
    assert {name for name in new if carries_record(name, {"a": None}, new)} == {*"zkjihgfe"}
