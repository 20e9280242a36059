"""The search for the primary: whom to ask, when to lead, when to give up."""

from dataclasses import replace

import pytest

from elaswave.control.detector import Timeouts
from elaswave.control.node.failover import (
    GRACE_PERIODS_PER_SEED,
    SILENT_MAX,
    Dial,
    Failover,
    Promote,
    SilentPeer,
    foreign_listener_error,
)
from elaswave.control.protocol.messages import NodeEntry, Roster
from elaswave.errors import (
    AuthenticationError,
    ElasWaveError,
    Fenced,
    LaunchError,
    ProtocolError,
    RefusedError,
    TlsError,
)

TIMEOUTS = Timeouts(grace_s=1.0, suspicion_s=1.0, heartbeat_s=0.2, wait_for_workers_s=30)
A, B, C = ("h", 1), ("h", 2), ("h", 3)


def search(own_address=A, seeds=(A, B, C), seed_index=0, roster=None, node_id="a"):
    return Failover(
        now=0.0,
        node_id=node_id,
        own_address=own_address,
        seeds=seeds,
        seed_index=seed_index,
        timeouts=TIMEOUTS,
        roster=roster,
    )


def roster(*nodes, primary="a"):
    entries = tuple(
        NodeEntry(node_id=name, host_id="h", pid=1, started_ticks=1, address=address, index=i)
        for i, (name, address) in enumerate(nodes)
    )
    return Roster(lineage="l", primary=primary, nodes=entries, claims=0, vacancies=(), term=0)


ROSTER = roster(("a", A), ("b", B), ("c", C))


def lost(name, known=ROSTER, now=100.0):
    """A member of a job that has just lost its primary."""
    own_address = next(entry.address for entry in known.nodes if entry.node_id == name)
    failover = search(own_address=own_address, seed_index=None, roster=known, node_id=name)
    failover.found_primary()
    failover.lost_primary(now)
    return failover


def run(failover, now, answers):
    """Play a round: `answers` says what each address does; returns the actions."""
    done = []
    while (action := failover.tick(now)) is not None:
        done.append(action)
        if not isinstance(action, Dial):
            break
        answer = answers.get(action.address, ConnectionRefusedError("refused"))
        if answer == "alive":
            failover.redirected(None)
        elif isinstance(answer, tuple):
            failover.redirected(answer)
        else:
            verdict = failover.failed(answer)
            if verdict is not None:
                return [*done, verdict]
    return done


def test_the_first_seed_leads_after_its_grace_although_others_live():
    failover = search()
    assert run(failover, 0.0, {B: "alive", C: "alive"}) == [Dial(B), Dial(C)]
    assert run(failover, 1.0, {B: "alive", C: "alive"})[-1] == Promote()


def test_a_later_seed_leads_only_when_the_earlier_ones_are_dead():
    failover = search(own_address=B, seed_index=1)
    assert Promote() not in run(failover, 5.0, {A: "alive"})
    assert run(failover, 10.0, {})[-1] == Promote()


def test_a_node_that_is_no_seed_never_starts_a_job_and_gives_up():
    failover = search(own_address=("h", 9), seed_index=None)
    assert Promote() not in run(failover, 20.0, {})
    error = run(failover, 31.0, {})[-1]
    assert isinstance(error, LaunchError)
    assert "h:1: refused" in str(error)


def test_an_address_that_has_answered_since_is_not_named_as_a_problem():
    failover = search(own_address=("h", 9), seed_index=None)
    run(failover, 20.0, {})
    told = str(run(failover, 31.0, {A: "alive"})[-1])
    assert "h:1: refused" not in told
    assert "h:2: refused" in told


def test_a_job_of_one_node_leads_at_once():
    failover = search(own_address=("h", 77), seeds=(("h", 0),), seed_index=0)
    assert run(failover, 0.0, {})[-1] == Promote()


def test_hints_are_followed():
    failover = search(own_address=("h", 9), seed_index=None)
    assert run(failover, 0.0, {A: ("h", 5)})[:2] == [Dial(A), Dial(("h", 5))]


