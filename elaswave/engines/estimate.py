"""What a training needs and costs, from its number of parameters: counted bytes, at assumed speeds.

The formulas follow the code of loops of one's own, for AdamW with float32 weights and bfloat16 autocast. Sizes are in
bytes, of one worker. None of the times has been measured on GPUs.
"""

from dataclasses import astuple, dataclass, field, replace
from math import ceil
from typing import Any

from elaswave.config import Numerics
from elaswave.engines.sharded import memory

LINKS_BLOCK = 1 << 18  # elements of each worker in one exchange over links
LINKS_BLOCK_MAX = 1 << 22  # of all together
NCCL_BLOCK = 1 << 21  # of each worker, in one operation of NCCL
LINKS_BLOCK_S = 5.2e-4  # what such an exchange takes besides its bytes
NCCL_BLOCK_S = 4.5e-5
AGREEMENT_S = 7.5e-4  # a round of messages between all workers
SHARDED_VOTES_S = 4 * AGREEMENT_S + 5e-3  # on a step, with the launches that follow each wait for the device
CONTENTION = 0.08  # share by which kernels are slower beside an exchange
VOTE_S = 3 * AGREEMENT_S  # on a step of a whole model; the device works during the other rounds
ABORT_S = 1.0  # until the survivors have aborted NCCL
TAIL_S = 1e-3  # the last part of a reduction, behind the backward pass
SHARDED_CALLS = 2_500  # of Python for each layer, for which the device waits in a step; counted by the playback
WHOLE_CALLS = 1_000


def _assumed(value: float, about: str, *, of_experts: bool = False) -> Any:
    return field(default=value, metadata={"about": about, "of_experts": of_experts})


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSize:
    """A model, its workers with a device each, and what is assumed of them.

    `copies` is the setting `snapshot.copies`; `is_exact` and `is_compact` tell `training.numerics`. `compact` costs a
    whole model as much as `fast`.
    """

    model_parameters: float
    expert_parameters: float = 0.0  # those of the model's that are in routed experts
    workers: int = 8
    per_node: int = 8
    copies: int = 2
    is_exact: bool = True
    is_compact: bool = False
    tokens: float = _assumed(16_384, "tokens that a worker computes in a step")
    batches: float = _assumed(4, "batches in which it computes them")
    flops: float = _assumed(400e12, "operations per second that the model reaches on a device")
    sequence_length: float = _assumed(4096, "tokens of a sequence")
    attention_flops: float = _assumed(494e12, "operations per second in attention, here by cuDNN")
    deterministic_flops: float = _assumed(191e12, "the same by the deterministic kernel, here FlashAttention-2")
    python_calls: float = _assumed(3e6, "calls of functions per second in the host's Python")
    device_memory: float = _assumed(141e9, "bytes of a device")
    device_speed: float = _assumed(4.2e12, "bytes per second that a device reads or writes in its memory")
    nvlink: float = _assumed(360e9, "bytes per second between the devices of a host")
    network: float = _assumed(25e9, "bytes per second between hosts, for each worker")
    pcie: float = _assumed(50e9, "bytes per second between device and host")
    host_memory: float = _assumed(250e9, "bytes of the host's memory for each worker")
    host_reads: float = _assumed(6e9, "bytes per second that a worker gets from others through the host's memory")
    host_sums: float = _assumed(16e9, "bytes per second that a worker adds up on the host")
    pinning: float = _assumed(4e9, "bytes per second of new host memory that a worker pins")
    nccl_start: float = _assumed(3, "seconds in which NCCL forms among 8 workers; it grows with their square root")
    worker_start: float = _assumed(30, "seconds until a replacement is ready to join")
    active_share: float = _assumed(0.0625, "share of the experts that compute each token", of_experts=True)
    expert_width: float = _assumed(768, "hidden size within an expert", of_experts=True)

    @property
    def numerics(self) -> Numerics:
        return Numerics.EXACT if self.is_exact else Numerics.COMPACT if self.is_compact else Numerics.FAST

    @property
    def active_parameters(self) -> float:
        return self.model_parameters - self.expert_parameters * (1 - self.active_share)

    @property
    def layers(self) -> float:
        """Those with a `fully_shard` of their own: usual models have 16 with 1B parameters, 32 with 8B, 66 with 70B."""
        return max(1.0, 16 * (self.model_parameters / 1e9) ** (1 / 3))


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Seconds that a job loses from the failure of a worker until its replacement computes.

    Attributes:
        repeated_s: for batches that are computed again, at most.
        moving_s: for the state that goes to the survivors, and to the replacement.
        nccl_s: to abort it, and to form it twice, as far as moving the state doesn't hide that.
        short_handed_s: in the slower steps until the replacement joins.
    """

    repeated_s: float
    moving_s: float
    pinning_s: float
    nccl_s: float
    short_handed_s: float

    @property
    def total_s(self) -> float:
        return sum(astuple(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What a way to train costs each worker.

    Attributes:
        device_bytes: without activations.
        host_bytes: for the state; processes need some for themselves.
        received_bytes: from other workers, in each step.
        snapshot_s: the part of a step that waits for snapshots.
        determinism_s: the part by which deterministic attention is slower than the script's own.
        loss_s: the total of a `failure`; None if all must start again.
    """

    device_bytes: float
    host_bytes: float = 0.0
    received_bytes: float
    step_s: float
    snapshot_s: float = 0.0
    determinism_s: float = 0.0
    failure: Failure | None = None
    loss_s: float | None = None


