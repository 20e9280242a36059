"""A cloud's notice that it takes the machine back, from a stand-in."""

import threading

import pytest
from support.cloud import Metadata

from elaswave.launch import spot


@pytest.mark.parametrize("cloud", spot.HAS_NOTICE)
def test_only_the_notice_for_this_machine_counts(cloud):
    with Metadata() as metadata:
        assert not spot.HAS_NOTICE[cloud](metadata.url, True)
        metadata.has_notice = True
        assert spot.watch(cloud, metadata.url).wait(30)


def test_a_service_that_fails_is_named_once_and_asked_again(monkeypatch, capsys):
    answers = iter([*[OSError("no route")] * (2 * spot.FAILURES_UNTIL_WARNING), True])

    def has_notice(_url: str, _is_first: bool) -> bool:
        if isinstance(answer := next(answers), OSError):
            raise answer
        return answer

    monkeypatch.setitem(spot.HAS_NOTICE, "aws", has_notice)
    monkeypatch.setattr(spot, "ASK_EVERY_S", 0.0)
    assert spot.watch("aws", "http://127.0.0.1:1").wait(30)
    assert capsys.readouterr().err.count("a notice would be missed") == 1


def test_only_azures_first_answer_may_be_slow(monkeypatch):
    monkeypatch.setattr(spot, "TIMEOUT_S", 0.2)
    with Metadata() as metadata:
        metadata.may_answer.clear()
        with pytest.raises(TimeoutError):
            spot.HAS_NOTICE["azure"](metadata.url, False)
        threading.Timer(3 * spot.TIMEOUT_S, metadata.may_answer.set).start()
        assert not spot.HAS_NOTICE["azure"](metadata.url, True)


def test_a_token_of_aws_that_never_arrives_names_the_hop_limit(monkeypatch):
    monkeypatch.setattr(spot, "TIMEOUT_S", 0.05)
    with Metadata() as metadata:
        metadata.may_answer.clear()
        with pytest.raises(TimeoutError, match="hop-limit 2"):
            spot.HAS_NOTICE["aws"](metadata.url, True)
