"""`elaswave inject`: injects the faults of a scenario into a live job; 0 when all have happened."""

import os
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from elaswave.base import processes
from elaswave.cli.arguments import RUNS, Parser
from elaswave.cli.preflight import read_scenario
from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.faults.hosts import find_router
from elaswave.faults.nemesis import Nemesis
from elaswave.faults.scenario import Scenario, claim, fit, give, limits_of
from elaswave.run.event_fields import Raw
from elaswave.run.event_files import Follower, JsonlSink
from elaswave.run.events import Kind, Recorder
from elaswave.run.monitor.state import RunState
from elaswave.run.run_folder import find_run, read_config

LOOK_S = 0.05
EPILOG = """\
Steps count from the job's current one: step = 12 is the twelfth from now.
Lasting faults end with this command, also after Ctrl-C.

  elaswave inject configs/faults/kill_one.toml --run latest --seed 7

Exit status: 0 all faults have happened, 1 the job ended before, 2 wrong use, or
a fault is impossible for this job."""


def run(argv: Sequence[str]) -> int:
    parser = Parser("inject", "Inject faults into a live job, to test whether it survives them.", EPILOG)
    parser.add_argument("scenario", metavar="SCENARIO", help="TOML file, such as configs/faults/kill_one.toml")
    parser.add_argument("--run", default="latest", metavar="RUN", help="run folder, or its name in --runs")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help=RUNS)
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="seed of random victims, times and bits")
    given = parser.parse_args(argv)
    folder = find_run(given.run, given.runs)
    follower = Follower(folder)
    job = RunState()
    job.take(follower.stream())
    if not (agents := _agents(job)):
        raise ConfigError("--run", given.run, "has ended; name a live run")
    scenario = read_scenario(given.scenario, "SCENARIO").moved(steps=job.step, seed=given.seed)
    router = find_router(folder)
    config = from_mapping(read_config(folder))
    workers = max((member.rank for member in job.members), default=0) + 1
    limits = limits_of(config, folder, workers, agents, hosts=0 if router is None else router.hosts)
    fit(given.scenario, scenario.fault, limits)
    return Injection(folder, follower, job, scenario).run()


def _agents(job: RunState) -> int:
    return sum(processes.started_ticks(agent.pid) == agent.ticks for agent in job.agents.values())


class Injection:
    """The injection of a scenario, whose step numbers are absolute, into a live job."""

    def __init__(self, folder: Path, follower: Follower, job: RunState, scenario: Scenario) -> None:
        number = next(number for number in range(1, 10**6) if claim(folder, f"inject-{number}", 0))
        self._follower = follower
        self._name = f"inject-{number}"
        self._recorder = Recorder((JsonlSink(folder, node_id=f"nemesis-{number}"),), {"pid": os.getpid()})
        self._nemesis = Nemesis(scenario, folder, self._recorder, name=f"{self._name}.", run=job)
        own = tuple(fault for fault in scenario.fault if fault.inside and not fault.timed)
        self._own = f"{self._name}-own"
        self._expected = sum(fault.random or len(fault.ranks) or 1 for fault in own)
        if own:
            give(folder, self._own, Scenario(fault=own))

    def run(self) -> int:
        try:
            while not (self._nemesis.done and self._expected <= 0):
                events = self._follower.poll()
                self._show(events)
                self._nemesis.observe(events)
                if not _agents(self._nemesis.run):
                    print("elaswave: the job has ended before all faults could be injected", flush=True)
                    return 1
                time.sleep(LOOK_S)
            self._show(self._follower.poll())
            return 0
        finally:
            self._nemesis.close()
            self._recorder.close()

    def _show(self, events: Iterable[Raw]) -> None:
        for event in events:
            if event["kind"] != Kind.FAULT:
                continue
            self._expected -= str(event.get("name", "")).startswith(f"{self._own}.")
            whom = "" if event["target_rank"] is None else f" rank {event['target_rank']}"
            where = f" in {event['phase']}" if event["phase"] else ""
            print(f"elaswave: step {event['step']}{where}: {event['what']}{whom}", flush=True)
