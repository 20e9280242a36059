"""The processes of a script's loader end with the loop that needs them: nobody waits for them later."""

import gc
import runpy
import signal
import subprocess
import sys
from multiprocessing import active_children

import pytest
import torch
from support.alone import joined
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

from elaswave.base import processes
from elaswave.errors import ConfigError
from elaswave.launch.worker import child_signals

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
stateful = Lazy("torchdata.stateful_dataloader")
DATA = [(torch.full((2,), float(number)), number % 2) for number in range(24)]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


@pytest.fixture(autouse=True)
def no_collections():
    """Only references count here, as nobody knows when the garbage collector comes."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


LOADERS = {
    "map": lambda: DataLoader(DATA, 4, shuffle=True, num_workers=2),
    "stream": lambda: DataLoader(Stream(), 4, num_workers=2),
    "persistent": lambda: DataLoader(Stream(), 4, num_workers=2, persistent_workers=True),
    "stateful": lambda: stateful.StatefulDataLoader(Stream(), 4, num_workers=2),
}


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("leaves", [False, True])
def test_loops_and_evaluations_leave_no_process(kind, leaves):
    net = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    with joined(net, optimizer) as job:
        for _ in range(2):
            for step in job.steps(LOADERS[kind](), steps=4):
                for x, y in step:
                    assert active_children()
                    nn.functional.cross_entropy(net(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
                if leaves and step.number % 4 == 2:
                    break
            assert active_children() == []
            evaluation = job.share(LOADERS["map"]())
            assert [(evaluation.batch_number, len(y)) for _, y in evaluation] == [*enumerate([4] * 6)]
            assert active_children() == []


WORKER = """
import os, signal
from torch.utils.data import DataLoader
from elaswave.launch.worker import notices
from elaswave.launch.worker.status import this_worker
from elaswave.script.data.prefetching import LoaderProcessInit

def parents(_):
    return os.getppid(), os.getpid()

if __name__ == "__main__":
    notices.leave_at_notice(lambda number: None)
    this_worker.epoch = 1
    batches = iter(DataLoader(range(99), num_workers=1, collate_fn=parents, worker_init_fn=LoaderProcessInit(None)))
    pids = next(batches)
    for pid in (*pids, os.getpid()):
        os.kill(pid, signal.SIGTERM)
    assert {next(batches) for _ in range(50)} == {pids}
    print(*pids, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_those_of_a_fork_server_outlast_a_signal_to_all_but_not_their_worker(tmp_path):
    (tmp_path / "script.py").write_text(WORKER)
    command = [sys.executable, tmp_path / "script.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as worker:
        try:
            shown, errors = worker.communicate(timeout=child_signals.LINGER_S)  # the pipes end with the last process
        finally:
            processes.kill_session(worker.pid)
    assert worker.returncode == -signal.SIGKILL, errors
    assert len({worker.pid, *map(int, shown.split())}) == 3, errors


def test_a_script_without_a_guard_trains_nothing_when_such_a_process_imports_it():
    net = nn.Linear(2, 2)
    script = "for step in job.steps(loader): raise AssertionError"
    with joined(net) as job, pytest.raises(ConfigError, match='`if __name__ == "__main__":`'):
        runpy._run_module_code(script, {"job": job, "loader": DataLoader(DATA)}, "__mp_main__")
