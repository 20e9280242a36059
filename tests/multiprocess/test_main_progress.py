"""Workers of a large job wait for the main one without links to it, whichever of them ask, and wherever it is."""

import os
import random
from functools import partial

import pytest
from support.ranks import Rank, start, worker_id

from elaswave.communicator import tree
from elaswave.script.loop.main_worker import main_progress
from elaswave.script.loop.main_worker.main_progress import JOINT_TAG, REACHED_TAG, Announcer, Wait, relay, route_to

SIZE = tree.FULL_MESH_MAX + 4
INNER = next(rank for rank in range(1, SIZE) if tree.position_of(rank, SIZE).children)


class Worker:
    """Has one position in each section of its script."""

    def __init__(self, me: Rank, main: int) -> None:
        self.communicator = me.communicator
        self.group = me.enter()
        self.group.barrier()
        self.route = route_to(worker_id(main), worker_id(me.rank), self.group.members)
        self.announcer = Announcer()
        self.section = 0
        self.communicator.on_wait = self.on_wait

    def on_wait(self):
        self.announcer.release(self.communicator, before=bytes([self.section + 1]))
        relay(self.communicator, self.route)

    def ask(self):
        wait = Wait(self.communicator, bytes([self.section, 0]))
        self.communicator.wait(partial(wait.is_answered, self.route), needs=lambda: [wait.asked])
        return wait.joint_task()

    def announce(self, tag, *numbers):
        self.announcer.announce(self.communicator, [*self.communicator.links], tag, bytes([self.section, *numbers]))

    def agree(self):
        self.group.barrier()
        self.section += 1


@pytest.mark.slow
@pytest.mark.parametrize("main", [0, INNER, SIZE - 1])
def test_those_that_ask_pass_after_the_task_of_the_main_worker(main, tmp_path):
    def body(me: Rank):
        worker = Worker(me, main)
        draw = random.Random(main)
        for section in range(60):
            asking = draw.sample(range(SIZE), draw.choice([1, SIZE // 2, SIZE]))
            task = draw.choice(["alone", "joint", "unannounced"])
            if me.rank == main:
                (tmp_path / str(section)).touch()
                if task == "alone":
                    worker.announce(REACHED_TAG, 1)
                elif task == "joint":
                    worker.announce(JOINT_TAG, 0, 7)
            elif me.rank in asking:
                assert worker.ask() == (7 if task == "joint" else None)
                assert (tmp_path / str(section)).exists()
            worker.agree()
        return len(me.communicator.links) - len(worker.group.position.neighbours)

    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert [*map(ranks.result, range(SIZE))] == [0] * SIZE


def test_a_neighbour_that_is_blocked_elsewhere_holds_nobody_up(monkeypatch, tmp_path):
    monkeypatch.setattr(main_progress, "SILENCE_S", 0.1)
    os.mkfifo(pipe := tmp_path / "pipe")

    def body(me: Rank):
        worker = Worker(me, 0)
        if me.rank == 0:
            worker.announce(JOINT_TAG, 0, 7)
        elif me.rank == INNER:
            pipe.read_text()
        else:
            assert worker.ask() == 7
        if me.rank == INNER + 1:
            pipe.write_text("passed")
        worker.agree()
        return True

    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert all(map(ranks.result, range(SIZE)))