def test_the_next_in_the_roster_leads_when_the_primary_is_dead():
    failover = lost("b", now=5.0)
    assert run(failover, 5.0, {}) == [Dial(A), Promote()]


def test_a_dead_process_is_not_even_asked():
    failover = lost("b", now=5.0)
    failover.gone.add("a")
    assert run(failover, 5.0, {}) == [Promote()]


def test_a_later_one_in_the_roster_waits_for_the_earlier_ones():
    failover = lost("c", now=5.0)
    assert run(failover, 5.0, {B: "alive"}) == [Dial(A), Dial(B)]
    assert failover.tick(5.001) is None
    assert run(failover, 6.0, {}) == [Dial(A), Dial(B), Promote()]


def test_a_member_that_finds_nobody_is_fenced():
    failover = lost("c", now=5.0)
    assert run(failover, 60.0, {B: "alive"}) == [Dial(A), Dial(B)], "however long that took, B is asked again"
    assert isinstance(run(failover, 61.0, {B: "alive"})[-1], Fenced)


def test_a_member_that_was_stopped_has_not_searched_meanwhile():
    failover = lost("c", now=5.0)
    run(failover, 5.0, {B: "alive"})
    failover.resumed(55.0, 49.0)
    assert run(failover, 56.0, {B: "alive"}) == [Dial(A), Dial(B)]
    assert isinstance(run(failover, 60.0, {B: "alive"})[-1], Fenced)


def test_a_foreign_listener_at_a_seed_is_fatal_only_for_a_new_node():
    for error, kind in ((ProtocolError("x"), LaunchError), (AuthenticationError("x"), AuthenticationError)):
        verdict = run(search(), 0.0, {B: error})[-1]
        assert isinstance(verdict, kind)
        assert "h:2" in str(verdict)
        assert "--rdzv" in str(verdict)
    failover = search()
    failover.found_primary()
    failover.lost_primary(5.0)
    assert not any(isinstance(a, ElasWaveError) for a in run(failover, 5.0, {B: ProtocolError("x")}))


def test_a_refusal_ends_the_search_always():
    failover = search()
    failover.found_primary()
    failover.lost_primary(5.0)
    assert isinstance(run(failover, 5.0, {B: RefusedError("no")})[-1], RefusedError)


def test_a_silent_listener_is_named():
    failover = search(own_address=("h", 9), seeds=(A,), seed_index=None)
    for i in range(SILENT_MAX - 1):
        assert not any(isinstance(a, ElasWaveError) for a in run(failover, float(i), {A: SilentPeer()}))
    assert "accepts connections and does not answer" in str(run(failover, 10.0, {A: SilentPeer()})[-1])


def test_lost_packets_blame_no_program():
    failover = search(own_address=("h", 9), seeds=(A,), seed_index=None)
    for second in range(30):
        assert run(failover, float(second), {A: TimeoutError("timed out")}) == [Dial(A)]
    assert "h:1: timed out" in failover.waits_for
    assert "firewall" in str(run(failover, 30.0, {A: TimeoutError("timed out")})[-1])


def cut_off():
    """The first seed, which was in a job with a node that is no seed."""
    failover = search(seeds=(A, B))
    failover.former_peers = (A, B, C)
    return failover


def test_a_node_that_was_cut_off_founds_no_job_while_it_may_run_elsewhere():
    failover = cut_off()
    for second in range(0, int(TIMEOUTS.rejoin_timeout_s), 10):
        assert run(failover, float(second), {B: "alive", C: TimeoutError("timed out")}) == [Dial(B), Dial(C)]
    assert "still cut off" in str(run(failover, TIMEOUTS.rejoin_timeout_s, {C: TimeoutError("timed out")})[-1])


def test_a_node_that_was_cut_off_ends_when_no_host_runs_the_job():
    failover = cut_off()
    run(failover, 100.0, {C: TimeoutError("timed out")})
    assert run(failover, 101.0, {B: "alive"}) == [Dial(B), Dial(C)], "they may be choosing a primary"
    assert run(failover, 110.0, {B: C}) == [Dial(B), Dial(C)], "one knows of a primary"
    assert "the job has ended while this node was cut off" in str(run(failover, 120.0, {B: "alive"})[-1])


