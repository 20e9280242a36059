"""Joining a job: a worker connects to its node's agent, and waits for a rank."""

import os
import secrets
import sys
from collections.abc import Callable

from elaswave.base import topology
from elaswave.base.clock import Deadline
from elaswave.base.degrees import GROUP_SIZE
from elaswave.base.log import log
from elaswave.base.processes import started_ticks
from elaswave.communicator.dynamic import Communicator
from elaswave.config import Config, Numerics
from elaswave.config.readers import watch
from elaswave.control.protocol.secret import job_secret
from elaswave.core.client import Client, SoloClient
from elaswave.core.identity import versions
from elaswave.core.interim import end_interim, next_training
from elaswave.core.member import Member, Probe
from elaswave.core.member_core import device_of
from elaswave.core.recheck import entry
from elaswave.errors import ConfigError, Dismissed
from elaswave.launch.command import Command
from elaswave.launch.launch_settings import with_launcher_settings
from elaswave.launch.worker import arrival, late_compiler, unused_settings
from elaswave.launch.worker.node_client import BIND, NodeClient
from elaswave.launch.worker.notices import leave_at_notice
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import Joined, Run
from elaswave.run.events import Recorder
from elaswave.run.run_folder import current_run_folder, has_begun, name_of
from elaswave.state.checkpoint.stored_settings import refuse_unread, with_stored_final_rate
from elaswave.state.numerics.exemptions import exemptions
from elaswave.state.numerics.threads import pin_threads
lazy from elaswave.state.numerics import attention

SLACK_S = 10.0  # the coordinator ends a paused job; workers wait a little longer than it does


def patience_for_others_s(config: Config) -> float:
    """Return how long to wait for other workers, which may first be missing, and then take long to start."""
    return config.elasticity.wait_for_workers_s + config.elasticity.start_timeout_s + SLACK_S


def join(config: Config, *, recorder: Recorder | None = None, probe: Probe | None = None) -> Member:
    """Connect this process to its job; without a launcher, create a job of one process.

    `config` is the same on every worker; the launcher's `[elasticity]` settings override it. Raises ConfigError if the
    job has ended with an earlier training of this process.
    """
    config = with_launcher_settings(config, os.environ, next_training())
    config = with_stored_final_rate(config, current_run_folder())
    late_compiler.install()
    pin_threads(config.training.threads, exactly=config.training.numerics is not Numerics.FAST)
    if this_worker.is_unedited:
        exemptions.install()
    if (membership := end_interim()) is None:  # the script's first training; later ones keep its connections
        client, communicator = connect(config)
        if config.elasticity.recheck and isinstance(client, NodeClient) and not this_worker.lacks_gpu:
            entry.burn_in()  # test the CPU while a spare is idle; not before it has a GPU, as this starts CUDA's driver
    else:
        client, communicator = membership.client, membership.communicator
    this_worker.begin_training()
    try:
        return Member(config, client, communicator, recorder or Recorder(), probe, membership)
    except BaseException:
        if isinstance(client, SoloClient):  # the script may go on, and needs its signals back
            communicator.close()
            client.close()
        raise


_client_with_rank: NodeClient | None = None  # of a spare that has a local rank, and has not joined yet
_joined_client: NodeClient | None = None


def wait_for_local_rank(until: Callable[[], bool] = lambda: False) -> None:
    """Block a spare until it replaces a worker, or `until` is true; exit if the job ends without needing it.

    Call this before a framework uses the process's rank and device.
    """
    global _client_with_rank
    client = _joined_client or _client_with_rank
    if client is None:
        client = NodeClient.connect(deadline=Deadline(Config().elasticity.wait_for_workers_s))
        _client_with_rank = client
    try:
        client.wait_for_local_rank(until)
    except Dismissed:
        sys.exit(0)


