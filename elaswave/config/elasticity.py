"""Settings of failure detection, replacement of workers, and connections."""

from enum import StrEnum
from typing import Annotated, ClassVar, Literal, Self

from pydantic import Field, model_validator

from elaswave.config.section import OF_AGENT, Count, PositiveInt, Seconds, Section
from elaswave.errors import ConfigError


class Transport(StrEnum):
    """How bulk data travels between workers.

    `auto`: on one host, workers read each other's memory if the kernel permits it, and use unix sockets otherwise;
    between hosts, TCP. `shm`: unix sockets on one host only. `tcp`: TCP only.
    """

    AUTO = "auto"
    SHM = "shm"
    TCP = "tcp"


class Collectives(StrEnum):
    """The collective backend.

    `links` is the built-in transport: the permanent connections between workers, which take over from a process group
    after a failure.
    """

    AUTO = "auto"
    LINKS = "links"
    NCCL = "nccl"
    GLOO = "gloo"


class ScriptState(StrEnum):
    SHARE = "share"
    REPLAY = "replay"
    NAME = "name"
    OFF = "off"
    EXPLICIT = "explicit"

    @property
    def is_off(self) -> bool:
        """Whether a new worker gets only what was given to `job.keep`."""
        return self in (ScriptState.OFF, ScriptState.EXPLICIT)


class Elasticity(Section):
    """Failure detection, replacement of workers, and the network. Timeouts must be ordered: heartbeat < suspicion <
    collective."""

    read_by: ClassVar = OF_AGENT

    min_workers: PositiveInt = 1
    """The job pauses while it has fewer live workers."""
    wait_for_workers_s: Seconds = 120.0
    """How long a paused or starting job waits for missing workers."""
    rejoin_timeout_s: Seconds = 1800.0
    """How long a partitioned node keeps trying to rejoin its job."""
    heartbeat_s: Seconds = 0.2
    """Interval between heartbeats."""
    suspicion_s: Seconds = 2.0
    """A worker or node that is silent for this long counts as dead."""
    hang_factor: Annotated[float, Field(ge=0)] = 10.0
    """Replace a worker that [blocks others](troubleshooting.md#hangs) for this many step times; 0 disables."""
    hang_s: Seconds = 10.0
    """Lower bound of the time limit that `hang_factor` gives."""
    on_hang: Literal["auto", "replace", "warn"] = "auto"
    """`replace` a worker that hangs, or only `warn`. `auto` replaces it, except in a script whose processes all
    restart."""
    tries: Count = 20
    """End the job after this many consecutive failures in the same step; 0: no limit. A repeating exception ends it
    sooner."""
    collective_timeout_s: Seconds = 600.0
    """Timeout of one collective; must exceed the slowest first step."""
    start_timeout_s: Seconds = 1800.0
    """Timeout from the start of a worker's process to its first step: for imports, downloads, data and the model."""
    leave_timeout_s: Seconds = 20.0
    """How long a stop or planned leave may take. It gets more if `notice_s` is longer, or if steps and checkpoints need
    it."""
    notice_s: Annotated[float, Field(ge=0, le=86_400)] = 0.0
    """How long the scheduler waits [between its signal and SIGKILL](checkpoints.md#time-to-save). 0: unknown, or the
    notice of `spot_cloud`."""
    leave_status: Annotated[int, Field(ge=0, le=255)] = 0
    """Exit status of an agent whose node leaves a job that continues. A Kubernetes Job treats 0 as success and starts
    no replacement pod."""
    stop_together: bool = False
    """A signal or notice to one node stops the whole job, which saves its step: for schedulers that start all nodes
    again when one fails. Otherwise only that node leaves."""
    spot_cloud: Literal["", "aws", "gcp", "azure"] = ""
    """`aws`, `gcp` or `azure`: every second, ask this cloud whether it is about to take the machine back, and treat
    that like SIGTERM. Empty: ask nobody."""
    metadata_url: Annotated[str, Field(pattern=r"^http://[\w.-]+(:\d{1,5})?$")] = "http://169.254.169.254"
    """URL of the metadata service of `spot_cloud`."""
    young_s: Annotated[float, Field(ge=0)] = 30.0
    """After four workers in a row fail within this time of joining, replacements back off, up to a minute. 0
    disables."""
    background_migration: bool = True
    """Migrate optimizer state to its new layout asynchronously, while training continues."""
    spares: Count = 1
    """Hot standby processes per node. Each has its own model and data set."""
    transport: Transport = Transport.AUTO
    """The built-in transport: `auto`, `shm` (shared memory) or `tcp`."""
    collectives: Collectives = Collectives.AUTO
    """The [collective backend](devices.md#exchange-of-gradients-and-weights): `auto`, `links` (the built-in transport),
    `nccl` or `gloo`."""
    script_state: ScriptState = ScriptState.SHARE
    """How new workers and resumed runs get the script's variables. `share` [replays](replacements.md#the-replay) only
    the steps that changed objects, and `replay` all; both send the values that differ. With `name`, a replacement
    replays every step, and reports such values, but doesn't correct them. `off` neither replays nor compares.
    `explicit` also [never inspects the script](patches.md#one-switch)."""
    rank_stand_ins: bool = False
    """Let another rank's value [stand in](replacements.md#results-that-affect-the-training) for a missing one in a
    framework's collectives, whose results are then inexact."""
    may_lose: tuple[str, ...] = ()
    """Variables and buffers that [a failure may lose](replacements.md#variables-that-a-failure-would-lose), as a
    refusal names them; `*` is all."""
    recheck: Annotated[float, Field(ge=0, le=1)] = 0.01
    """Share of batches that a second worker recomputes, to detect
    [silent data corruption](guarantees.md#silent-data-corruption). The default applies only on CPUs, and not to a
    framework's unedited script."""
    bind: str = "127.0.0.1"
    """Address on which this node listens. Unless you set it, a job with several hosts
    [chooses one](running.md#which-network-the-workers-use)."""
    monitor: Annotated[str, Field(pattern=r"^(\S+:\d{1,5})?$")] = ""
    """HOST:PORT at which one agent per host serves the run as a web page, with metrics for Prometheus; empty: none."""
    tls_certificate: str = ""
    """PEM file: encrypt connections between nodes with TLS 1.3. Every node needs a certificate, shared or its own."""
    tls_key: str = ""
    """PEM file with the key of the certificate; only its owner may have read access."""
    tls_authority: str = ""
    """PEM file: also verify the certificates of other nodes against it. Without it, the job's secret authenticates
    nodes."""

    @model_validator(mode="after")
    def _check_timeouts(self) -> Self:
        """Raise ConfigError if the timeouts are not in order, or the TLS settings are incomplete."""
        if self.heartbeat_s * 2 > self.suspicion_s:
            remedy = f"must be at most half of elasticity.suspicion_s = {self.suspicion_s}"
            raise ConfigError("elasticity.heartbeat_s", self.heartbeat_s, remedy)
        if self.suspicion_s >= self.collective_timeout_s:
            remedy = f"must be below elasticity.collective_timeout_s = {self.collective_timeout_s}"
            raise ConfigError("elasticity.suspicion_s", self.suspicion_s, remedy)
        if self.tls_certificate and not self.tls_key:
            raise ConfigError("elasticity.tls_key", "", "name the key that goes with elasticity.tls_certificate")
        for key in ("tls_key", "tls_authority"):
            if getattr(self, key) and not self.tls_certificate:
                raise ConfigError(f"elasticity.{key}", getattr(self, key), "needs elasticity.tls_certificate")
        return self
