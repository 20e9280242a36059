"""The view says whether a successor of the main worker is coming, and no spare takes its place meanwhile."""

from dataclasses import replace

from elaswave.base.topology import Successor, View, ViewMember
from elaswave.control.detector import Evidence, NodeLiveness, Timeouts
from elaswave.control.node.actions import ToWorker
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.primary.membership import MembershipState, NodeState, next_view
from elaswave.control.primary.succession import succession_after
from elaswave.control.protocol import messages as msg
from elaswave.launch import mailbox
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.worker import successor

TIMEOUTS = Timeouts()


class Job:
    """Nodes with two workers each, named by letters, whose reports make the views."""

    def __init__(self, *names: str, min_workers: int = 1) -> None:
        self.nodes = {name: NodeWorkers(2, TIMEOUTS, is_stopped=lambda _: False) for name in names}
        self.gone = set[str]()
        self.view: View | None = None
        self.min_workers = min_workers
        for name in names:
            for local_rank in range(2):
                self.connect(f"{name}{local_rank}", local_rank, msg.Join())
        self.send("a0", msg.IsMain())
        assert self.settle() == ("a0", None)

    def connect(self, worker_id: str, local_rank: int | None, *messages: msg.Message) -> None:
        hello = msg.WorkerHello(version=1, worker_id=worker_id, local_rank=local_rank, spare=local_rank is None)
        self.nodes[worker_id[0]].connected(0.0, hello, 1)
        self.send(worker_id, *messages)

    def send(self, worker_id: str, *messages: msg.Message) -> None:
        for message in messages:
            self.nodes[worker_id[0]].on_message(0.0, worker_id, message)

    def kill(self, worker_id: str) -> None:
        self.nodes[worker_id[0]].death_sign(0.0, worker_id, Evidence.EXIT)

    def sent_to(self, worker_id: str) -> list[msg.Message]:
        actions = self.nodes[worker_id[0]].actions
        return [action.message for action in actions if isinstance(action, ToWorker) and action.worker_id == worker_id]

    def settle(self) -> tuple[str, Successor | None]:
        """One view must be enough."""
        for is_last_try in (False, True):
            nodes = {
                name: NodeState(
                    entry=msg.NodeEntry(node_id=name, host_id=name, index=index),
                    liveness=NodeLiveness.GONE if name in self.gone else NodeLiveness.LIVE,
                    report=node.report(),
                )
                for index, (name, node) in enumerate(self.nodes.items())
            }
            epoch = 1 if self.view is None else self.view.epoch + 1
            state = MembershipState(view=self.view, nodes=nodes, next_epoch=epoch, min_workers=self.min_workers)
            if (view := next_view(0.0, state)[0]) is not None:
                assert not is_last_try
                assert view.reason
                self.view = view
                for name in self.nodes.keys() - self.gone:
                    self.nodes[name].view_arrived(0.0, view, None)
        return self.view.main, self.view.successor


def test_the_main_workers_rank_is_kept_for_its_successor_and_other_ranks_get_the_spare():
    job = Job("a", "b", min_workers=4)
    job.connect("a-spare", None, msg.Join())
    job.kill("a0")
    job.connect("a-successor", 0, msg.IsMain())
    assert job.sent_to("a-successor") == [], "the view still has its predecessor"
    assert job.settle() == ("a0", Successor(node_id="a", replaces="a0"))
    assert not job.view.paused
    assert job.sent_to("a-successor") == [msg.Succession(view=job.view)]
    assert job.sent_to("a-spare") == []
    job.send("a-successor", msg.Join())
    assert job.settle() == ("a-successor", None)
    job.kill("a1")
    assert job.sent_to("a-spare") == [msg.Activate(local_rank=1, predecessor_pid=1)]


def test_all_learn_that_none_comes_however_that_shows():
    for give_up in (
        lambda job: job.nodes["a"].give_up_successor(),
        lambda job: job.connect("a-ordinary", 0, msg.Join()),
        lambda job: (job.send("a1", msg.Pulse()), job.nodes["a"].tick(TIMEOUTS.start_timeout_s)),
    ):
        job = Job("a", "b", min_workers=4)
        job.kill("a0")
        job.settle()
        give_up(job)
        assert job.settle() == ("", None)
        assert job.view.paused == (len(job.view.members) < 4)


def test_when_its_node_is_gone_the_last_member_makes_room_and_the_last_survivor_never():
    job = Job("a", "b", "c")
    job.gone.add("a")
    assert job.settle() == ("a0", Successor(node_id="c", replaces="c1"))
    job.connect("c-spare", None, msg.Join())
    job.kill("c1")
    assert job.settle() == ("a0", Successor(node_id="c", replaces="c1"))
    assert job.sent_to("c-spare") == []
    job.gone.add("c")
    assert job.settle() == ("a0", Successor(node_id="b", replaces="b1"))
    job = Job("a", "b")
    job.kill("b1")
    job.gone.add("a")
    assert job.settle() == ("", None)


def test_a_worker_that_asks_after_it_has_joined_gets_a_successor_even_if_it_fails_at_once():
    job = Job("a", "b")
    job.nodes["a"]._succession.main = ""
    job.view = replace(job.view, main="")
    job.send("b0", msg.IsMain())
    job.kill("b0")
    assert job.settle() == ("b0", Successor(node_id="b", replaces="b0"))


def test_a_finished_job_needs_none():
    job = Job("a")
    job.send("a1", msg.Depart(fate=msg.Fate.FINISHED))
    job.kill("a0")
    assert job.settle()[1] is None


def test_a_delta_tells_of_the_successor():
    old = View(epoch=1, members=(ViewMember(rank=0, worker_id="w", node_id="a", host_id="a", pid=1),), reason="")
    new = replace(old, epoch=2, main="m", successor=Successor(node_id="a", replaces="m"))
    assert msg.apply_delta(old, msg.decode(msg.encode(msg.delta_between(old, new)))) == new


def test_launchers_start_only_a_few_successors_in_a_row(monkeypatch):
    monkeypatch.setattr(successor, "setup", successor.Setup())
    monkeypatch.setattr(successor, "is_worker", lambda: True)
    of_main, of_another = Mailbox(), Mailbox()
    of_another.close()
    monkeypatch.setenv(mailbox.VARIABLE, of_main.variables[mailbox.VARIABLE])
    assert successor.variables_after(of_main, {}) == {}
    successor.note_answer(True)
    successor.note_tracker_runs(0, {"MLFLOW_RUN_ID": "run"})
    of_main.close()
    starts = [successor.variables_after(of_main, {})]
    while starts[-1]:
        assert "run" in starts[-1][successor.TRACKER_RUNS]
        starts.append(successor.variables_after(of_another, starts[-1]))
    assert len(starts) == successor.ATTEMPTS_MAX + 1


def test_giving_up_a_successor_that_nobody_awaits_is_no_news():
    node = Job("a").nodes["a"]
    node.report_is_due = False
    node.give_up_successor()
    assert not node.report_is_due


def test_the_role_stays_with_a_live_main_worker_although_another_claims_it():
    job = Job("a")
    job.send("a1", msg.IsMain())
    reports = {"a": job.nodes["a"].report()}
    assert succession_after(job.view, job.view.members, reports, ["a"]) == ("a0", None)