def connect(config: Config) -> tuple[Client, Communicator]:
    """Connect to the node's agent, if there is a launcher, and open this worker's end of the transport.

    From now on the first SIGTERM or SIGINT makes this worker leave after the current step. Without a launcher that
    applies only if checkpoints are on.
    """
    elasticity = config.elasticity
    is_launched = "ELASWAVE_NODE_SOCKET" in os.environ
    if is_launched and this_worker.has_finished:
        why = (
            "the job has ended with an earlier pipeline; train that within `with ew.join() as job:`, and leave "
            "elasticity.script_state on, or start this one with a command of its own"
        )
        raise ConfigError("elaswave.join", "a further training", why)
    global _client_with_rank, _joined_client
    client = _client_with_rank or (
        NodeClient.connect(deadline=Deadline(elasticity.wait_for_workers_s)) if is_launched else SoloClient()
    )
    _client_with_rank = None
    communicator = Communicator(
        worker_id=client.worker_id,
        host_id=client.host_id,
        secret=job_secret(os.environ.get("ELASWAVE_RUN_ID", "")) if is_launched else secrets.token_bytes(32),
        transport=elasticity.transport,
        bind=os.environ.get(BIND) or elasticity.bind,
        timeout_s=elasticity.collective_timeout_s,
        on_broken=client.suspect,
    )
    if isinstance(client, NodeClient):
        _joined_client = client
        leave_at_notice(client.ask_to_leave)
    elif config.checkpoint.every_steps or config.checkpoint.save_last:  # otherwise a stop would save nothing
        client.release = leave_at_notice(client.ask_to_leave)
    return client, communicator


def _attention_releases(member: Member) -> dict[str, str]:
    """Return the version of the GPU's attention package, which must be equal on all workers for exact results."""
    if member.device_kind == "cpu" or not member.is_exact:
        return {}
    return attention.releases_for(device_of(member.config, member.client.wait_for_local_rank()[0]))


def _check_settings(member: Member) -> None:
    """Raise ConfigError if a given setting would have no effect."""
    watch(Config, is_on=False)
    unused_settings.check_arguments(member.config, informs_user=member.starts_as_main)
    if not arrival.is_late():  # the workers that began the job have checked them
        unread = unused_settings.unread_by_script(member.given_config, member.engine.readers)
        refuse_unread(unread, member.config, member.run_folder, log.warning if member.starts_as_main else log.debug)


def take_rank(member: Member) -> None:
    """Join the job: wait until it gives this worker a rank, record that, and run the checks for new workers.

    In a later training of the same script, the worker has its rank already.

    A warm spare waits in here until it is needed, or raises Dismissed.
    """
    client = member.client
    communicator = member.communicator
    recorder = member.recorder
    config = member.config
    member.checkpoints.note_structure(member.engine.structure())
    is_new_member = member.view is None
    if is_new_member:
        _check_settings(member)
        config_digest, facts = member.prepare_offer()
        facts = {**versions(member.device_kind), **_attention_releases(member), **facts}
        deadline = Deadline(patience_for_others_s(config))
        address = {**communicator.address, **entry.address_entries(member)}
        if member.ownership.has_folders:
            address[topology.LEASES_FOLDER] = True
        if (group_size := config.parallelism.degrees.group_size) > 1:
            address[GROUP_SIZE] = group_size
        client.join(
            address=address,
            config_digest=config_digest,
            versions=facts,
            deadline=deadline,
            resumes=member.restart.follows_lost_state,
            is_outdated=lambda: member.engine.stay_ready() or member.body.is_overtaken(),
        )
    else:
        communicator.timeout_s = config.elasticity.collective_timeout_s
    member.set_begun(has_begun(member.run_folder))  # perhaps while this worker waited as a spare
    this_worker.has_joined_late |= is_new_member and member.has_committed_step
    view = client.newest_view
    member.sign_events(rank=client.rank)
    if not member.has_committed_step and client.rank == min(view.ranks()):
        run = config.run  # its name is that of the run folder, unless the config sets one
        name = run.name if "name" in run.model_fields_set else name_of(member.run_folder) or run.name
        settings = config.model_dump(mode="json")
        recorder.emit(Run, config=settings, name=name, workers=len(view.members), command=str(Command.of_this_job()))
        if not member.is_exact and member.device_kind != "cpu":
            why = "results are not bitwise reproducible; a failure, or another run, changes the last digits"
            log.warning(f"training.numerics = 'fast': {why}")
    recorder.emit(
        Joined,
        epoch=view.epoch,
        step=member.step,
        node_id=client.node_id,
        started_ticks=started_ticks(os.getpid()),
        memory=client.memory_inode,
        listeners=communicator.listeners(),
    )
    member.ownership.acquire(waits=not member.has_committed_step)
    if is_new_member:
        entry.check_entry(member, view)
        member.restart.await_others()
