"""What moves is measured beside what stays: by the slowest worker, and by the one that receives most."""

import pytest

from elaswave.errors import BenchError

BASELINE, BEST = "contiguous, blocking", "interleaved, non-blocking"
CONTENDERS = BASELINE, "contiguous, non-blocking", "interleaved, blocking", BEST
SMALL = "migration", "--workers", "8", "--widths", "64", "--repetitions", "1"


def move(first_s: float, late_s: float = 0.0, state: int = 1 << 20) -> dict[str, object]:
    """Of one worker: it computes after `first_s`, in healthy steps after 0.1 s."""
    return {
        "committed": [10.0, 13.0 + first_s, 15.0 + first_s],
        "resumed": 10.0 + first_s / 2,
        "first_forward": [10.0 + first_s, 13.1 + first_s],
        "waited_at_end_s": late_s,
        "state_bytes": state,
        "weight_bytes": 2 << 20,
    }


def told(*workers, **others):
    """What all workers of a job tell, and the one to whom nothing happens; `others` have done other moves."""
    ranks = [{"moves": dict.fromkeys(CONTENDERS, moves) | others, "digests": {1: "a", 2: "b"}} for moves in workers]
    return {"measure": lambda arguments, width: [*ranks, {"moves": {}, "digests": {1: "a", 2: "b", 3: "c"}}]}


def test_the_slowest_worker_is_waited_for(bench):
    result = bench(*SMALL, **told([move(0.5)], [move(0.8, 0.25, 3 << 20)]))
    assert {name: round(of["median"], 6) for name, of in result["contenders"][f"width 64: {BEST}"].items()} == {
        "stall_ms": 950.0,
        "until_computing_ms": 700.0,
        "waited_at_end_ms": 250.0,
        "resumed_ms": 400.0,
        "step_longer_ms": 1800.0,
        "healthy_step_ms": 2000.0,
        "state_received_mib": 3.0,
        "state_received_by_all_mib": 4.0,
        "weights_received_mib": 2.0,
    }


def test_steps_of_the_same_layout_are_the_measure(bench):
    there, back = move(0.5), move(0.5)
    back["first_forward"] = [10.5, 13.8]
    stall = bench(*SMALL, **told([there, back, move(0.9), back]))["contenders"][f"width 64: {BEST}"]["stall_ms"]
    assert stall == {"median": pytest.approx(300.0), "min": pytest.approx(200.0), "max": pytest.approx(800.0), "n": 4}


def test_a_worker_that_is_late_by_itself_in_a_healthy_step_is_not_part_of_a_stall(bench):
    late = move(0.5)
    late["first_forward"][1] = 13.7
    result = bench(*SMALL, **told([late], [move(0.5)]))
    assert result["contenders"][f"width 64: {BEST}"]["until_computing_ms"]["median"] == pytest.approx(300.0)


@pytest.mark.parametrize(
    ("width", "first_s", "state", "met"),
    [
        (384, 0.12, 1 << 18, True),
        (384, 0.5, 1 << 19, False),
        (256, 0.5, 1 << 18, True),
        (256, 1.0, 1 << 19, False),
        (128, 1.0, 1 << 18, True),
        (128, 1.6, 1 << 19, False),
    ],
)
def test_targets_compare_moves_of_the_same_number(bench, width, first_s, state, met):
    usual, best = [move(1.1), move(2.1)], [move(first_s, state=state), move(first_s, state=state)]
    result = bench(*SMALL, "--widths", str(width), **told(usual, **{BEST: best}))
    assert [target["met"] for target in result["targets"]] == [met, met]


def test_each_technique_is_measured_alone_only_on_request(bench):
    for options, names in (((), (BASELINE, BEST)), (("--ablations",), CONTENDERS)):
        result = bench(*SMALL, *options, **told([move(0.5)]))
        assert result["contenders"].keys() == {f"width 64: {name}" for name in names}


def test_other_bits_than_those_of_a_run_without_faults_are_an_error(bench):
    digests = {1: "a", 2: "b"}, {1: "a", 2: "c", 3: "d"}, {1: "a", 2: "b", 3: "e"}
    ranks = [{"digests": one} for one in digests]
    with pytest.raises(BenchError, match="worker 1: the state of step 2"):
        bench(*SMALL, measure=lambda arguments, width: ranks)
