"""`elaswave inject`: injects a fault, or those of a scenario, into a live job; 0 when all have happened."""

import argparse
import os
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from elaswave.base import processes
from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.cli.preflight import read_scenario
from elaswave.config import ENDLESS, from_mapping
from elaswave.errors import ConfigError
from elaswave.faults.coordination import claim, request_faults
from elaswave.faults.external_injector import NEEDS_ELASTIC_JOB, ExternalInjector
from elaswave.faults.fault import KINDS, Fault
from elaswave.faults.hosts import find_router
from elaswave.faults.kinds import Wrong
from elaswave.faults.scenario import Scenario, check_limits, from_values, limits_of
from elaswave.reports.state import RunState
from elaswave.run.event_files import Follower, JsonlSink
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind, Recorder
from elaswave.run.run_folder import find_run, read_config

POLL_S = 0.05
EPILOG = """\
Steps count from the job's current one: step = 12 is the twelfth from now.
Lasting faults end with this command, also after Ctrl-C.

  elaswave inject configs/faults/kill_one.toml --run latest --seed 7
  elaswave inject wrong 2 --rate 0.1

Exit status: 0 all faults have happened, 1 the job ended before, 2 wrong use, or
a fault is impossible for this job."""


def run(argv: Sequence[str]) -> int:
    parser = Parser("inject", "Inject faults into a live job, to test whether it survives them.", EPILOG)
    about = "TOML file, such as configs/faults/kill_one.toml; or a kind of fault, such as kill or wrong"
    parser.add_argument("scenario", metavar="SCENARIO", help=about)
    parser.add_argument("ranks", nargs="*", type=int, metavar="RANK", help="whom a kind of fault hits, from now on")
    parser.add_argument("--rate", type=float, metavar="SHARE", help="wrong: of the operations (default 1)")
    parser.add_argument("--values", type=float, metavar="SHARE", help="wrong: of their results (default 0.01)")
    parser.add_argument("--operations", metavar="KIND", help="wrong: products (default) or optimizer")
    parser.add_argument("--run", default="latest", metavar="RUN", help="run folder, or its name in --runs")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help=RUNS_HELP)
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="seed of random victims, times and bits")
    arguments = parser.parse_args(argv)
    scenario = _scenario_of(arguments)
    folder = find_run(arguments.run, arguments.runs)
    follower = Follower(folder)
    run_state = RunState()
    run_state.observe_all(follower.stream())
    if not (agents := _count_live_agents(run_state)):
        raise ConfigError("--run", arguments.run, "has ended; name a live run")
    scenario = scenario.moved(steps=run_state.step, seed=arguments.seed)
    router = find_router(folder)
    config = from_mapping(read_config(folder))
    workers = max((member.rank for member in run_state.members), default=0) + 1
    limits = limits_of(config, folder, workers, agents, hosts=0 if router is None else router.hosts)
    if run_state.script is not None:
        limits = replace(limits, workers=run_state.num_workers, steps=ENDLESS)
        scenario = Scenario(fault=tuple(map(_for_unedited_script, scenario.fault)))
    check_limits(arguments.scenario, scenario.fault, limits)
    return Injection(folder, follower, run_state, scenario).run()


def _for_unedited_script(fault: Fault) -> Fault:
    """Return the variant of a fault that is injected from outside the workers; raise ConfigError if there is none.

    The workers of a script that isn't elastic can't inject faults into themselves.
    """
    if (outside := fault.for_unedited_script()) is None:
        raise ConfigError("SCENARIO", fault.what, f"{NEEDS_ELASTIC_JOB}; use kill, stop, term, hog or fill")
    return outside


def _scenario_of(arguments: argparse.Namespace) -> Scenario:
    """Return the scenario that the arguments describe: one fault of a kind with its ranks, or else a file's faults."""
    fault_options = {key: value for key in Wrong.own_keys() if (value := getattr(arguments, key)) is not None}
    kind = arguments.scenario
    if arguments.ranks:
        if kind not in KINDS:
            raise ConfigError("SCENARIO", kind, f"before ranks, give a kind of fault: {', '.join(KINDS)}")
        fault = {"what": kind, "ranks": arguments.ranks, **fault_options}
        return from_values({"fault": [fault]}, kind)
    if fault_options or (kind in KINDS and not Path(kind).is_file()):
        raise ConfigError("RANK", "missing", "name a kind of fault and its victims, as in: inject wrong 2 --rate 0.1")
    return read_scenario(arguments.scenario, "SCENARIO")


def _count_live_agents(run_state: RunState) -> int:
    """Count the run's agents that still run on this machine; start times tell them from reused pids."""
    return sum(processes.started_ticks(agent.pid) == agent.started_ticks for agent in run_state.agents.values())


class Injection:
    """The injection of a scenario, whose step numbers are absolute, into a live job."""

    def __init__(self, folder: Path, follower: Follower, run_state: RunState, scenario: Scenario) -> None:
        """Claim a name that is unique in the run, and send the workers the faults that they cause themselves.

        The other faults are left to an `ExternalInjector`, which injects them, or times them, from outside during
        `run`.
        """
        number = next(number for number in range(1, 10**6) if claim(folder, f"inject-{number}", 0))
        self._follower = follower
        self._name = f"inject-{number}"
        self._recorder = Recorder((JsonlSink(folder, node_id=f"nemesis-{number}"),), {"pid": os.getpid()})
        self._external_injector = ExternalInjector(
            scenario, folder, self._recorder, name=f"{self._name}.", run=run_state
        )
        self_inflicted = tuple(
            fault for fault in scenario.fault if fault.is_self_injected and not fault.is_scheduled_externally
        )
        self._order_name = f"{self._name}-own"
        # One event is expected for each victim: a fault has a number of random ones, or named ranks, or a single one.
        self._self_inflicted_left = sum(fault.random or len(fault.ranks) or 1 for fault in self_inflicted)
        if self_inflicted:
            request_faults(folder, self._order_name, Scenario(fault=self_inflicted))

    def run(self) -> int:
        """Follow the job until all faults have happened and return 0, or return 1 if the job ends before."""
        try:
            while not (self._external_injector.done and self._self_inflicted_left <= 0):
                events = self._follower.poll()
                self._show(events)
                self._external_injector.observe(events)
                if not _count_live_agents(self._external_injector.run):
                    print("elaswave: the job has ended before all faults could be injected", flush=True)
                    return 1
                time.sleep(POLL_S)
            self._show(self._follower.poll())
            return 0
        finally:
            self._external_injector.close()
            self._recorder.close()

    def _show(self, events: Iterable[RawEvent]) -> None:
        """Print the faults among the events, and count off those that workers have injected into themselves."""
        for event in events:
            if event["kind"] != Kind.FAULT:
                continue
            if str(event.get("name", "")).startswith(f"{self._order_name}."):
                self._self_inflicted_left -= 1
            whom = "" if event["target_rank"] is None else f" rank {event['target_rank']}"
            where = f" in {event['phase']}" if event.get("phase") else ""
            what = f"end of {event['more']['what']}" if event["what"] == "heal" else event["what"]
            print(f"elaswave: step {event['step']}{where}: {what}{whom}", flush=True)