def ddp(job: JobSize) -> Cost:
    exchange_s = _received(job, 8) / _between_devices(job)
    step_s = _compute_s(job) + _scan_s(job, 12 * (job.batches - 1) + 28) + _unhidden_s(job, exchange_s)
    return Cost(device_bytes=20 * job.model_parameters, received_bytes=_received(job, 8), step_s=step_s)


def whole(job: JobSize, *, nccl: bool) -> Cost:
    """A loop whose model every worker has: sums of gradients are reduced behind the last batch, and means gathered."""
    width = 8 if job.is_exact else 4
    bytes_to_add = 4 + 2 * width  # a gradient is read, and its sum read and written
    scan_s = _scan_s(job, bytes_to_add * job.batches - width + 8 + 28 + 4)  # sums, their check, AdamW, digest
    exchange_s = _exchange_s(job, width, nccl, sums=True) + _exchange_s(job, 4, nccl)
    unhidden_s = _unhidden_s(job, exchange_s) if nccl else exchange_s
    idle_s = VOTE_S + WHOLE_CALLS * job.layers / job.python_calls
    failure = _whole_failure(job, nccl) if job.workers > 1 else None
    return Cost(
        device_bytes=(16 + width + width / job.workers) * job.model_parameters,
        received_bytes=_received(job, width + 4),
        step_s=_compute_s(job) + _determinism_s(job) + scan_s + unhidden_s + idle_s,
        determinism_s=_determinism_s(job),
        failure=failure,
        loss_s=failure.total_s if failure else None,
    )


def _whole_failure(job: JobSize, nccl: bool) -> Failure:
    return Failure(
        repeated_s=_extra_batches(job) / job.batches * _compute_s(job),
        moving_s=12 * job.model_parameters / _through_hosts(job),
        pinning_s=0.0,
        nccl_s=nccl * (ABORT_S + 2 * _forming_s(job)),
        short_handed_s=_short_handed_s(job),
    )


def _extra_batches(job: JobSize) -> int:
    """Of the busiest survivor."""
    return ceil(job.batches / (job.workers - 1))


def _short_handed_s(job: JobSize) -> float:
    return job.worker_start * _extra_batches(job) / (job.batches + _extra_batches(job))


def _forming_s(job: JobSize) -> float:
    return job.nccl_start * max(1.0, job.workers / 8) ** 0.5


def fsdp(job: JobSize) -> Cost:
    """FSDP2 communicates while it computes: two gathers in bfloat16 and a reduction in float32 for each batch."""
    received = job.batches * _received(job, 8)
    return Cost(
        device_bytes=16 * job.model_parameters / job.workers + memory.BLOCK_WIDTH * job.model_parameters / job.layers,
        received_bytes=received,
        step_s=max(_compute_s(job), received / _between_devices(job)) + _scan_s(job, 28) / job.workers,
    )


