"""What a training needs and costs, from its number of parameters: counted bytes, at assumed speeds.

The formulas follow the code of loops of one's own, for AdamW with float32 weights and bfloat16 autocast. Sizes are in
bytes, of one worker. None of the times has been measured on GPUs.
"""

from dataclasses import dataclass, field, replace
from math import ceil
from typing import Any

LINKS_BLOCK, LINKS_BLOCK_MAX = 1 << 18, 1 << 22  # elements in one exchange over links: of each worker, of all together
NCCL_BLOCK = 1 << 21  # of each worker, in one operation of NCCL
LINKS_BLOCK_S, NCCL_BLOCK_S = 5.2e-4, 4.5e-5  # what each of these takes besides its bytes
AGREEMENT_S = 7.5e-4  # a round of messages between all workers
STEP_S = 7 * AGREEMENT_S + 5e-3  # votes on a step, and the launches of its digests
VOTE_S = 3 * AGREEMENT_S  # on a step of a whole model; the device works during the other rounds
TAIL_S = 1e-3  # the last part of a reduction, behind the backward pass


def _assumed(value: float, about: str) -> Any:
    return field(default=value, metadata={"about": about})


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A model, its workers with a device each, and what is assumed of them.

    `copies` and `is_exact` are the settings `snapshot.copies` and `training.numerics`; `compact` costs a whole
    model as much as `fast`.
    """

    model_parameters: float
    workers: int = 8
    per_node: int = 8
    copies: int = 2
    is_exact: bool = True
    tokens: float = _assumed(16_384, "tokens that a worker computes in a step")
    batches: float = _assumed(4, "batches in which it computes them")
    flops: float = _assumed(400e12, "operations per second that the model reaches on a device")
    device_memory: float = _assumed(141e9, "bytes of a device")
    device_speed: float = _assumed(4.2e12, "bytes per second that a device reads or writes in its memory")
    nvlink: float = _assumed(360e9, "bytes per second between the devices of a host")
    network: float = _assumed(25e9, "bytes per second between hosts, for each worker")
    pcie: float = _assumed(50e9, "bytes per second between device and host")
    host_memory: float = _assumed(250e9, "bytes of the host's memory for each worker")
    host_reads: float = _assumed(6e9, "bytes per second that a worker gets from others through the host's memory")
    host_sums: float = _assumed(16e9, "bytes per second that a worker adds up on the host")

    @property
    def layers(self) -> float:
        """Those with a `fully_shard` of their own: usual models have 16 with 1B parameters, 32 with 8B, 66 with 70B."""
        return max(1.0, 16 * (self.model_parameters / 1e9) ** (1 / 3))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What a way to train costs each worker.

    Attributes:
        device_bytes: without activations.
        host_bytes: for the state; processes need some for themselves.
        received_bytes: from other workers, in each step.
        loss_s: by how much a step takes longer in which a worker is lost; None if all must start again.
    """

    device_bytes: float
    host_bytes: float = 0.0
    received_bytes: float
    step_s: float
    loss_s: float | None = None


def ddp(job: Job) -> Cost:
    carry_s = _received(job, 8) / _between_devices(job)
    step_s = _compute_s(job) + _scan_s(job, 12 * (job.batches - 1) + 28) + _left_s(job, carry_s)
    return Cost(device_bytes=20 * job.model_parameters, received_bytes=_received(job, 8), step_s=step_s)


def whole(job: Job, *, nccl: bool) -> Cost:
    """A loop whose model every worker has: sums of gradients are reduced behind the last batch, and means gathered."""
    width, added = (8, 20) if job.is_exact else (4, 12)
    scan_s = _scan_s(job, added * job.batches - width + 8 + 28 + 4)  # sums, their check, AdamW, digest
    carry_s = _carry_s(job, width, nccl, sums=True) + _carry_s(job, 4, nccl)
    again = ceil(job.batches / (job.workers - 1)) / job.batches if job.workers > 1 else None
    return Cost(
        device_bytes=(16 + width + width / job.workers) * job.model_parameters,
        received_bytes=_received(job, width + 4),
        step_s=_compute_s(job) + scan_s + (_left_s(job, carry_s) if nccl else carry_s) + VOTE_S,
        loss_s=None if again is None else again * _compute_s(job),
    )


