"""Admission checks for a worker: one round of the burn-in, and the list of excluded devices.

The round is computed when the script joins, so a spare has it ready. Its digest travels with the worker's address, and
each worker compares itself with its first view: that takes no message, and nobody waits.
"""

import json
import socket
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

import torch
from torch.nn import functional

from elaswave.base import device, patient_reads
from elaswave.base.files import write_file
from elaswave.base.topology import View
from elaswave.core.recheck.machine import fingerprint_of_host
from elaswave.core.recheck.messages import describe_failed_burn_in
from elaswave.core.recheck.verdict import Cause, outvoted
from elaswave.errors import Faulty
from elaswave.launch.worker.gpu_claim import gpu_claim
from elaswave.run.event_fields import Wrong
from elaswave.run.run_folder import of_first_training
from elaswave.state.numerics.digests import digest_of_all, flat

if TYPE_CHECKING:
    from elaswave.core.member import Member
from elaswave.run.events import Severity
from elaswave.run.telling import tell

BARRED = "barred"  # a folder in the run folder, with a file for each device
BURN_IN = "burn-in"  # key in a worker's address
SIZE_AT_ENTRY = 64
CHANNELS = 4


def one_round(own_device: torch.device, seed: int, size: int) -> int:
    """Run typical training operations on fixed operands, and return their digest; `size` is a multiple of 64.

    It starts nothing that a fork would lack, such as autograd's threads, and imports no optimizer.
    """
    generator = torch.Generator(own_device).manual_seed(seed)
    inputs, weights = torch.randn(2, size, size, generator=generator, dtype=torch.float32, device=own_device)
    hidden = functional.gelu(functional.layer_norm(inputs @ weights, (size,)))
    kernels = weights.flatten()[: CHANNELS * CHANNELS * 9].view(CHANNELS, CHANNELS, 3, 3)
    scores = functional.conv2d(hidden.view(-1, CHANNELS, 32, 32), kernels).flatten(1).log_softmax(1)
    gradients = inputs.T @ hidden.tanh().exp()
    updated = weights.addcdiv(gradients, gradients.square().lerp(hidden.abs(), 0.5).sqrt() + 1e-8, value=-1e-3)
    results = [
        hidden,
        scores,
        gradients,
        updated,
        inputs.bfloat16() @ weights.bfloat16(),
        (inputs * 2**30).long().sum(0),
    ]
    return digest_of_all({str(number): flat(result) for number, result in enumerate(results)})


@cache
def burn_in() -> str:
    """Return this host's fingerprint and the digest of a short test computation, the burn-in round.

    Workers with equal fingerprints compare digests when they join, to find a faulty processor. The round runs on the
    CPU, as a spare doesn't know its accelerator yet.
    """
    return f"{fingerprint_of_host()} {one_round(device.CPU, 0, SIZE_AT_ENTRY):016x}"


def are_checks_on(member: Member, *, is_on_cpu: bool) -> bool:
    """Return whether batches are rechecked for silent data corruption.

    The default of `elasticity.recheck` applies only where everything is known to be deterministic.
    """
    elasticity = member.config.elasticity
    return elasticity.recheck > 0 and ("recheck" in elasticity.model_fields_set or (member.is_exact and is_on_cpu))


def address_entries(member: Member) -> dict[str, str]:
    """Return the burn-in result to add to this worker's address; empty if it isn't compared with others."""
    is_compared = member.client.fileno() is not None and are_checks_on(member, is_on_cpu=member.device_kind == "cpu")
    return {BURN_IN: burn_in()} if is_compared else {}


def check_entry(member: Member, view: View) -> None:
    """Raise Faulty if this new worker's device has corrupted data before, or its burn-in differs from the others'.

    The burn-in is a short test computation, whose digest each member of `view` has in its address.
    """
    if (path := _bar_against(member)) is not None:
        raise Faulty(f"the device has corrupted data earlier in this run; to use it again, delete {path}")
    # An entry is "<fingerprint of the host> <digest>". Only hosts with the same fingerprint are compared.
    burn_ins = {peer.worker_id: str(peer.address.get(BURN_IN, "")).partition(" ") for peer in view.members}
    own_fingerprint = burn_ins[member.client.worker_id][0]
    digests = {
        worker_id: digest for worker_id, (fingerprint, _, digest) in burn_ins.items() if fingerprint == own_fingerprint
    }
    suspect = outvoted([*digests.values()])
    if suspect is None or [*digests][suspect] != member.client.worker_id:
        return
    host = socket.gethostname()
    message = describe_failed_burn_in(member.rank, host, len(digests) - 1)
    tell(
        member.recorder,
        Wrong,
        message=message,
        severity=Severity.WARNING,
        cause=str(Cause.PROCESSOR),
        what=BURN_IN,
        step=member.step,
        target_rank=member.rank,
        target_worker_id=member.client.worker_id,
        host=host,
        device=str(device.CPU),
    )
    bar_device(member)
    raise Faulty("the worker's processor has computed a wrong round of the burn-in")


def bar_device(member: Member) -> None:
    """Write the file that excludes this worker's faulty device from the run, for agents that start later.

    The file lists the job's other agents, to which it doesn't apply: CPU workers are named by host and local rank, and
    another agent on the same host has the same local ranks.
    """
    if member.run_folder is None:
        return
    other_nodes = {peer.node_id for peer in member.client.newest_view.members} - {member.client.node_id}
    path = _path_of_bar(member, member.run_folder)
    with suppress(OSError):  # a full disk must not keep the worker from leaving
        path.parent.mkdir(exist_ok=True)
        write_file(path, json.dumps({"other_nodes": sorted(other_nodes)}))


def _has_bars(run_folder: Path) -> bool:
    """Return whether some device was excluded from this run for corrupting data."""
    return patient_reads.wait_out(lambda: patient_reads.exists(of_first_training(run_folder) / BARRED))


def _bar_against(member: Member) -> Path | None:
    """Return the file that excludes this worker's device from the run, or None."""
    if member.run_folder is None or not _has_bars(member.run_folder):
        return None
    path = _path_of_bar(member, member.run_folder)
    with suppress(OSError, ValueError, LookupError, TypeError):  # a file without this list holds for all agents
        if member.client.node_id in json.loads(path.read_text())["other_nodes"]:
            return None
    return path if path.exists() else None


def _path_of_bar(member: Member, run_folder: Path) -> Path:
    """Return the path of the file that would exclude this worker's device.

    A GPU is named by its serial number, as another agent may number GPUs differently.
    """
    local_rank, _ = member.client.wait_for_local_rank()
    serial = device.serial(device.choose(member.config.training.device, gpu_claim.index_for(local_rank)))
    name = serial or f"{socket.gethostname()}-local-rank-{local_rank}"
    return of_first_training(run_folder) / BARRED / quote(name, safe="")
