"""Failure detection: when a worker or a node counts as dead."""

import pytest

from elaswave.config import Elasticity
from elaswave.control.detector import Evidence, NodeLiveness, Timeouts, detect_worker_failure, node_liveness
from elaswave.errors import ConfigError

TIMEOUTS = Timeouts(heartbeat_s=0.2, suspicion_s=2.0, start_timeout_s=60)


@pytest.mark.parametrize(
    ("signs", "evidence"),
    [
        ({}, None),
        ({"stopped": True}, None),
        ({"stopped": True, "silence_s": 0.9}, None),
        ({"stopped": True, "silence_s": 1.0}, Evidence.STOPPED),
        ({"stopped": True, "silence_s": 0.4, "suspected": True}, Evidence.STOPPED),
        ({"silence_s": 3.9}, None),
        ({"silence_s": 3.9, "suspected": True}, None),
        ({"silence_s": 4.0}, Evidence.LEASE),
        ({"silence_s": 50, "joined": False}, None),
        ({"silence_s": 50, "age_s": 60, "joined": False}, Evidence.NEVER_JOINED),
        ({"silence_s": 50, "stopped": True, "joined": False}, Evidence.STOPPED),
    ],
)
def test_failure_detection_for_workers(signs, evidence):
    assert detect_worker_failure(TIMEOUTS, **signs) is evidence


@pytest.mark.parametrize(
    ("signs", "liveness"),
    [
        ({}, NodeLiveness.LIVE),
        ({"silence_s": 1.9}, NodeLiveness.LIVE),
        ({"silence_s": 2.0}, NodeLiveness.UNKNOWN),
        ({"disconnected_s": 0.4, "reconnect_timeout_s": 0.5}, NodeLiveness.PENDING),
        ({"disconnected_s": 0.5, "reconnect_timeout_s": 0.5}, NodeLiveness.UNKNOWN),
        ({"disconnected_s": 9, "gone": True}, NodeLiveness.GONE),
    ],
)
def test_failure_detection_for_nodes(signs, liveness):
    assert node_liveness(TIMEOUTS, **signs) is liveness


def test_two_heartbeats_a_lease_are_enough_and_fewer_are_not():
    assert Timeouts(heartbeat_s=0.5, suspicion_s=1.0)
    with pytest.raises(ConfigError, match=r"at most half of elasticity\.suspicion_s"):
        Timeouts(heartbeat_s=0.6, suspicion_s=1.0)
    with pytest.raises(ConfigError, match=r"elasticity\.heartbeat_s = 0\.0"):
        Timeouts(heartbeat_s=0.0)


def test_a_stopped_worker_misses_two_heartbeats_however_short_the_lease():
    short = Timeouts(heartbeat_s=0.5, suspicion_s=1.0)
    assert detect_worker_failure(short, stopped=True, silence_s=0.9) is None
    assert detect_worker_failure(short, stopped=True, silence_s=1.0) is Evidence.STOPPED


def test_a_sign_that_is_not_given_says_nothing():
    hasty = Timeouts(heartbeat_s=0.1, suspicion_s=0.2, start_timeout_s=0.2)
    hanging = {"awaited": True, "no_progress_s": 5.0, "hang_timeout_s": 0.5}
    assert detect_worker_failure(hasty, **hanging) is Evidence.HUNG
    for missing in hanging:
        assert detect_worker_failure(hasty, **{name: hanging[name] for name in hanging.keys() - {missing}}) is None
    assert detect_worker_failure(hasty, joined=False) is None
    assert node_liveness(hasty) is NodeLiveness.LIVE
    assert node_liveness(hasty, disconnected_s=0.0) is NodeLiveness.UNKNOWN


def test_the_timeouts_are_those_of_the_settings():
    timeouts = Timeouts.from_settings(Elasticity(heartbeat_s=0.5, suspicion_s=7.0))
    assert (timeouts.heartbeat_s, timeouts.suspicion_s) == (0.5, 7.0)


@pytest.mark.parametrize(("receivers", "suspicion_s", "interval_s"), [(3, 2.0, 0.2), (500, 2.0, 0.4), (500, 1.0, 0.2)])
def test_many_nodes_get_fewer_heartbeats_only_if_their_lease_has_room(receivers, suspicion_s, interval_s):
    assert Timeouts(suspicion_s=suspicion_s).heartbeat_interval_s(receivers) == interval_s
