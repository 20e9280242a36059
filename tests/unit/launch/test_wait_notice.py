"""When a user hears that the job stands still."""

from elaswave.base.topology import View, ViewMember
from elaswave.launch.agent.output import FORMING_S, PAUSED_S, WaitNotice


def view(workers: int, *, paused: bool, finished: bool = False) -> View:
    members = tuple(
        ViewMember(rank=rank, worker_id=f"{rank:012x}", node_id="n", host_id="h", pid=rank + 1, address={})
        for rank in range(workers)
    )
    return View(epoch=1, members=members, reason="", paused=paused, finished=finished)


def test_a_job_that_does_not_form_says_now_and_then_what_it_waits_for():
    notice = WaitNotice(0.0, 2, 60.0, start_timeout_s=900.0)
    assert notice.next_line(FORMING_S - 1, None) is None
    assert notice.next_line(59.0, None, needs_other_nodes=False) is None, "a script's setup may well take so long"
    shown = notice.next_line(FORMING_S, None, lambda: "1 of 2 workers are here") or ""
    assert "1 of 2 workers are here. It waits 60 s for missing ones, and 900 s" in shown
    assert notice.next_line(2 * FORMING_S - 1, None) is None
    assert "some nodes or workers are not ready" in (notice.next_line(2 * FORMING_S, None) or "")
    assert notice.next_line(4 * FORMING_S, view(2, paused=False)) is None


def test_a_pause_is_told_when_it_lasts_changes_and_ends():
    notice = WaitNotice(0.0, 3, 60.0)
    assert notice.next_line(1.0, view(1, paused=True)) is None
    assert "it has 1, elasticity.min_workers = 3" in (notice.next_line(1.0 + PAUSED_S, view(1, paused=True)) or "")
    assert notice.next_line(2.5, view(1, paused=True)) is None
    assert "it has 2, " in (notice.next_line(3.0, view(2, paused=True)) or "")
    assert notice.next_line(4.0, view(3, paused=False)) == "the job resumes with 3 workers"
    assert notice.next_line(5.0, view(3, paused=False)) is None


def test_more_nodes_are_asked_for_where_the_job_takes_them():
    few, many = WaitNotice(0.0, 3, 60.0, max_nodes=1), WaitNotice(0.0, 3, 60.0, max_nodes=4)
    assert few.next_line(1.0, view(1, paused=True)) is many.next_line(1.0, view(1, paused=True)) is None
    assert (few.next_line(9.0, view(1, paused=True)) or "").endswith("restart it with more workers")
    assert "takes up to 4 nodes" in (many.next_line(9.0, view(1, paused=True)) or "")


def test_a_pause_that_is_made_up_for_at_once_is_not_told():
    notice = WaitNotice(0.0, 3, 60.0)
    assert notice.next_line(1.0, view(2, paused=True)) is None
    assert notice.next_line(1.1, view(3, paused=False)) is None
    assert notice.next_line(9.0, view(2, paused=True)) is None


def test_the_end_of_a_paused_job_is_no_news():
    notice = WaitNotice(0.0, 3, 60.0)
    notice.next_line(1.0, view(1, paused=True))
    assert notice.next_line(1.0 + PAUSED_S, view(1, paused=True)) is not None
    assert notice.next_line(4.0, view(0, paused=False, finished=True)) is None
