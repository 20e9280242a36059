"""All settings of a job, section by section: key, default, rule, meaning. `Config`, at the end, joins the sections.

A key that the TOML file leaves out has its default. docs/settings.md is generated from this file.
"""

from enum import StrEnum
from itertools import pairwise
from typing import Annotated, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from elaswave.base.spelling import did_you_mean
from elaswave.errors import ConfigError

PositiveInt = Annotated[int, Field(ge=1)]
Count = Annotated[int, Field(ge=0)]
Seconds = Annotated[float, Field(gt=0, le=86_400)]
Share = Annotated[float, Field(ge=0, lt=1)]
Option = bool | int | float | str | tuple[int | float, ...]  # of an optimizer or scheduler


class Section(BaseModel):
    """Base of all sections: frozen, and unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid")


MODELS = ("binary", "encoder", "gpt", "mixer", "perceptron", "transformers")
ENGINE = "deepspeed"
LOOP = "loop"
"""`model.name` in the run folder of a DeepSpeed engine, and of a training loop written by the user."""


class Model(Section):
    """The network that is trained."""

    name: str = "gpt"
    """`gpt`, `encoder` (restores masked tokens), `mixer` and `perceptron` (image classifiers), `binary` (a perceptron
    whose weights are +1 or -1; the fields that act on them are trained), `transformers` (any causal language model of
    that package), or `package.module:Class`."""
    path: str = ""
    """`transformers`: folder with the model's config.json, which sets its sizes, and optionally its weights."""
    layers: PositiveInt = 4
    """Number of blocks."""
    width: PositiveInt = 128
    """Width of the residual stream; a multiple of `heads`."""
    heads: PositiveInt = 4
    """Attention heads per block."""
    sequence_length: PositiveInt = 128
    """Tokens, or pixels, per sample."""
    vocabulary: Annotated[int, Field(ge=256)] = 256
    """Number of token ids or grey values; bytes need 256."""
    dropout: Share = 0.1
    """Probability of zeroing an activation."""
    tied: bool = False
    """`gpt`: share the output matrix with the token embedding; `encoder` always does."""
    patch: PositiveInt = 2
    """`mixer`: side of a patch in pixels."""
    classes: PositiveInt = 10
    """`mixer`, `perceptron`, `binary`: number of classes."""
    anneal_steps: Count = 0
    """`binary`: steps over which the inverse temperature of the weights rises to 10; 0: it stays 1."""
    base: str = ""
    """File of initial weights, as written by `elaswave export`; a class of your own may read any format."""
    adapter_rank: Count = 0
    """Train only low-rank adapters of this rank beside the linear layers of `base`; 0: train all weights."""
    adapter_scale: Annotated[float, Field(gt=0)] = 4.0
    """Factor on the output of the adapters."""
    adapter_hold: Annotated[float, Field(ge=0)] = 0.0
    """Strength of the penalty on adapters that change important weights of `base`; 0: none."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.width % self.heads:
            raise ConfigError("model.width", self.width, f"must be a multiple of model.heads = {self.heads}")
        if self.adapter_rank and not self.base:
            raise ConfigError("model.base", "", "adapters need a file of weights; see `elaswave export`")
        if self.adapter_hold and not self.adapter_rank:
            raise ConfigError("model.adapter_rank", 0, "model.adapter_hold holds adapters; give them a rank")
        if self.base and self.name == "transformers":
            raise ConfigError("model.base", self.base, "leave it out: `transformers` reads weights of its own")
        return self


FILE_SOURCES = ("datasets", "text", "tokens")  # they read `data.path`
SOURCES = (
    "clusters",
    "digits",
    "masked",
    "permuted digits",
    "permuted mnist",
    "rotated mnist",
    "stdlib",
    *FILE_SOURCES,
)


class Switch(Section):
    """A later task: from `step` on, samples come from another source."""

    step: Annotated[int, Field(ge=2)]
    """First step of the task."""
    source: str
    """As `data.source`; samples must have the same shape."""
    path: str = ""
    """As `data.path`."""


class Data(Section):
    """Where samples come from."""

    source: str = "stdlib"
    """`stdlib` (source text of Python's standard library), `text` (files), `tokens` (a .bin memory map of uint16 ids),
    `datasets` (Hugging Face: a folder of `save_to_disk`, or json, csv or parquet files), `masked` (stdlib with masked
    tokens), `digits` (images of scikit-learn), `permuted digits` (the same with permuted pixels), `clusters` (synthetic
    data of the same size), `permuted mnist` and `rotated mnist` (1,000 images of mlxtend for each task), or
    `package.module:Class` of your own, called with the Config."""
    path: str = ""
    """File or folder for `text`, `tokens` and `datasets`."""
    column: str = "text"
    """`datasets`: column with the text, or with lists of token ids."""
    tokenizer: str = ""
    """`text`, `datasets`: a tokenizer.json of Hugging Face `tokenizers`; without one, bytes are tokens."""
    encoding: Annotated[str, Field(repr=False)] = ""  # keeps the repr of earlier releases
    """`text`, `datasets`: encoding of files that are not UTF-8 and declare none, such as `cp1252`; UTF-16 is detected.
    `binary`: train on the raw bytes of the files; only without a tokenizer."""
    switches: tuple[Switch, ...] = ()
    """Later tasks, in order of their first steps; each starts at the beginning of its data."""

    @model_validator(mode="after")
    def _check_sources(self) -> Self:
        sources = [("data", self.source, self.path)]
        sources += [(f"data.switches.{n}", switch.source, switch.path) for n, switch in enumerate(self.switches)]
        for key, source, path in sources:
            if source not in SOURCES and ":" not in source:
                remedy = f"{did_you_mean(source, SOURCES)}use one of {', '.join(SOURCES)}, or package.module:Class"
                raise ConfigError(f"{key}.source", source, remedy)
            if source in FILE_SOURCES and not path:
                raise ConfigError(f"{key}.path", "", f"{key}.source = '{source}' needs a path")
        steps = [switch.step for switch in self.switches]
        if steps != sorted(set(steps)):
            raise ConfigError("data.switches", steps, "give the first steps of the tasks in ascending order")
        return self


ENDLESS = 10**9  # `training.steps` of a run that ends with its data, or when its script leaves the loop


class Numerics(StrEnum):
    EXACT = "exact"
    COMPACT = "compact"
    FAST = "fast"


class Precision(StrEnum):  # of activations; weights, sums and optimizer state are at least float32
    FP32 = "fp32"
    BF16 = "bf16"


class Denormals(StrEnum):
    AUTO = "auto"
    FLUSH = "flush"
    KEEP = "keep"


DENORMALS_MARK = "denormals"  # key in the parameter groups of an optimizer whose run flushes denormals to zero


class Training(Section):
    """Steps, batch sizes and arithmetic."""

    steps: PositiveInt = 100
    """Optimizer steps of the whole run."""
    train_batch_size: PositiveInt = 16
    """Samples per step over the whole job; stays the same when workers join or leave."""
    micro_batch_size: PositiveInt = 2
    """Samples per micro-batch, the unit of work that is distributed; its shape never changes."""
    device: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]*$", repr=False)] = "auto"  # see `Data.encoding`
    """`auto` uses the host's accelerator, or the CPU where there is none; or `cpu`, `cuda` or another device type of
    torch. A worker uses the device with its local rank; `CUDA_VISIBLE_DEVICES` selects the available ones."""
    seed: int = 7
    """Seed of initialisation, data order and dropout."""
    numerics: Numerics = Numerics.EXACT
    """`exact` (bitwise reproducible on any number of workers); `compact`, which is reproducible, too, but gives sums of
    a loop of your own 32 bits in place of 64: half the memory on a GPU, and half the traffic; or `fast`, which also
    leaves a GPU's kernels to the script. Part of the run's identity."""
    clip_norm: Annotated[float, Field(ge=0)] = 1.0
    """Largest gradient norm; 0 disables clipping."""
    precision: Precision = Precision.FP32
    """`fp32` or `bf16`; part of the run's identity."""
    denormals: Annotated[Denormals, Field(repr=False)] = Denormals.AUTO  # see `Data.encoding`
    """Denormals are numbers so close to zero that they lose digits; some CPUs are slow with them. `flush` sets them to
    zero, `keep` does not. `auto` is `flush` in a new run; a resumed run follows its checkpoint, which means
    `keep` where a release without this setting wrote it. Part of the run's identity."""
    activation_checkpointing: bool = False
    """Keep only the inputs of layers, and recompute other activations in the backward pass."""
    threads: PositiveInt = 1
    """Torch threads per worker; fixed, because their number changes the bits."""

    @model_validator(mode="after")
    def _check_batch(self) -> Self:
        if self.train_batch_size % self.micro_batch_size:
            remedy = f"must be a multiple of training.micro_batch_size = {self.micro_batch_size}"
            raise ConfigError("training.train_batch_size", self.train_batch_size, remedy)
        return self


OPTIMIZERS = ("adamw", "classp", "ewc", "fields", "sgd")


class Rates(StrEnum):  # after the warm-up
    COSINE = "cosine"
    CONSTANT = "constant"


class Decay(StrEnum):
    MATRICES = "matrices"
    ALL = "all"


class Optimizer(Section):
    """The update rule and its learning-rate schedule.

    A script that creates its own optimizer may read any of these keys. Only `warmup_steps`, `schedule`, `min_lr` and
    `scheduler` change the learning rates of such an optimizer, and only if they are set; see docs/optimizers.md.
    """

    name: str = "adamw"
    """`adamw`, `sgd`, `classp` (the more a weight has been used, the less it moves), `ewc` (elastic weight
    consolidation), `fields` (for binary weights), or `module:Class` of any elementwise torch.optim.Optimizer."""
    options: dict[str, Option] = Field(default_factory=dict)
    """Further arguments of the optimizer, by their names in its class."""
    schedule: Rates = Rates.COSINE
    """`cosine` or `constant`."""
    scheduler: str = ""
    """Replaces `schedule`: `module:Class` of a scheduler of torch or DeepSpeed; it starts at `lr`."""
    scheduler_options: dict[str, Option] = Field(default_factory=dict)
    """Arguments of the scheduler, beside the optimizer."""
    lr: Annotated[float, Field(gt=0)] = 3e-3
    """Peak learning rate."""
    min_lr: Annotated[float, Field(ge=0)] = 3e-4
    """Learning rate at the end of the cosine; if `lr` is below 3e-4, the default is a tenth of it."""
    warmup_steps: Count = 5
    """Steps of linear warm-up; the default is at most `training.steps`."""
    beta1: Share = 0.9
    """`adamw`: decay of the first moment."""
    beta2: Share = 0.95
    """`adamw`: decay of the second moment."""
    eps: Annotated[float, Field(gt=0)] = 1e-8
    """`adamw`: added to the root of the second moment."""
    weight_decay: Annotated[float, Field(ge=0)] = 0.1
    """`adamw`: decoupled weight decay."""
    decay: Decay = Decay.MATRICES
    """Parameters that weight decay applies to: `matrices` (no vectors such as biases) or `all`."""

    @model_validator(mode="after")
    def _check_rates(self) -> Self:
        if self.schedule is Rates.COSINE and "min_lr" not in self.model_fields_set and self.min_lr > self.lr:
            self.__dict__["min_lr"] = self.lr / 10  # remains a default: not added to the fields that were set
        if self.schedule is Rates.COSINE and self.min_lr > self.lr:
            raise ConfigError("optimizer.min_lr", self.min_lr, f"must not exceed optimizer.lr = {self.lr}")
        return self


class Schedule(StrEnum):
    """Order of forward and backward passes in a pipeline.

    `gpipe`: all forward passes first (https://arxiv.org/abs/1811.06965). `1f1b`: alternating, which holds fewer
    activations (https://arxiv.org/abs/2104.04473). `1f1b-split`: as 1f1b, with gradients of weights computed in idle
    time (https://arxiv.org/abs/2401.10241).
    """

    GPIPE = "gpipe"
    ONE_F_ONE_B = "1f1b"
    SPLIT = "1f1b-split"


class ZeroLayout(StrEnum):
    INTERLEAVED = "interleaved"
    CONTIGUOUS = "contiguous"


class Parallelism(Section):
    """How layers, micro-batches and optimizer state are distributed over workers."""

    stages: PositiveInt = 1
    """Pipeline stages P; the worker of rank r computes stage r % P. Workers of one stage share its micro-batches."""
    virtual_stages: PositiveInt = 1
    """Model chunks V per stage: of P * V chunks in order, stage c % P computes chunk c."""
    schedule: Schedule = Schedule.ONE_F_ONE_B
    """`gpipe`, `1f1b` or `1f1b-split`."""
    fluid: bool = False
    """Choose stage boundaries per replica and micro-batch, so that replicas with fewer workers finish at the same time;
    layers at a boundary are held twice."""
    zero_layout: ZeroLayout = ZeroLayout.INTERLEAVED
    """Sharding of the optimizer state: `interleaved` (every layer over all workers of its stage) or `contiguous` (one
    flat buffer)."""

    @model_validator(mode="after")
    def _check_single_stage(self) -> Self:
        if self.virtual_stages > 1 and self.stages == 1:
            remedy = "needs parallelism.stages > 1; one stage computes all layers at once"
            raise ConfigError("parallelism.virtual_stages", self.virtual_stages, remedy)
        if self.fluid and self.stages == 1:
            remedy = "needs parallelism.stages > 1; with one stage there is nothing to cut"
            raise ConfigError("parallelism.fluid", True, remedy)
        return self


class PolicyName(StrEnum):  # the recovery is the same for all, and no step is lost
    ELASWAVE = "elaswave"
    TORCHFT = "torchft"
    RECYCLE = "recycle"
    OOBLECK = "oobleck"
    RESTART = "restart"


class Planner(Section):
    """How work is distributed after a change of membership, and when a worker counts as slow."""

    policy: PolicyName = PolicyName.ELASWAVE
    """`elaswave`; or, for comparison, the decisions of `torchft`, `recycle` (with its split backward), `oobleck` or
    `restart`. Policies that need whole replicas leave other workers idle, and end the job when no replica is whole."""
    measure_steps: Count = 8
    """Steps between exchanges of measured layer times, which later plans use; 0: never."""
    slow_factor: Annotated[float, Field(gt=1, le=100)] = 1.5
    """A worker is slow when it takes this many times as long as its peers for the same work."""
    cleared_factor: Annotated[float, Field(gt=1, le=100)] = 1.2
    """A slow worker counts as normal again below this factor."""
    slow_reports: PositiveInt = 3
    """Consecutive measurements that must agree before a worker counts as slow."""
    layers_gib: Annotated[float, Field(ge=0)] = 0.0
    """Memory limit for the layers of one worker, at 16 bytes per parameter for weights and gradient sums; shards and
    copies of the optimizer state are extra. 0: no limit."""
    relieve: bool = True
    """Replace a slow worker by a spare of its node if the run then ends sooner; once per rank."""

    @model_validator(mode="after")
    def _check_factors(self) -> Self:
        if self.cleared_factor > self.slow_factor:
            remedy = f"must not exceed planner.slow_factor = {self.slow_factor}"
            raise ConfigError("planner.cleared_factor", self.cleared_factor, remedy)
        return self


class Transport(StrEnum):
    """How bulk data travels between workers.

    `auto`: on one host, workers read each other's memory if the kernel permits it, and use unix sockets otherwise;
    between hosts, TCP. `shm`: unix sockets on one host only. `tcp`: TCP only.
    """

    AUTO = "auto"
    SHM = "shm"
    TCP = "tcp"


class Collectives(StrEnum):
    """`links`: the permanent connections between workers, which take over from a process group when one is lost."""

    AUTO = "auto"
    LINKS = "links"
    NCCL = "nccl"
    GLOO = "gloo"


class ScriptState(StrEnum):
    SHARE = "share"
    NAME = "name"
    OFF = "off"


class Elasticity(Section):
    """Failure detection, replacement of workers, and connections. Timeouts are ordered: heartbeat < suspicion <
    collective."""

    min_workers: PositiveInt = 1
    """The job pauses while it has fewer live workers."""
    wait_for_workers_s: Seconds = 120.0
    """How long a paused or starting job waits for missing workers before it gives up. Time in which all of them run,
    and download or load something before the first step, doesn't count: see `start_timeout_s`."""
    rejoin_timeout_s: Annotated[Seconds, Field(repr=False)] = 1800.0
    """How long a node that was cut off from the others keeps trying to join its job again."""
    heartbeat_s: Seconds = 0.2
    """Interval between heartbeats."""
    suspicion_s: Seconds = 2.0
    """A worker or node that is silent for this long counts as dead (the lease)."""
    hang_factor: Annotated[float, Field(ge=0)] = 10.0
    """Replace a worker that blocks others without progress for this many step times; 0 disables. The limit is three
    quarters of `collective_timeout_s` for a first step, a recovery, a checkpoint, an evaluation, and all of the
    script's code between two steps. In a loop of your own it is so, too, for a wait for a batch of the loader, the
    first batch of each of the first eight shapes, and the only worker that has the state."""
    hang_s: Seconds = 10.0
    """Lower bound of that limit; capped at three quarters of `collective_timeout_s`."""
    tries: Count = 20
    """End the job when workers are lost in the same step this many times in a row: the step itself kills or hangs them.
    0: no limit. An exception that repeats ends the job sooner."""
    collective_timeout_s: Seconds = 600.0
    """Longest wait inside one communication; must exceed the slowest first step."""
    start_timeout_s: Seconds = 1800.0
    """How long workers may take from the start of their processes to their first step: for imports, downloads,
    preparing data and loading a model."""
    leave_timeout_s: Seconds = 20.0
    """How long a planned leave may take before the worker is killed."""
    leave_status: Annotated[int, Field(ge=0, le=255, repr=False)] = 0
    """Exit status of an agent whose node leaves a job that continues. A Kubernetes Job treats 0 as success and starts
    no replacement pod."""
    stop_together: Annotated[bool, Field(repr=False)] = False
    """A signal or notice to one node stops the whole job, which saves its step: for schedulers that start all nodes
    again when one is lost. Otherwise only that node leaves."""
    spot_cloud: Annotated[Literal["", "aws", "gcp", "azure"], Field(repr=False)] = ""
    """`aws`, `gcp` or `azure`: every second, ask this cloud whether it is about to take the machine back, and treat
    that like SIGTERM. Empty: ask nobody."""
    metadata_url: Annotated[str, Field(pattern=r"^http://[\w.-]+(:\d{1,5})?$", repr=False)] = "http://169.254.169.254"
    """Where that cloud's metadata service answers."""
    young_s: Annotated[float, Field(ge=0)] = 30.0
    """Crash-loop protection: after four workers in a row are lost within this time of joining, the next replacement is
    delayed by 2 s, then twice as long each time, up to a minute. 0 disables. No delay applies while the job is paused
    for lack of workers."""
    background_migration: bool = True
    """Move optimizer state to its new layout while training continues; false: finish the move first."""
    spares: Count = 1
    """Spare processes per node, which join within a fraction of a second. Each has its own model and data set."""
    transport: Transport = Transport.AUTO
    """`auto`, `shm` or `tcp`."""
    collectives: Annotated[Collectives, Field(repr=False)] = Collectives.AUTO  # see `Data.encoding`
    """What carries gradients and weights: `links`, `nccl` (between CUDA devices) or `gloo`; `auto`: `nccl` where each
    worker has a GPU of its own, or else `links`. The bits are the same."""
    script_state: Annotated[ScriptState, Field(repr=False)] = ScriptState.SHARE
    """New workers and resumed runs live through the past steps of your script; then its variables are compared. `share`
    gives them those that differ, `name` only names these, `off` leaves out the steps and the comparison."""
    bind: str = "127.0.0.1"
    """Address on which this node listens."""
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


class SnapshotMode(StrEnum):
    STATE = "state"
    GRADIENT = "gradient"


class Snapshot(Section):
    """Copies of the optimizer state in the memory of neighbours, updated every step."""

    copies: Count = 2
    """Neighbours that hold a copy of each shard: this many workers may die at once without loss."""
    mode: SnapshotMode = SnapshotMode.STATE
    """What neighbours bring their copies up to date with: `state`, or `gradient` (they repeat the optimizer step)."""
    verify: bool = True
    """Compare digests of the state between workers, in every step and before a recovered job resumes."""
    verify_weights: bool = True
    """Compare digests of the weights that each step was computed with; costs one pass over them."""
    scrub_steps: Count = 8
    """Steps between checks of the copies against the digests of their owners; 0: never."""


class Checkpoint(Section):
    """The whole state on disk."""

    every_steps: Count = 0
    """Steps between checkpoints; another one follows the last step. 0: write none."""
    keep: PositiveInt = 2
    """Number of checkpoints to keep."""
    folder: str = ""
    """Shared storage if the job spans hosts, or a URL such as `s3://bucket/run`. Empty: `checkpoints` in the run
    folder."""
    resume: str = ""
    """Checkpoint to start from, or a run folder, for its newest; written by any number of workers. `auto`: the newest
    of this job, if there is one, so that the same command starts and resumes a run."""


class DvfsBackend(StrEnum):
    OFF = "off"
    SIMULATED = "simulated"
    NVML = "nvml"
    CPUFREQ = "cpufreq"


class Dvfs(Section):
    """Device clocks, chosen with every plan: raised on the workers that others wait for, lowered on those that wait.
    Clocks never change the bits.

    At clock f = x * nominal, work of t seconds takes t * (1 - compute_share + compute_share / x), and a busy device
    draws static_w + dynamic_w * x * v(x)**2. The voltage v falls linearly from 1 at the nominal clock to knee_voltage
    at x = knee, and is constant below.
    """

    backend: DvfsBackend = DvfsBackend.OFF
    """`off`, `simulated` (sets no clock, models energy), `nvml` or `cpufreq`."""
    nominal_mhz: Count = 0
    """Reference clock of all values below; 0: the device's current one (simulated: 1000)."""
    min_mhz: Count = 0
    """Lowest clock to set; 0: the device's own limit (simulated: half of the nominal clock)."""
    max_mhz: Count = 0
    """Highest clock to set; 0: the device's own limit (simulated: 1.2 times the nominal clock)."""
    boost: Annotated[float, Field(ge=1, le=2)] = 1.1
    """Highest clock for the slowest workers, as a multiple of the nominal one; 1 never raises a clock."""
    tolerance: Annotated[float, Field(ge=0, le=0.2)] = 0.0
    """Accepted increase of the step time, as a share, in exchange for lower clocks."""
    compute_share: Annotated[float, Field(gt=0, le=1)] = 0.9
    """Share of the time at the nominal clock that scales with the clock; the rest is spent on memory."""
    static_w: Annotated[float, Field(ge=0)] = 100.0
    """Power at any clock, also while idle."""
    dynamic_w: Annotated[float, Field(gt=0)] = 300.0
    """Additional power when computing at the nominal clock."""
    knee: Annotated[float, Field(gt=0, lt=1)] = 0.625
    """Clock, as a share of the nominal one, below which the voltage is constant."""
    knee_voltage: Annotated[float, Field(gt=0, le=1)] = 0.7
    """Voltage there, as a share of that at the nominal clock."""
    simulated_caps: Annotated[str, Field(pattern=r"^(\d+:\d+(,\d+:\d+)*)?$")] = ""
    """Simulated thermal limits as rank and highest clock, such as `2:900,3:0`; 0: the device rejects every request."""

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        """Clocks in ascending order; those that are 0 are known only once the device is."""
        clocks = [(key, getattr(self, key)) for key in ("min_mhz", "nominal_mhz", "max_mhz")]
        for (key, mhz), (above, limit) in pairwise([(key, mhz) for key, mhz in clocks if mhz]):
            if mhz > limit:
                raise ConfigError(f"dvfs.{key}", mhz, f"must not exceed dvfs.{above} = {limit}")
        return self


class Run(Section):
    """The run folder, progress and trackers."""

    name: str = "run"
    """Part of the folder's name."""
    folder: str = "runs"
    """Parent of all run folders; shared storage if the job spans hosts."""
    progress: bool = True
    """Show progress."""
    detailed_steps: Annotated[Count, Field(repr=False)] = 1000  # see `Data.encoding`
    """Write the time of every part of a step for this many steps; after that, only around changes of membership, and
    for one step in a hundred."""
    loggers: tuple[str, ...] = ()
    """Trackers: `package.module:name` of a function that creates an object with `log(values, step=...)`."""
    callbacks: tuple[str, ...] = ()
    """`package.module:Class` with methods such as `on_step_committed(event)` and `on_recovery(event)`."""
    tensorboard: bool = False
    """Write scalars for TensorBoard into the run folder."""
    opentelemetry: bool = False
    """Export steps and recoveries as OpenTelemetry spans, to the target in the OTEL_* environment variables."""


class Config(Section):
    """Everything a run depends on."""

    model: Model = Model()
    data: Data = Data()
    training: Training = Training()
    optimizer: Optimizer = Optimizer()
    parallelism: Parallelism = Parallelism()
    planner: Planner = Planner()
    elasticity: Elasticity = Elasticity()
    snapshot: Snapshot = Snapshot()
    checkpoint: Checkpoint = Checkpoint()
    dvfs: Dvfs = Dvfs()
    run: Run = Run()

    @property
    def micro_batches(self) -> int:
        """Micro-batches per step over the whole job."""
        return self.training.train_batch_size // self.training.micro_batch_size

    @model_validator(mode="after")
    def _check_sections(self) -> Self:
        steps = self.training.steps  # nothing may begin or end after the last one
        if self.data.switches and self.data.switches[-1].step > steps:
            remedy = f"begins after the last step; raise training.steps = {steps}"
            raise ConfigError("data.switches", self.data.switches[-1].step, remedy)
        ends = self.optimizer.options.get("task_ends", ())
        if isinstance(ends, tuple) and any(end > steps for end in ends):
            remedy = f"a task would end after the last step; training.steps = {steps}"
            raise ConfigError("optimizer.options.task_ends", list(ends), remedy)
        if self.optimizer.warmup_steps > steps and "warmup_steps" not in self.optimizer.model_fields_set:
            shorter = self.optimizer.model_copy()
            shorter.__dict__["warmup_steps"] = steps  # remains a default: not added to the fields that were set
            self.__dict__["optimizer"] = shorter
        if self.optimizer.warmup_steps > steps:
            remedy = f"must not exceed training.steps = {steps}"
            raise ConfigError("optimizer.warmup_steps", self.optimizer.warmup_steps, remedy)
        # the optimizer of binary weights needs their temperature
        of_optimizer = self.optimizer.options.get("anneal_steps", 0)
        of_model = self.model.anneal_steps
        if self.optimizer.name == "fields" and of_optimizer != of_model:
            raise ConfigError(
                "optimizer.options.anneal_steps", of_optimizer, f"must be model.anneal_steps = {of_model}"
            )
        # a step must have work for the fewest workers, in pieces that the policy can plan
        stages = self.parallelism.stages
        virtual_stages = self.parallelism.virtual_stages
        if self.micro_batches * stages < self.elasticity.min_workers:
            remedy = f"a step has only {self.micro_batches} micro-batches for each of {stages} stages; "
            remedy += "raise training.train_batch_size"
            raise ConfigError("elasticity.min_workers", self.elasticity.min_workers, remedy)
        if virtual_stages > 1 and self.planner.policy is not PolicyName.ELASWAVE:
            remedy = f"plans whole stages: use parallelism.virtual_stages = 1 in place of {virtual_stages}"
            raise ConfigError("planner.policy", str(self.planner.policy), remedy)
        return self