def fsdp(job: Job) -> Cost:
    """FSDP2 communicates while it computes: two gathers in bfloat16 and a reduction in float32 for each batch."""
    received = job.batches * _received(job, 8)
    own = job.model_parameters / job.workers
    return Cost(
        device_bytes=16 * own + 10 * job.model_parameters / job.layers,
        received_bytes=received,
        step_s=max(_compute_s(job), received / _between_devices(job)) + _scan_s(job, 28) / job.workers,
    )


def sharded(job: Job, *, nccl: bool) -> Cost:
    """The same under ElasWave: nothing overlaps, and a step ends when the copies of its state are complete."""
    width, added = (8, 52) if job.is_exact else (4, 28)
    own = job.model_parameters / job.workers
    copies = min(job.copies, job.workers - 1)
    rows = 12 * own
    reads = _through_hosts(job)
    batch_s = 2 * _carry_s(job, 2, nccl) + _carry_s(job, width, nccl, sums=True) + _scan_s(job, added)
    if nccl and job.workers > 1:
        batch_s += 3 * job.layers * 2 * AGREEMENT_S  # before and after each operation
    copy_s = rows / job.pcie + copies * rows / reads
    step_s = _compute_s(job) + job.batches * batch_s + _scan_s(job, 28 + 4) / job.workers + copy_s + STEP_S
    return Cost(
        device_bytes=(16 + width) * own + (10 + width) * job.model_parameters / job.layers,
        host_bytes=2 * (1 + copies) * rows,  # the new copies arrive beside those of the step before
        received_bytes=job.batches * _received(job, width + 4) + copies * rows,
        step_s=step_s,
        loss_s=step_s + rows / 2 / reads + copy_s if copies else None,  # half of all rows change their owner
    )


def fits(job: Job, cost: Cost) -> bool:
    return cost.device_bytes < job.device_memory and cost.host_bytes <= job.host_memory


def after_loss(job: Job) -> Job:
    return replace(job, workers=max(1, job.workers - 1))


def workers_needed(job: Job) -> int | None:
    """The fewest workers, on whole hosts, that can train the sharded model, also after a loss; None if none can."""
    for workers in range(job.per_node, 1 << 17, job.per_node):
        left = after_loss(replace(job, workers=workers))
        if fits(left, sharded(left, nccl=False)):
            return workers
    return None


def _compute_s(job: Job) -> float:
    return 6 * job.model_parameters * job.tokens / job.flops


def _left_s(job: Job, carry_s: float) -> float:
    """What isn't hidden of an exchange behind the last backward pass, which is two thirds of a batch."""
    return max(TAIL_S, carry_s - _compute_s(job) / job.batches * 2 / 3)


def _scan_s(job: Job, width: float) -> float:
    """Time of a device to read or write so many bytes for each parameter."""
    return width * job.model_parameters / job.device_speed


def _received(job: Job, width: float) -> float:
    """What a worker gets from the others, if all exchange so many bytes for each parameter."""
    return width * job.model_parameters * (1 - 1 / job.workers)


def _between_devices(job: Job) -> float:
    return job.nvlink if job.workers <= job.per_node else min(job.nvlink, job.network * job.per_node)


def _through_hosts(job: Job) -> float:
    return job.host_reads if job.workers <= job.per_node else min(job.host_reads, job.network)


def _carry_s(job: Job, width: float, nccl: bool, *, sums: bool = False) -> float:
    """Time to gather, or to sum and scatter, so many bytes for each parameter."""
    size = width * job.model_parameters
    if job.workers == 1:
        return 0.0
    if nccl:
        blocks_s = job.model_parameters / (NCCL_BLOCK * job.workers) * NCCL_BLOCK_S
        return _received(job, width) / _between_devices(job) + _scan_s(job, 2 * width) + blocks_s
    host_s = _received(job, width) / _through_hosts(job) + sums * size / job.host_sums
    blocks = job.model_parameters / min(LINKS_BLOCK * job.workers, LINKS_BLOCK_MAX)
    return max(host_s, size / job.pcie) + blocks * LINKS_BLOCK_S
