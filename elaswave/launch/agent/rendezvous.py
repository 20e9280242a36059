"""The rendezvous handler behind `torchrun --rdzv-backend=elaswave`: every agent runs a node's service, and survivors
are never restarted.
"""

import dataclasses
import os
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, cast

from torch.distributed.elastic.rendezvous.api import (
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
)
lazy from torch.distributed import is_nccl_available
lazy from torch.distributed.run import determine_local_world_size

from elaswave.base import patient_reads
from elaswave.base.clock import Deadline
from elaswave.base.log import agent_log
from elaswave.errors import LaunchError
from elaswave.launch import bootstrap
from elaswave.launch.agent import torchrun_flags
from elaswave.launch.agent.output import MonitorProcess
from elaswave.launch.agent.torchrun_flags import TorchrunFlags
from elaswave.launch.worker.arrival import WORKERS
from elaswave.run import run_folder
lazy from elaswave.control.detector import Timeouts
lazy from elaswave.control.protocol.secret import job_secret
lazy from elaswave.control.protocol.tls import Tls
lazy from elaswave.control.service.node import NodeService
lazy from elaswave.launch.agent import link_address
lazy from elaswave.launch.launch_settings import GRACE_VARIABLE, are_loopback, free_port, variables_for_workers
lazy from elaswave.run.event_files import JsonlSink
lazy from elaswave.run.events import Recorder

if TYPE_CHECKING:
    from torch.distributed import Store

    from elaswave.config import Elasticity

WORKERS_PER_NODE = "ELASWAVE_WORKERS_PER_NODE"  # workers of this node, where torchrun's command line does not tell
POLL_S = 0.2
SEARCH_REPORTED_S = 5.0  # a node that has not found its job says why after this time, and each time it has doubled
SINGLE_NODE_GRACE_S = 0.05  # how long the node of a single-node job waits for an existing primary