def sharded(job: JobSize, *, nccl: bool) -> Cost:
    """The same under ElasWave: snapshots go to the host and to other nodes; with NCCL, behind the next batches."""
    width = memory.sum_width(job.numerics)
    model = _model_size(job)
    shard_bytes = model.state_bytes / job.workers
    copied_bytes = _remote_copies(job) * shard_bytes
    travel_s = shard_bytes / job.pcie + copied_bytes / (min(job.network, job.pcie) if nccl else _through_hosts(job))
    batches_s = _sharded_batches_s(job, width, nccl)
    snapshot_s = max(0.0, travel_s - batches_s) if nccl else travel_s
    scan_s = _scan_s(job, width + 4 + 28 + 16) / job.workers  # sums become gradients; AdamW; digests
    idle_s = SHARDED_VOTES_S + SHARDED_CALLS * job.layers / job.python_calls
    step_s = batches_s + scan_s + snapshot_s + idle_s
    failure = _sharded_failure(job, step_s, nccl) if job.copies and job.workers > 1 else None
    return Cost(
        device_bytes=memory.device_bytes(model, job.workers, job.numerics),
        host_bytes=memory.host_bytes(model, job.workers, _remote_copies(job)),
        received_bytes=job.batches * _received(job, _sent_width(job, width, nccl) + 4) + copied_bytes,
        step_s=step_s,
        snapshot_s=snapshot_s,
        determinism_s=_determinism_s(job),
        failure=failure,
        loss_s=failure.total_s if failure else None,
    )


def _model_size(job: JobSize) -> memory.ModelSize:
    elements = job.model_parameters
    return memory.ModelSize(state_bytes=12 * elements, trained_elements=elements, block_elements=elements / job.layers)


def _remote_copies(job: JobSize) -> int:
    return min(job.copies, job.workers - 1) if job.workers > job.per_node else 0


def _sharded_failure(job: JobSize, step_s: float, nccl: bool) -> Failure:
    """The job reshards twice: each worker collects its new shard on the host, checks its digest, and uploads it."""
    model = _model_size(job)
    survivors = job.workers - 1
    byte_s = 1 / _through_hosts(job) + 1 / job.host_sums + 1 / job.pcie
    reshardings_s = [byte_s * model.state_bytes / shards for shards in (survivors, job.workers)]
    pinned_bytes = memory.host_bytes(model, job.workers, _remote_copies(job))  # by the replacement
    if memory.shards_of_buffers(job.workers) > survivors:
        pinned_bytes += memory.host_bytes(model, survivors, _remote_copies(job))
    has_room = survivors_fit(job)
    return Failure(
        repeated_s=step_s,
        moving_s=sum(reshardings_s),
        pinning_s=pinned_bytes / job.pinning,
        nccl_s=nccl * (ABORT_S + sum(max(0.0, _forming_s(job) - moving_s) for moving_s in reshardings_s)),
        short_handed_s=_short_handed_s(job) if has_room else job.worker_start,
    )


def survivors_fit(job: JobSize) -> bool:
    """Whether a sharded job goes on with one worker less, in place of waiting for the replacement."""
    return memory.device_bytes(_model_size(job), after_loss(job).workers, job.numerics) < job.device_memory


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertTraffic:
    """Bytes that a worker receives in a step for the experts of a model.

    Attributes:
        sharded: if their weights travel, like all others.
        parallel: if the tokens travel, with expert parallelism over all workers.
        equal_at_tokens: tokens of a batch at which both are the same.
    """

    sharded: float
    parallel: float
    equal_at_tokens: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """The routed experts of a model; `routed_elements`: of a token's activations that go to them, in all layers."""

    parameters: float
    trained_parameters: float
    routed_elements: float

    def sharded_bytes(self, workers: float, *, is_exact: bool) -> float:
        """What a worker receives in a batch: two gathers in bfloat16, and a reduction."""
        return (4 * self.parameters + (8 if is_exact else 4) * self.trained_parameters) * (1 - 1 / workers)

    def parallel_bytes(self, workers: int, degree: int, tokens: float) -> float:
        """A token and its gradient go there and back in bfloat16. Workers with the same experts shard them."""
        of_tokens = 4 * 2 * tokens * self.routed_elements * (1 - 1 / degree)
        return of_tokens + self.sharded_bytes(workers / degree, is_exact=False) / degree


