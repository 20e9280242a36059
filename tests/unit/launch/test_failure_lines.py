"""One agent tells a failure on any node, and its figure is that of the report."""

from support.events import START_T, Kill, MadeUpRun, worker_id, write_run

from elaswave.base.topology import View, ViewMember
from elaswave.launch.agent.failure_lines import FailureLines
from elaswave.launch.agent.join_lines import join_line, without_stateless
from elaswave.reports.mttr import recoveries
from elaswave.reports.mttr_text import recovered_line
from elaswave.reports.runs import read_history
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE


def view(epoch, ranks, reason=""):
    members = [
        ViewMember(rank=rank, worker_id=worker_id(rank), node_id="ab"[rank // 2], host_id="h", pid=1) for rank in ranks
    ]
    return View(epoch=epoch, members=tuple(members), reason=reason)


def test_the_node_of_the_lowest_survivor_tells_each_failure_after_the_death(tmp_path, monkeypatch):
    folder = write_run(
        tmp_path / "run", MadeUpRun(steps=30, kills=[Kill(rank=2, step=5), Kill(rank=0, step=20)]).events
    )
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(folder))
    first, second = map(recovered_line, recoveries(read_history(folder)))
    views = [view(1, range(4)), *[view(2, [0, 1, 3], "lost rank 2: SIGSEGV")] * 2]

    def lines_of(node_id, agent):
        return [line for t, seen in enumerate(views) for line in agent.poll(seen, node_id, (), START_T + t)]

    assert lines_of("b", FailureLines()) == []
    assert lines_of("a", FailureLines())[:2] == ["rank 2 on another node died: SIGSEGV", first]

    agent = FailureLines()
    for t, seen in enumerate([views[1], *[view(3, [1, 3])] * 2]):
        assert not list(agent.poll(seen, "a", [worker_id(0)], START_T + t)), "its agent has yet to say how it died"
    assert list(agent.poll(view(3, [1, 3]), "a", (), START_T + 3)) == [second]
    assert not list(agent.finish())


def test_a_join_is_told_on_its_own_node_and_on_that_of_the_lowest_survivor():
    small, grown = view(1, [0, 1]), view(2, range(4))
    assert join_line(None, small, "a") is None
    assert join_line(None, small, "b").startswith("this node has found the running job")
    assert join_line(small, grown, "a") == "ranks 2-3 joined; the job has 4 workers now"
    assert join_line(small, grown, "b").startswith("ranks 2-3 joined from this node; the job has 4 workers now")
    assert join_line(small, grown, "c") is None
    assert join_line(grown, view(3, [0, 1]), "a") is None


def test_a_join_is_told_once_the_newcomers_have_the_state():
    shown, grown = view(1, [0, 1]), view(2, range(4))
    lines = []
    for holders in ([0, 1], [0, 1, 3], [0, 1], range(4)):
        before, shown = shown, without_stateless(shown, grown, [*map(worker_id, holders)])
        lines.append(join_line(before, shown, "a"))
    assert lines == [None, "rank 3 joined; the job has 3 workers now", None, "rank 2 joined; the job has 4 workers now"]
    assert shown is grown
    assert without_stateless(None, grown, ()) is grown, "a job's first workers are no newcomers"
