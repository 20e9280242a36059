"""The contenders in the comparison of recoveries: what each does when a worker fails, and with which settings."""

import json
import shutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from elaswave.config import Config
from elaswave.errors import BenchError
from elaswave.lab.bench import train
from elaswave.lab.bench.harness import jobs
from elaswave.lab.bench.harness.jobs import FaultKind, InjectedFault, LoggedJob, Processes, RecoveryCost
from elaswave.lab.bench.workloads import fine_tuning, sizes
from elaswave.lab.bench.workloads.sizes import STATE_BYTES, WEIGHT_BYTES
from elaswave.launch.launch_settings import SPARES_VARIABLE, free_port
from elaswave.reports.mttr import recoveries
from elaswave.reports.runs import read_history
from elaswave.run import run_folder
from elaswave.run.event_fields import FaultInjected
from elaswave.run.event_files import JsonlSink
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind, Recorder
from elaswave.run.run_folder import EVENTS_FOLDER


class ElasWaveJob(LoggedJob):
    """A program in a job of ElasWave, of one torchrun or two, with as many warm spares as the config says."""

    kinds_with_replacement = (*jobs.KINDS_WITH_REPLACEMENT, FaultKind.HANG)
    # The first steps are neither typical, nor a cost of the fault: 1, 2, 4 and 8 have extra checks, and a pipeline's
    # standby allocates its pages meanwhile. Taken for healthy, they would make the time lost look shorter.
    FIRST_STEPS = 8
    fewest_warm_steps = FIRST_STEPS + 3

    def __init__(self, config: Config, workers: int, program: str) -> None:
        """Describe a job under ElasWave whose workers run the training `program`, without starting it."""
        super().__init__(config, workers, program)
        self._rendezvous = list[str]()
        self._nodes = 1
        self._epochs = dict[int, int]()  # by rank: the view number of its last commit
        self._num_ready_standbys = 0  # how many standbys have become ready

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        """Start the job on one torchrun, or on two if the fault to be injected kills a whole node."""
        half = self._workers // 2
        self._nodes = 2 if fault_kind in jobs.NODE_FAULTS else 1
        counts = [half, self._workers - half] if self._nodes > 1 else [self._workers]
        self._rendezvous = jobs.rendezvous(free_port(), "bench", f"{self._nodes}:{self._nodes + 1}")
        self._read_events_from(processes.folder / "runs" / "latest")
        for number, workers in enumerate(counts):
            self._start_node(processes, number, workers)

    def _start_node(self, processes: Processes, number: int, workers: int) -> None:
        variables = {SPARES_VARIABLE: str(self._config.elasticity.spares)}
        variables[run_folder.PARENT_VARIABLE] = str(processes.folder / "runs")
        self._launch(processes, f"torchrun-{number}", workers, self._rendezvous, variables)

    def _observe(self, event: RawEvent) -> None:
        """Record a job's event: count standbys that become ready, and note commits and whether they had extra checks.

        A rank's first commit after a change of membership counts as begun at its end, so that it can be the first step
        after a fault.
        """
        self._num_ready_standbys += event["kind"] == Kind.SPARE and event["what"] == "ready"
        if event["kind"] == Kind.STEP_COMMITTED:
            is_same_epoch = self._epochs.get(event["rank"]) == event["epoch"]
            self._epochs[event["rank"]] = event["epoch"]
            # what survivors had computed of the step that was hit is kept: it goes on with the new view
            super()._observe(event if is_same_epoch else {**event, "step_s": 0.0})
            has_checks = bool(event.get("rechecked")) or event["step"].bit_count() == 1  # steps 1, 2, 4, 8, ...
            self._commits[-1] = replace(self._commits[-1], has_checks=has_checks or event["step"] <= self.FIRST_STEPS)

    def ready(self) -> bool:
        return self._num_ready_standbys >= self._nodes * self._config.elasticity.spares

    def inject(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> InjectedFault:
        """Inject the fault, after writing it to the run's events, so that the run's report knows its time."""
        recorder = Recorder((JsonlSink(self.folder, node_id="bench"),))
        step = max(commit.step for commit in self.commits()) + 1
        for slot, pid in pids.items():
            recorder.emit(FaultInjected, what=str(fault_kind), target_rank=slot, target_pid=pid, step=step, phase=None)
        recorder.close()
        return super().inject(processes, fault_kind, pids)

    def recovery_cost(self, processes: Processes, fault: InjectedFault) -> RecoveryCost | None:
        """Return the cost of the fault, with the recovery's phases from the run's report; None until it is over."""
        cost = super().recovery_cost(processes, fault)
        if cost is None:
            return None
        reported = [
            recovery for recovery in recoveries(read_history(self.folder)) if {*fault.pids} & {*recovery.lost_ranks}
        ]
        return replace(cost, phases_s={**reported[-1].phases_s, "redo": reported[-1].redo_s or 0.0} if reported else {})


# Plain torchrun: when a worker dies all are started again, and load the newest checkpoint. Also with DeepSpeed, FSDP2.
#
# Each restart needs a store of its own (TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1): with torch's default and gloo, restarted
# workers find addresses of dead ones (pytorch/pytorch#135712).

HANG_S = 10
COLLECTIVE_S = 120
"""Timeouts of the process group: `HANG_S` where a worker hangs, else `COLLECTIVE_S`. Survivors learn of a hang only by
the timeout; torch's default is 30 minutes."""


class RestartJob(LoggedJob):
    """A job under plain torchrun, which restarts all workers after a failure. `program` names the program they run.

    It has one torchrun, or two that meet at the store of the first.
    """

    kinds_with_replacement = (*jobs.KINDS_WITH_REPLACEMENT, FaultKind.HANG)

    def __init__(self, config: Config, workers: int, every_steps: int, program: str = "restart") -> None:
        """Describe a job that saves every `every_steps` steps, without starting it."""
        super().__init__(config, workers, program)
        self._rendezvous = list[str]()
        self._worker_options["every_steps"] = every_steps

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        """Start the job with the nodes, rendezvous and collective timeout that the fault to be injected needs."""
        self._read_events_from(processes.folder)
        self._worker_options["timeout_ms"] = 1000 * (HANG_S if fault_kind is FaultKind.HANG else COLLECTIVE_S)
        nodes = 2 if fault_kind in jobs.NODE_FAULTS else 1
        if nodes > 1 or fault_kind is FaultKind.JOIN:
            self._rendezvous = [
                f"--nnodes={nodes}:{nodes + 1}" if fault_kind is FaultKind.JOIN else f"--nnodes=1:{nodes}",
                "--rdzv-backend=c10d",
                f"--rdzv-endpoint=127.0.0.1:{free_port()}",
                "--rdzv-id=restart",
                "--local-addr=127.0.0.1",
            ]
        for number in range(nodes):
            self._start_node(processes, number, self._workers // nodes)

    def _start_node(self, processes: Processes, number: int, workers: int) -> None:
        """Start the torchrun of node `number`, with `workers` workers and a new store for each restart."""
        options = list(self._rendezvous)
        if options:  # pin the store to node 0: no agent survives the death of its host
            options.append(f"--rdzv-conf=last_call_timeout=2,keep_alive_interval=1,is_host={int(number == 0)}")
        variables = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        self._launch(processes, f"torchrun-{number}", workers, options, variables)

    def _end_nodes(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> float:
        """SIGKILL the second torchrun for a node's failure, else the first; return the wall seconds just before.

        Ranks follow the order in which nodes arrived, so the slots in `pids` may be those of the other half.
        """
        return processes.end(f"torchrun-{int(fault_kind is FaultKind.NODE)}")

    def recovery_cost(self, processes: Processes, fault: InjectedFault) -> RecoveryCost | None:
        """Return the fault's cost once every restarted worker has committed a step that is new; until then None.

        For a join, the cost is the longest pause that the new worker has caused.
        """
        commits = self.commits()
        if fault.kind is FaultKind.JOIN:
            return jobs.join_cost(commits, fault.t, self._workers)
        is_replaced = fault.kind in self.kinds_with_replacement
        slots = list(range(self._workers if is_replaced else self._workers - len(fault.pids)))
        new_commits = jobs.first_new_commits(commits, fault.t, slots)
        if new_commits is None:
            return None
        replaced_t = (
            max((commit.t for commit in new_commits if commit.slot in fault.pids), default=None)
            if is_replaced
            else None
        )
        survivors = self.survivors(fault) if is_replaced else slots
        slowest = [commit for commit in new_commits if commit.slot in survivors][-1]
        return jobs.recovery_cost(commits, fault.t, survivors, slowest, replaced_t)


class UneditedJob(RestartJob):
    """The program of `RestartJob` under ElasWave's agent, in a script that doesn't import elaswave."""

    module = "script"

    def _start_node(self, processes: Processes, number: int, workers: int) -> None:
        """Write a script that runs the plain DDP program, and start it under torchrun with ElasWave's rendezvous."""
        (processes.folder / "script.py").write_text(
            "import runpy\nfrom torch.nn.parallel import DistributedDataParallel\n"
            f"runpy.run_module({train.__name__!r}, run_name='__main__', alter_sys=True)\n"
        )
        rendezvous = jobs.rendezvous(free_port(), "bench", "1")
        self._launch(processes, f"torchrun-{number}", workers, rendezvous, {})


class UniversalJob(RestartJob):
    """DeepSpeed on fewer workers: a checkpoint is converted to a universal one, from which any number may go on."""

    def __init__(self, config: Config, workers: int, every_steps: int) -> None:
        super().__init__(config, workers, every_steps, "deepspeed")
        self._recovery_stage = 0  # of the recovery: 0 not begun, 1 converting the checkpoint, 2 restarted

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        super().start(processes, FaultKind.KILL)

    def recovery_cost(self, processes: Processes, fault: InjectedFault) -> RecoveryCost | None:
        """Advance the recovery (convert the checkpoint, restart on fewer workers); return its cost, or None so far."""
        num_workers = next(
            n for n in range(self._workers - len(fault.pids), 0, -1) if self._config.micro_batches % n == 0
        )
        if self._recovery_stage == 0:
            processes.end("torchrun-0")
            tag = newest_tag(processes.folder)
            arguments = [f"--input_folder={tag}", f"--output_folder={tag}-universal", "--inject_missing_state"]
            processes.start("convert", "deepspeed.checkpoint.ds_to_universal", arguments, train.FOR_DEEPSPEED)
            self._recovery_stage = 1
        elif self._recovery_stage == 1 and processes.ended("convert") is not None:
            tag = newest_tag(processes.folder)
            (tag.parent / "latest_universal").write_text(f"{tag.name}-universal")
            self._worker_options["universal"] = True
            self._start_node(processes, 1, num_workers)
            self._recovery_stage = 2
        commits = self.commits()
        slots = list(range(num_workers))
        new_commits = jobs.first_new_commits(commits, fault.t, slots)
        if self._recovery_stage < 2 or new_commits is None:
            return None
        return jobs.recovery_cost(commits, fault.t, slots, new_commits[-1], None)


class DeepSpeedPipelineJob(RestartJob):
    """DeepSpeed's own pipeline engine, with as many stages as ours has. A worker builds only its own layers."""

    def __init__(self, config: Config, workers: int, every_steps: int) -> None:
        super().__init__(_in_stages(config), workers, every_steps, "deepspeed-pipeline")
        self._worker_options["builds_model"] = False


def newest_tag(folder: Path) -> Path:
    checkpoints = folder / train.CHECKPOINTS
    return checkpoints / (checkpoints / "latest").read_text().strip()


class TorchftJob(LoggedJob):
    """torchft: every worker is a replica group with a torchrun of its own, which starts it again when it dies.

    `timeout_ms`: of heartbeats, and of the process group: how long a survivor between two live neighbours hangs. The
    group's grows with the model, as healthy workers wait longer for each other.
    """

    JOIN_TIMEOUT_MS = 10_000
    """The lighthouse's join timeout, as in torchft's README; the default of 60 s would only make faults worse."""
    WAIT_MS_PER_MILLION = 20  # parameters
    SCRIPT = Path(__file__).with_name("torchft_script.py")
    ENVIRONMENT = Path(sys.prefix, "rivals/torchft")
    LEFT_OUT = (
        f"left out: torchft, which needs an environment of its own, in {ENVIRONMENT}; in a clone, `make torchft` "
        "installs it for .venv/bin/elaswave"
    )
    NO_TRACE = (
        "torchft trains a trace of the model, and this one has none: its layers must take tensors of fixed shapes, "
        "and not branch on their values, as those of transformers do"
    )

    @classmethod
    def is_installed(cls) -> bool:
        return (cls.ENVIRONMENT / "ready").exists()  # the Makefile writes that last

    def __init__(self, config: Config, workers: int, *, timeout_ms: int, heartbeat_ms: int, tick_ms: int) -> None:
        """Describe a job with torchft's timing.

        A replica counts as dead after `timeout_ms`, and sends a heartbeat every `heartbeat_ms`. The lighthouse checks
        for a quorum every `tick_ms`.
        """
        super().__init__(config, workers, "hand-over")
        group_ms = max(timeout_ms, self.WAIT_MS_PER_MILLION * sizes.parameters(config) / 1e6)
        self._worker_options = {"timeout_ms": group_ms, "heartbeat_ms": heartbeat_ms}
        self._worker_options |= {"threads": config.training.threads, "steps": config.training.steps}
        self._groups = workers
        self._lighthouse = {"quorum_tick_ms": tick_ms, "heartbeat_timeout_ms": timeout_ms}
        self._lighthouse["join_timeout_ms"] = self.JOIN_TIMEOUT_MS

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        """Hand the workload over, start torchft's lighthouse, and then a replica group for each worker."""
        folder = processes.folder
        self._read_events_from(folder)
        (folder / EVENTS_FOLDER).mkdir()
        shutil.copy(self.SCRIPT, folder)
        words, variables = train.program(self._program, self._config, folder)
        try:
            jobs.run_python("tracing", ["-m", *words], jobs.START_TIMEOUT_S, folder, **variables)
        except BenchError as error:
            raise BenchError(f"{self.NO_TRACE}\n{error}") from error
        address = folder / "lighthouse"
        args = ["lighthouse", str(address), json.dumps(self._lighthouse)]
        processes.start("lighthouse.process", self.SCRIPT.stem, args, self._in_environment)
        processes.wait(lambda: address if address.exists() else None, jobs.START_TIMEOUT_S, "torchft's lighthouse")
        for slot in range(self._workers):
            self._start_group(processes, slot)

    @property
    def _in_environment(self) -> dict[str, str]:
        return {train.PYTHON_VARIABLE: str(self.ENVIRONMENT / "bin/python")}

    def _start_group(self, processes: Processes, slot: int) -> None:
        """Start the torchrun of one torchft replica group, which has a single worker."""
        folder = processes.folder
        share = range(slot % self._workers, self._config.micro_batches, self._workers)  # one that joins gets as many
        events = folder / EVENTS_FOLDER / f"node-slot-{slot}.jsonl"
        options = self._worker_options | {"rank": slot, "micro_batches": [*share], "events": str(events)}
        port = f"--master-port={free_port()}"  # of the store by which torchft's manager is found
        words = self.SCRIPT.stem, "replica", str(folder), json.dumps(options)
        arguments = jobs.torchrun_arguments(1, *words, node_options=["--nnodes=1", port])
        variables = {"TORCHFT_LIGHTHOUSE": (folder / "lighthouse").read_text(), **self._in_environment}
        processes.start(f"replica-{slot}", "torch.distributed.run", arguments, variables)

    def _end_nodes(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> float:
        """SIGKILL the torchruns of the slots in `pids`, and return the wall seconds just before.

        A fault of the coordinator kills the lighthouse, too.
        """
        leaders = ["lighthouse.process"] if fault_kind is FaultKind.COORDINATOR else []
        return processes.end(*leaders, *(f"replica-{slot}" for slot in pids))

    def _add_worker(self, processes: Processes) -> None:
        self._start_group(processes, self._groups)
        self._groups += 1

    def recovery_cost(self, processes: Processes, fault: InjectedFault) -> RecoveryCost | None:
        """Return the cost of the fault, or None until it is over.

        The batches of a failed replica aren't computed until it is back, so their time counts as lost, too.
        """
        cost = super().recovery_cost(processes, fault)
        if cost is None or cost.lost_s is None:
            return cost
        missed_steps = 0
        for slot, pid in fault.pids.items():
            slot_commits = [commit for commit in self.commits() if commit.slot == slot]
            last = max(commit.step for commit in slot_commits if commit.pid == pid)
            missed_steps += (
                min((commit.step for commit in slot_commits if commit.pid != pid), default=last + 1) - last - 1
            )
        return replace(cost, lost_s=cost.lost_s + missed_steps / self._workers * cost.healthy_step_s)


ELASWAVE = "elaswave"
ELASWAVE_TUNED = "elaswave tuned"
TORCHFT = "torchft default"
TORCHFT_TUNED = "torchft tuned"
RESTART = "torchrun restart"
LOOP = "elaswave loop"
PIPELINE = "elaswave pipeline"
TRAINER = "elaswave Trainer, distilgpt2"
SHARDED = "elaswave sharded"
FSDP = "fsdp restart"
UNEDITED = "elaswave unedited"
DEEPSPEED = "deepspeed restart"
DEEPSPEED_PIPELINE = "deepspeed pipeline restart"
UNIVERSAL = "deepspeed universal"
KEPT = "deepspeed kept"
STAGES = 2
FIXED_SIZE = "its checkpoints are for as many workers as wrote them"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryContender:
    """One way to continue after a failure."""

    description: str  # a sentence for the reader of the figures
    make: Callable[[Config, int, int], LoggedJob]  # from config, workers, and steps between checkpoints
    needs: str = ""
    baseline: str = ELASWAVE  # the contender of ours that a rival is compared with
    min_slowdown: float = 0.0  # the least ratio of its recovery time to the baseline's that is aimed for
    unsupported: Mapping[FaultKind, str] = field(default_factory=dict)  # faults that it can't recover from, and why
    state_bytes: Callable[[int], float] = lambda workers: STATE_BYTES
    """Returns one worker's bytes of state per parameter, given the number of workers; without its snapshots of
    others."""


def _in_stages(config: Config, **degrees: int) -> Config:
    parallelism = config.parallelism.model_copy(update={"stages": STAGES, **degrees})
    return config.model_copy(update={"parallelism": parallelism})


def _with_tuned_timeouts(config: Config) -> Config:
    elasticity = config.elasticity.model_copy(update={"suspicion_s": 0.5, "heartbeat_s": 0.05})
    return config.model_copy(update={"elasticity": elasticity})


def _trainer(config: Config, workers: int, every_steps: int) -> LoggedJob:
    """Return the job that trains with transformers' Trainer, with a short warm-up, as its steps are slow."""
    job = ElasWaveJob(config, workers, "trainer")
    job.warm_steps = job.fewest_warm_steps
    return job


def _fine_tuning(model: str) -> dict[str, RecoveryContender]:
    """Return the two contenders that shard their model, ours and plain FSDP2, set to fine-tune a pretrained `model`."""
    return {
        f"{SHARDED}, {model}": RecoveryContender(
            description=f"as {SHARDED}, on {fine_tuning.REPOSITORY}; frozen weights are read again from their file",
            make=lambda config, workers, _: ElasWaveJob(config, workers, "sharded").fine_tuning(model),
            needs="peft",
        ),
        f"{FSDP}, {model}": RecoveryContender(
            description=f"as {FSDP}, on {fine_tuning.REPOSITORY}; its checkpoints have only what is trained",
            make=lambda config, workers, every: RestartJob(config, workers, every, "fsdp").fine_tuning(model),
            needs="peft",
            baseline=f"{SHARDED}, {model}",
            min_slowdown=5,
        ),
    }


CONTENDERS: Mapping[str, RecoveryContender] = {
    ELASWAVE: RecoveryContender(
        description="survivors keep their processes and finish the step that was hit; a standby takes over",
        make=lambda config, workers, _: ElasWaveJob(config, workers, "layers"),
        state_bytes=lambda workers: WEIGHT_BYTES + STATE_BYTES / workers,
    ),
    ELASWAVE_TUNED: RecoveryContender(
        description=f"as {ELASWAVE}, with the timeout and the heartbeats of {TORCHFT_TUNED}: 0.5 s and 0.05 s",
        make=lambda config, workers, _: ElasWaveJob(_with_tuned_timeouts(config), workers, "layers"),
        baseline=TORCHFT_TUNED,
        state_bytes=lambda workers: WEIGHT_BYTES + STATE_BYTES / workers,
    ),
    PIPELINE: RecoveryContender(
        description=f"as {ELASWAVE}, with {STAGES} pipeline stages",
        make=lambda config, workers, _: ElasWaveJob(_in_stages(config), workers, "layers"),
        state_bytes=lambda workers: WEIGHT_BYTES / STAGES + STATE_BYTES / workers,
    ),
    f"{PIPELINE}, tensor": RecoveryContender(
        description=f"as {PIPELINE}, with tensor parallelism in pairs of workers; the step that was hit is repeated",
        make=lambda config, workers, _: ElasWaveJob(_in_stages(config, tensor=2), workers, "layers"),
        baseline=PIPELINE,
        state_bytes=lambda workers: WEIGHT_BYTES / STAGES / 2 + STATE_BYTES / workers,
    ),
    LOOP: RecoveryContender(
        description="a training loop of one's own under stock torchrun: survivors compute the rest of the step that "
        "was hit; a standby takes over",
        make=lambda config, workers, _: ElasWaveJob(config, workers, "loop"),
    ),
    SHARDED: RecoveryContender(
        description="a training loop of one's own whose model FSDP2 has sharded: survivors reshard its state and "
        "repeat the step that was hit; a standby takes over",
        make=lambda config, workers, _: ElasWaveJob(config, workers, "sharded"),
        state_bytes=lambda workers: STATE_BYTES / workers,
    ),
    f"{SHARDED}, as on GPUs": RecoveryContender(
        description=f"as {SHARDED}, without the paths that only CPUs take: the standby shards its model only when it "
        "has a rank, survivors reshard twice, and all compute in the check of its first batch",
        make=lambda config, workers, _: ElasWaveJob(config, workers, "sharded-as-on-gpus"),
        baseline=SHARDED,
        state_bytes=lambda workers: STATE_BYTES / workers,
    ),
    TORCHFT: RecoveryContender(
        description="the other replicas continue without the failed one, which torchrun starts again; default "
        "settings: a replica counts as dead after 5 s",
        make=lambda config, workers, _: TorchftJob(config, workers, timeout_ms=5000, heartbeat_ms=100, tick_ms=100),
        min_slowdown=20,
    ),
    TORCHFT_TUNED: RecoveryContender(
        description="the same with about the shortest times that a busy machine bears: dead after 0.5 s",
        make=lambda config, workers, _: TorchftJob(config, workers, timeout_ms=500, heartbeat_ms=50, tick_ms=10),
        min_slowdown=2,
    ),
    RESTART: RecoveryContender(
        description="torchrun ends all workers and starts them again; they load the newest checkpoint from disk, which "
        "is of the last step unless --checkpoint-steps says otherwise",
        make=RestartJob,
        min_slowdown=50,
    ),
    UNEDITED: RecoveryContender(
        description="the same script under ElasWave's agent, as it is: all workers are forked again, and load the same "
        "checkpoint",
        make=UneditedJob,
        unsupported=dict.fromkeys(
            (FaultKind.JOIN, FaultKind.NODE, FaultKind.COORDINATOR), "it keeps its processes, on one machine"
        ),
    ),
    FSDP: RecoveryContender(
        description="torchrun ends all workers of plain FSDP2 and starts them again; they load torch's newest "
        "distributed checkpoint, which is as old as that of torchrun restart",
        make=partial(RestartJob, program="fsdp"),
        baseline=SHARDED,
        state_bytes=lambda workers: STATE_BYTES / workers,
    ),
    DEEPSPEED: RecoveryContender(
        description="torchrun ends all workers and starts them again; stock engines load DeepSpeed's own checkpoint "
        "from disk, which is as old as that of torchrun restart",
        make=partial(RestartJob, program="deepspeed"),
        needs="deepspeed",
        baseline=KEPT,
        min_slowdown=5,
        unsupported=dict.fromkeys((FaultKind.JOIN, FaultKind.NODE, FaultKind.COORDINATOR), FIXED_SIZE),
    ),
    DEEPSPEED_PIPELINE: RecoveryContender(
        description=f"as {DEEPSPEED}, with DeepSpeed's own pipeline engine: {STAGES} stages, and ZeRO stage 1",
        make=DeepSpeedPipelineJob,
        needs="deepspeed",
        baseline=PIPELINE,
        unsupported={
            **dict.fromkeys((FaultKind.JOIN, FaultKind.NODE, FaultKind.COORDINATOR), FIXED_SIZE),
            FaultKind.HANG: "its process groups have torch's default timeout of 30 minutes",
        },
        state_bytes=lambda workers: WEIGHT_BYTES / STAGES + STATE_BYTES / workers,
    ),
    UNIVERSAL: RecoveryContender(
        description="fewer workers continue: the job is ended at once, DeepSpeed converts the same checkpoint to a "
        "universal one, and torchrun starts stock engines that load it",
        make=UniversalJob,
        needs="deepspeed",
        baseline=KEPT,
        min_slowdown=5,
        unsupported={FaultKind.JOIN: "a job that is under way does not take anybody in"},
    ),
    KEPT: RecoveryContender(
        description="the same stock engine in a job of ElasWave under stock torchrun: survivors keep their processes "
        "and build the engine anew in them, with the state of the last step from memory; a standby takes over",
        make=lambda config, workers, _: ElasWaveJob(config, workers, "engine"),
        needs="deepspeed",
    ),
    TRAINER: RecoveryContender(
        description=f"as {LOOP}, under the Trainer of transformers, with 82 million pretrained parameters",
        make=_trainer,
        needs="transformers",
    ),
    **_fine_tuning(fine_tuning.FULL),
    **_fine_tuning(fine_tuning.LORA),
}