def expert_traffic(job: JobSize) -> ExpertTraffic:
    """An expert has three matrices."""
    experts = Experts(
        parameters=job.expert_parameters,
        trained_parameters=job.expert_parameters,
        routed_elements=job.expert_parameters * job.active_share / (3 * job.expert_width),
    )
    return ExpertTraffic(
        sharded=job.batches * experts.sharded_bytes(job.workers, is_exact=job.is_exact),
        parallel=experts.parallel_bytes(job.workers, job.workers, job.tokens),
        equal_at_tokens=experts.sharded_bytes(2, is_exact=job.is_exact) / experts.parallel_bytes(2, 2, 1),
    )


def _sent_width(job: JobSize, width: int, nccl: bool) -> int:
    """Bytes in which a gradient travels: within a node it stays in bfloat16, and its receiver rounds it."""
    return 2 if nccl and job.workers <= job.per_node and job.numerics is not Numerics.FAST else width


def _sharded_batches_s(job: JobSize, width: int, nccl: bool) -> float:
    """Computing, summing and exchanging the batches of a step, with sums of `width` bytes."""
    rounded_width = width if job.is_exact or job.is_compact else 0
    sent_width = _sent_width(job, width, nccl)
    scanned_width = min(rounded_width, sent_width) * job.batches + rounded_width * (job.batches - 1) / job.workers
    compute_s = _compute_s(job) + _determinism_s(job) + _scan_s(job, scanned_width)
    if not nccl:  # the host waits for each exchange
        return compute_s + job.batches * (2 * _exchange_s(job, 2, nccl) + _exchange_s(job, width, nccl, sums=True))
    rate = _between_devices(job)
    beyond_fsdp_s = job.batches * _received(job, max(0, sent_width - 4)) / rate
    return max(compute_s + CONTENTION * beyond_fsdp_s, job.batches * _received(job, sent_width + 4) / rate)


def fits(job: JobSize, cost: Cost) -> bool:
    return cost.device_bytes < job.device_memory and cost.host_bytes <= job.host_memory


def after_loss(job: JobSize) -> JobSize:
    return replace(job, workers=max(1, job.workers - 1))


def workers_needed(job: JobSize) -> int | None:
    """The fewest workers, on whole hosts, that can train the sharded model, also after a loss; None if none can."""
    for workers in range(job.per_node, 1 << 17, job.per_node):
        shrunk = after_loss(replace(job, workers=workers))
        if fits(shrunk, sharded(shrunk, nccl=False)):
            return workers
    return None


def _compute_s(job: JobSize) -> float:
    return 6 * job.active_parameters * job.tokens / job.flops


def _determinism_s(job: JobSize) -> float:
    """Causal attention has seven products of half a sequence for each token; a layer has 12 squares of its width."""
    if job.numerics is Numerics.FAST:
        return 0.0
    width = (job.active_parameters / (12 * job.layers)) ** 0.5
    operations = 7 * min(job.sequence_length, job.tokens / job.batches) * width * job.layers * job.tokens
    return operations * max(0.0, 1 / job.deterministic_flops - 1 / job.attention_flops)


def _unhidden_s(job: JobSize, exchange_s: float) -> float:
    """What isn't hidden of an exchange behind the last backward pass, which is two thirds of a batch."""
    return max(TAIL_S, exchange_s - _compute_s(job) / job.batches * 2 / 3)


def _scan_s(job: JobSize, width: float) -> float:
    """Time of a device to read or write so many bytes for each parameter."""
    return width * job.model_parameters / job.device_speed


def _received(job: JobSize, width: float) -> float:
    """What a worker gets from the others, if all exchange so many bytes for each parameter."""
    return width * job.model_parameters * (1 - 1 / job.workers)


def _between_devices(job: JobSize) -> float:
    return job.nvlink if job.workers <= job.per_node else min(job.nvlink, job.network * job.per_node)


def _through_hosts(job: JobSize) -> float:
    return job.host_reads if job.workers <= job.per_node else min(job.host_reads, job.network)


def _exchange_s(job: JobSize, width: float, nccl: bool, *, sums: bool = False) -> float:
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