def test_a_claim_is_followed_at_once():
    failover = search()
    run(failover, 0.0, {})
    failover.claimed(0.001, ("h", 8))
    assert failover.tick(0.001) == Dial(("h", 8))


def test_a_claim_comes_before_all_other_candidates():
    failover = search()
    failover.claimed(0.0, ("h", 8))
    assert run(failover, 0.0, {}) == [Dial(("h", 8)), Dial(B), Dial(C)]


@pytest.mark.parametrize("index", range(3))
def test_each_seed_waits_longer_than_the_one_before_it_from_its_own_start(index):
    seeds = (A, B, C)
    timeouts = replace(TIMEOUTS, grace_s=0.5)
    failover = Failover(
        now=100.0, node_id="a", own_address=seeds[index], seeds=seeds, seed_index=index, timeouts=timeouts
    )
    due = 100.0 + 0.5 * (1 + GRACE_PERIODS_PER_SEED * index)
    assert Promote() not in run(failover, due - 0.25, {})
    assert run(failover, due, {})[-1] == Promote()


def test_a_new_node_that_hears_of_a_primary_founds_no_second_job():
    assert Promote() not in run(search(), 10.0, {B: ("h", 8), ("h", 8): TimeoutError()})


def test_a_member_takes_over_although_a_later_one_still_names_the_dead_primary():
    failover = lost("b")
    failover.claimed(100.0, C)
    assert run(failover, 100.0, {C: A}) == [Dial(C), Dial(A), Promote()]


def test_whoever_has_the_address_of_the_lost_primary_now_takes_no_precedence():
    """A pod comes back under its name, and knows of no job."""
    assert run(lost("b", roster(("a", A), ("b", B))), 100.0, {A: "alive"}) == [Dial(A), Promote()]


def test_the_lost_primary_is_asked_first_wherever_it_stands():
    assert run(lost("b", roster(("a", A), ("b", B), ("c", C), primary="c")), 100.0, {}) == [Dial(C), Dial(A), Promote()]


def test_a_node_that_the_roster_does_not_list_never_takes_over():
    failover = search(own_address=("h", 9), seed_index=None, roster=roster(("b", B), primary="b"), node_id="x")
    assert run(failover, 10.0, {}) == [Dial(A), Dial(B), Dial(C)]


def test_each_kind_of_search_gives_up_after_its_own_time():
    failover_s = 3 * TIMEOUTS.takeover_s
    member = lost("c")
    newcomer = Failover(now=100.0, node_id="x", own_address=C, seeds=(B,), seed_index=None, timeouts=TIMEOUTS)
    returning = replace(newcomer, former_peers=(B,))
    for failover, limit_s, words in (
        (member, failover_s, "no coordinator answered within 4.5 s"),
        (returning, failover_s, "the job has ended"),
        (newcomer, TIMEOUTS.wait_for_workers_s, "no coordinator answered at h:2 after 30 s"),
    ):
        assert run(failover, 100.0 + limit_s - 0.25, {B: "alive"})[-1] == Dial(B)
        assert words in str(run(failover, 100.0 + limit_s, {B: "alive"})[-1])


@pytest.mark.parametrize(
    ("kind", "unknown_holder"),
    [(AuthenticationError, "another job"), (SilentPeer, "a program"), (ProtocolError, "another program")],
)
def test_the_process_that_holds_a_seeds_port_is_named_if_it_is_known(kind, unknown_holder):
    error = kind("x")
    assert f"h:2 is in use by {unknown_holder}, which" in str(foreign_listener_error(B, error))
    error.add_note("process 7 (sshd)")
    assert "h:2 is in use by process 7 (sshd), which" in str(foreign_listener_error(B, error))


def test_trouble_with_tls_is_told_with_the_address():
    assert str(run(search(), 0.0, {B: TlsError("expired")})[-1]) == "h:2: expired"
