"""A worker that joins, reports what it sees, and leaves when told: all of a job but the training, and no torch.

Environment: TOY_EVENTS (a FIFO for JSON lines), TOY_STOP (the job is done once this file exists), TOY_STAYS (members
end only once this file exists, too), TOY_FAIL (exit 1 at once),
TOY_COMING (tell which ranks are coming, after every message), TOY_PAUSE (members leave once this file exists, and new
processes don't join), TOY_LOCK (hold a lock of `multiprocessing`, as tqdm does).
"""

from elaswave.launch import bootstrap, start

if __name__ == "__main__":
    start.start()

import json
import multiprocessing
import os
import select
import sys
from pathlib import Path
from typing import TextIO

from elaswave.base.clock import Deadline
from elaswave.base.topology import View
from elaswave.errors import Dismissed, ElasWaveError, Fenced, RefusedError
from elaswave.launch import write_sandbox
from elaswave.launch.worker.node_client import NodeClient

LOOK_S = 0.02
LOCK = multiprocessing.Lock() if "TOY_LOCK" in os.environ else None


def tell(event: str, **fields: object) -> None:
    line = json.dumps({"event": event, "pid": os.getpid(), "agent": os.environ.get("TOY_AGENT", ""), **fields}) + "\n"
    fd = os.open(os.environ["TOY_EVENTS"], os.O_WRONLY)
    try:
        os.write(fd, line.encode())  # one write below PIPE_BUF: lines of several processes do not mix
    finally:
        os.close(fd)


def say(stream: TextIO, line: str) -> None:
    stream.write(line + "\n")
    stream.flush()


def tell_view(rank: int, view: View) -> None:
    tell("view", rank=rank, epoch=view.epoch, ranks=view.ranks(), paused=view.paused, reason=view.reason)


def tell_coming(agent: NodeClient) -> None:
    if os.environ.get("TOY_COMING"):
        tell("coming", epoch=agent.newest_view.epoch, ranks=agent.newest_view.ranks(), coming=agent.coming_ranks)


def work(agent: NodeClient, view: View) -> None:
    write_sandbox.end()
    rank = agent.rank
    say(sys.stdout, f"toy of rank {rank} with pid {os.getpid()} is in")  # first: who is told of it may end this process
    tell("joined", rank=rank, spare="ELASWAVE_SPARE" in os.environ, run_folder=os.environ.get("ELASWAVE_RUN_FOLDER"))
    tell_view(rank, view)

    def on_view(new: View) -> None:
        tell_view(rank, new)
        tell_coming(agent)

    agent.on_view = on_view
    stop = Path(os.environ["TOY_STOP"])
    while True:
        if select.select([agent.fileno()], [], [], LOOK_S)[0]:
            agent.on_readable()
            tell_coming(agent)
        if agent.is_leaving:
            agent.depart()
            tell("departed", rank=rank)
            return
        if os.path.exists(os.environ.get("TOY_PAUSE", "")):
            agent.depart()
            os._exit(bootstrap.EXIT_GOES_BACK)
        if stop.exists():
            agent.finish()
            tell("finished", rank=rank)
            while (last := os.environ.get("TOY_STAYS")) and not os.path.exists(last):
                select.select([], [], [], LOOK_S)
            return


def main() -> int:
    tell("started", spare="ELASWAVE_SPARE" in os.environ)
    if os.environ.get("TOY_FAIL"):
        say(sys.stderr, "toy: this cannot work")
        return 1
    while os.path.exists(os.environ.get("TOY_PAUSE", "")):
        select.select([], [], [], LOOK_S)
    agent = NodeClient.connect(deadline=Deadline(30))
    tell("ready")
    try:
        work(agent, agent.join(address={}, config_digest="toy", versions={"toy": "1"}, deadline=Deadline(60)))
    except RefusedError as error:
        tell("refused", why=str(error))
        say(sys.stderr, f"toy: refused: {error}")
        return bootstrap.EXIT_REFUSED
    except Fenced as error:
        tell("fenced", why=str(error))
        return bootstrap.EXIT_FENCED
    except Dismissed:
        return 0
    except ElasWaveError as error:
        tell("error", why=f"{type(error).__name__}: {error}")
        say(sys.stderr, f"toy: {error}")
        return 1
    finally:
        agent.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
