"""Whose end counts when a script loses a process, and whether and where all begin again."""

from dataclasses import replace

import pytest

from elaswave.launch.launcher import rounds
from elaswave.launch.launcher.rounds import Announcement, Loss, Phase
from elaswave.launch.restarts import Action, History, decide


def loss(exit_code: int, error: str = "", rank: int = 0, failed_at: float | None = None) -> Loss:
    return Loss(rank=rank, pid=1, exit_code=exit_code, error=error, failed_at=failed_at)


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
    history = History()
    verdicts = []
    for ended in losses:
        death = rounds.death_of(ended, lived_s=1.0 if has_progressed else 60.0, has_progressed=has_progressed)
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
    assert not rounds.is_over(running["a"], nodes(a={}, b={"phase": Phase.DONE}))
    assert rounds.is_over(running["a"], nodes(a={}, b={"round": 1}))
    assert rounds.is_over(running["a"], nodes(a={}, b={"phase": Phase.LEAVING}))

    grown = {**running, "c": nodes(a={}, b={}, c={})["c"]}
    assert rounds.is_over(running["a"], grown)
    assert not rounds.all_ready(grown["c"], grown), "it would enter the process group of the round that runs"

    stopping = nodes(a={"round": 1, "phase": Phase.STOPPING}, b={"round": 1}, c={})
    stopping["c"] = rounds.aligned(stopping["c"], stopping)
    assert not rounds.all_ready(stopping["c"], stopping)
    assert rounds.all_ready(stopping["c"], stopping | {"a": replace(stopping["a"], phase=Phase.READY)})


def test_ranks_count_through_nodes_of_any_size():
    variables = rounds.variables_of(nodes(a={"processes": 3}, b={}), "b", 1)
    names = ("RANK", "WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
    assert [variables[name] for name in names] == ["4", "5", "1", "a"]