class ElasticRendezvous(RendezvousHandler):
    """An agent's side of the control plane, as a rendezvous handler of torchrun.

    Attributes:
        local_world_size: the number of workers of this node; set by the agent, as torchrun doesn't pass it to handlers.
        is_leaving: SIGTERM arrived: this node leaves, and the job continues.
        is_supervised: torchrun's own agent runs the workers, and supervisors replace them.
        has_parent_launcher: another process of ElasWave runs this agent, and tells the user about signals.
    """

    def __init__(self, params: RendezvousParameters, settings: Elasticity, flags: TorchrunFlags) -> None:
        """Work out from torchrun's options where the nodes meet; nothing connects before `next_rendezvous`."""
        self.settings = settings
        self.meeting = torchrun_flags.meeting_of(params.endpoint, flags, params.min_nodes, params.max_nodes)
        self.seeds = self.meeting.seeds
        self.local_world_size: int | None = None
        self.is_leaving = False
        self.is_supervised = False
        self.has_parent_launcher = bootstrap.PARENT_PID in os.environ
        self.max_nodes = params.max_nodes
        self._params = params
        self.flags = flags
        self._service: NodeService | None = None
        self._events = JsonlSink()
        self._monitor = MonitorProcess(settings.monitor)
        self._known_folder = run_folder.known_before_start(params.run_id, os.environ)
        # Several nodes may have their programs under different names, and must agree on the folder.
        is_named_by_program = params.run_id == run_folder.NO_ID and params.max_nodes == 1 and not self._known_folder
        self._program_name = torchrun_flags.name_of_program(flags) if is_named_by_program else ""

    def get_backend(self) -> str:
        return torchrun_flags.BACKEND

    @property
    def use_agent_store(self) -> bool:
        return False  # otherwise workers would connect to a TCPStore at MASTER_ADDR:MASTER_PORT

    def get_run_id(self) -> str:
        return self._params.run_id

    def is_closed(self) -> bool:
        return False

    def set_closed(self) -> None:
        """Do nothing: a job ends when its workers have finished."""

    def num_nodes_waiting(self) -> int:
        return 0  # any other value makes torchrun restart all local workers

    def node(self) -> NodeService:
        """Return the node's service; raise LaunchError before `next_rendezvous` has started it."""
        if self._service is None:
            raise LaunchError("the node's service is not running")
        return self._service

    def next_rendezvous(self) -> RendezvousInfo:
        """Start the node's service, find the job, and set the workers' environment, with their ranks at the start."""
        if self._service is None:
            self.enter_job()
        elif self.is_supervised:
            raise self._service.error or LaunchError("a worker of this node failed for good; see its message above")
        # torchrun then assigns ranks without the store, on which nodes that join later would block
        os.environ["TORCH_ELASTIC_WORKER_IDENTICAL"] = "1"
        # To resume on other workers with steps of the same size, the user may set this to the original number.
        os.environ.setdefault(WORKERS, str(self._params.min_nodes * self._workers_per_node()))
        index = self.node().node_index
        size = max(index + 1, self._params.min_nodes)
        store = RendezvousStoreInfo("127.0.0.1", free_port())  # for a script that creates its own process group
        return RendezvousInfo(cast("Store", ExitBarrier(self)), index, size, store)

    def enter_job(self) -> NodeService:
        """Join the job or create it, and return the node's new service.

        A node that was in the job before only joins. Returns early if this node leaves.
        """
        self._stop_service()
        former_peers = [] if self._service is None else self._service.peers
        service = self._make_service(former_peers)
        self._service = service
        service.start()
        if not self._await_admission(service):
            return service
        folder = self._folder_of(service.job_started)
        self._events.open(run_folder.ensure(folder, service.node_index), service.node_id)
        if self._program_name:
            (folder / run_folder.NO_ID_FILE).touch()
        elif not self._known_folder:
            patient_reads.wait_out(lambda: run_folder.write_name(folder, self.get_run_id()))
        self._monitor.start(folder)
        os.environ.update(service.worker_env() | variables_for_workers(self.settings))
        os.environ[run_folder.RUN_FOLDER_VARIABLE] = str(folder)
        os.environ[bootstrap.PARENT_PID] = str(os.getpid())
        return service

    def enter_new_job(self) -> NodeService:
        """Create or join another job in the same run folder, as all nodes do after their job has ended."""
        self._stop_service()
        self._service = None
        self._known_folder = run_folder.current_run_folder()
        return self.enter_job()

    def _await_admission(self, service: NodeService) -> bool:
        """Wait until the job admits this node; return False if the node is told to leave before.

        The service's search for the job has a time limit, and raises when that is over.
        """
        next_report = Deadline(SEARCH_REPORTED_S)
        while not service.wait_admitted(Deadline(POLL_S)):
            if self.is_leaving:
                return False
            if next_report.passed():
                next_report = Deadline(2 * next_report.timeout_s)
                agent_log.warning("%s", service.waits_for())
        return True

    def shutdown(self) -> bool:
        self._stop_service()
        self._events.close()
        return True

    def wait_for_others(self, deadline: Deadline) -> None:
        """Wait until the view has no members, or this node leaves the job; call it after this node's workers end."""
        while not (self.is_leaving or deadline.passed()):
            view = self.node().wait_empty(Deadline(POLL_S))
            if view is None or not view.members or self.node().error is not None:
                return

    def _stop_service(self) -> None:
        self._monitor.stop()
        if self._service is not None:
            self._service.stop()

    def _folder_of(self, started: str) -> Path:
        """Return the run folder: the one known before the start, or else that of the job that began at `started`."""
        return self._known_folder or run_folder.of_torchrun(
            self._program_name or self.get_run_id(), started, os.environ
        )

    def _make_service(self, former_peers: list[tuple[str, int]]) -> NodeService:
        """Build this node's service of the control plane from the settings, without starting it.

        `former_peers` are the addresses of the nodes that it knew, if it was in the job before.
        """
        timeouts = Timeouts.from_settings(self.settings)
        if os.environ.get(GRACE_VARIABLE) or self.max_nodes == 1:  # a single-node job has no other primary
            timeouts = dataclasses.replace(
                timeouts, grace_s=float(os.environ.get(GRACE_VARIABLE) or SINGLE_NODE_GRACE_S)
            )
        run_id = self.get_run_id()
        # all nodes must derive the same path before they have agreed on anything
        witness_folder = self._known_folder or run_folder.parent_of_runs(os.environ)
        return NodeService(
            run_id=run_id,
            secret=job_secret(run_id),
            seeds=self.seeds,
            bind=self._bind_address(),
            may_hold_seed=not (self.meeting.is_at_master and self.flags.node_rank),
            wished_index=torchrun_flags.wished_index(self.flags, self._params.min_nodes),
            expected_workers=self._workers_per_node(),
            min_nodes=self._params.min_nodes,
            max_nodes=self.max_nodes,
            folder_of=self._folder_of,
            min_workers=self.settings.min_workers,
            run_folder=witness_folder,
            former_peers=former_peers,
            timeouts=timeouts,
            recorder=Recorder((self._events,), {"pid": os.getpid()}),
            tls=Tls.from_settings(self.settings),
        )

    def _workers_per_node(self) -> int:
        """Return the number of workers of this node; raise LaunchError if it is unknown.

        Only ElasWave's own agent tells this handler; otherwise a variable or torchrun's flag gives it.
        """
        workers = self.local_world_size or os.environ.get(WORKERS_PER_NODE) or self.flags.nproc_per_node
        if not workers:
            raise LaunchError(f"cannot determine the number of workers of this node; set {WORKERS_PER_NODE}")
        return int(str(determine_local_world_size(str(workers))))

    def _bind_address(self) -> str:
        """Choose the address at which this node and its workers listen, and print any warnings about that choice."""
        bind = self.settings.bind if "bind" in self.settings.model_fields_set else ""
        local_addr = self._params.local_addr or ""
        if self.max_nodes == 1 or are_loopback(self.seeds):
            return link_address.for_one_host(self.seeds, bind, local_addr)
        network = link_address.observe(self.seeds, bind, local_addr, os.environ, has_nccl=is_nccl_available())
        choice = link_address.choose(network)
        for warning in choice.warnings:
            agent_log.warning("%s", warning)
        return choice.address


class ExitBarrier:
    """Stands in for torchrun's store, which its agent uses only to wait until every worker of the job has finished."""

    def __init__(self, handler: ElasticRendezvous) -> None:
        self._handler = handler
        self.timeout = timedelta(seconds=300)

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout

    def add(self, _key: str, _amount: int) -> int:
        """Count nothing: torchrun's barrier counts its nodes with this, but `wait` watches the job's members."""
        return 0

    def set(self, _key: str, _value: object) -> None:
        """Do nothing: no process reads the value."""

    def wait(self, _keys: list[str], *_: object) -> None:
        """Wait until the job's other workers have ended, where torchrun's agent would wait for keys of its store."""
        self._handler.wait_for_others(Deadline(self.timeout.total_seconds()))
