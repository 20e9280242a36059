"""A worker that does not fit is told what differs, in words, and what to do."""

import itertools
from collections.abc import Mapping

import pytest

from elaswave.control.primary.compatibility import CUT, DATA, DENORMALS, PARAMETERS, SCRIPT, mismatch
from elaswave.control.protocol.codec import to_json
from elaswave.control.protocol.messages import Join
from elaswave.launch.restarts.agent.rounds import Announcement


def worker(versions: Mapping[str, str], digest: str = "d") -> Join:
    return Join(config_digest=digest, versions=versions)


def told(ours: Mapping[str, str], theirs: Mapping[str, str], *, formed: bool = True) -> str:
    reason = mismatch(worker(ours, "x"), worker(theirs, "y"), "0" * 12, formed=formed)
    assert reason is not None
    return reason


def test_equal_workers_are_compatible():
    one, other = (worker({"torch": "2", "training.seed": "8"}) for _ in range(2))
    assert mismatch(one, other, "0" * 12) is None


def test_a_host_that_has_fallen_back_is_named_as_the_cause():
    node = Join(address=to_json(Announcement(host="a", port=1, processes=2)))
    assert "elastic on some hosts only" in mismatch(worker({"torch": "2"}), node, "w")


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        ({"torch": "2"}, {"torch": "3", "a.b": "1"}, "runs torch 3, the job runs torch 2; install the same torch"),
        ({"device": "cpu"}, {}, "runs device (unknown), the job runs device cpu"),
        ({}, {"device": "cpu"}, "runs device cpu, the job runs device (unknown)"),
        ({"device": "cpu", "torch": "2"}, {"device": "cpu", "torch": "3"}, "runs torch 3"),
        ({f"a.{n}": "1" for n in range(20)}, {f"a.{n}": "2" for n in range(20)}, "; 17 more differences."),
        ({}, {}, "another configuration"),
    ],
)
def test_versions_are_told_first_then_settings_and_then_the_digest(ours: dict, theirs: dict, words: str):
    assert words in told(ours, theirs)


def test_devices_of_two_kinds_are_refused():
    found = told({"torch": "2", "device": "cuda, A"}, {"torch": "2", "device": "cpu"})
    assert "computes on cpu, the job on cuda, A: their results differ in some bits" in found
    assert "can't flush denormals to zero, those in the job can" in told({}, {DENORMALS: "kept"})
    assert "can flush denormals to zero, those in the job can't" in told({DENORMALS: "kept"}, {})


@pytest.mark.parametrize(
    ("name", "ours", "theirs", "words"),
    [
        ("training.seed", "8", "9", "training.seed is 9 here, 8 in the job"),
        ("training.seed", None, "9", "training.seed is 9 here, its default in the job"),
        (
            "optimizer.groups.0.lr",
            "0.0001",
            "0.01",
            "the learning rate of parameter group 0 is 0.01 here, 0.0001 in the",
        ),
        ("optimizer.class", "A", "B", "the optimizer is B here, A in the job"),
        ("argument --noise", None, "0.1", "argument --noise is 0.1 here, not given in the job"),
        (
            "parameter 0.weight",
            "(4, 8)",
            "(4, 9)",
            "parameter 0.weight of the model has the shape (4, 9) here, has the",
        ),
        (PARAMETERS, "3 (a)", "3 (b)", "its model has other parameters"),
        (SCRIPT, "a", "b", "its script has another text"),
    ],
)
def test_what_differs_is_named_with_both_values(name: str, ours: str | None, theirs: str, words: str):
    reason = told({} if ours is None else {name: ours}, {name: theirs})
    assert words in reason
    assert "Start every worker with the same script" in reason
    assert "another port in --rdzv-endpoint" in reason


def test_causes_are_told_and_not_what_follows_from_them():
    ours = {"optimizer.lr": "1", "optimizer.groups.0.lr": "1", "optimizer.rates.1": "1", "argument --lr": "1"}
    reason = told(ours, dict.fromkeys(ours, "2"))
    assert "optimizer.lr is 2 here" in reason
    assert "argument --lr is 2 here" in reason
    assert "group" not in reason
    assert "ELASWAVE_MAY_DIFFER" in reason


def test_what_was_left_out_for_lack_of_room_is_no_difference():
    assert "a.b" not in told({"a.b": "1", DATA: "1"}, {CUT: "", DATA: "2"})


@pytest.mark.parametrize("formed", [True, False])
def test_other_data_is_called_that(formed: bool):
    reason = told({DATA: "a", "a.b": "1"}, {DATA: "b", "a.b": "1"}, formed=formed)
    assert reason.startswith("the data set has other samples on this worker than on ")
    assert "split by rank, drawn at random without a seed, or read from another file. Pass the whole" in reason


def test_before_the_job_has_formed_the_first_worker_is_the_reference():
    assert "a.b is 2 here, 1 on the first worker" in told({"a.b": "1"}, {"a.b": "2"}, formed=False)
    assert "--rdzv-endpoint" not in told({"a.b": "1"}, {"a.b": "2"}, formed=False)
    assert "than on others." in told({DATA: "1"}, {DATA: "2"}, formed=False)
    assert "than on the job's workers." in mismatch(worker({DATA: "1"}, "x"), worker({DATA: "2"}, "y"), "w")


CAUSES_FIRST = {
    "training.seed": "training.seed is 2",
    "argument --a": "argument --a is 2",
    "optimizer.class": "the optimizer is 2",
    "optimizer.groups.0.betas.1": "the betas.1 of parameter group 0 is 2",
    "parameter my layer.weight": "parameter my layer.weight of the model has the shape 2 here, is missing",
    SCRIPT: "its script has another text",
    DATA: "its data set has other samples",
}


def test_what_the_user_has_set_comes_before_what_follows_from_it():
    for names in itertools.combinations(CAUSES_FIRST, 3):
        reason = told({}, dict.fromkeys(names, "2"))
        positions = [reason.index(CAUSES_FIRST[name]) for name in names]
        assert positions == sorted(positions)
        assert "more differences" not in reason


def test_a_schedule_is_named_by_its_step_and_a_parameter_stands_for_all():
    assert "the learning rate of step 7 is 2 here" in told({}, {"optimizer.rates.7": "2"})
    assert "other parameters" not in told({}, {"parameter bias": "(2,)", PARAMETERS: "2"})


def test_a_seed_is_advised_only_if_neither_script_nor_arguments_differ():
    assert "give a seed" in told({}, {PARAMETERS: "2"})
    assert "give a seed" not in told({}, {SCRIPT: "2"})
