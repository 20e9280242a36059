"""A stock DeepSpeed engine that continues when workers fail: the same global batch, and no process restarted.

After a failure, the survivors rebuild the engine from in-memory snapshots, and repeat the step. They also repeat the
previous step if its snapshot was incomplete. Workers may join and leave between steps. With checkpoints on, a stop
writes one, too.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from elaswave.config import DEEPSPEED_MODEL_NAME, Config, Numerics
from elaswave.config.readers import note_as_read
from elaswave.core import session
from elaswave.core.joining import connect
from elaswave.core.member import Member
from elaswave.core.step import begin_attempt, end_attempt, offer_steps
from elaswave.engines.deepspeed.settings import Batch, batch_of, check_engine, read
from elaswave.faults.injector import open_probe
from elaswave.handles import Handle
from elaswave.integrations.deepspeed import engine
from elaswave.integrations.deepspeed.checkpoints import check_folder
from elaswave.integrations.deepspeed.training import Build, Training
from elaswave.integrations.interface import launched
from elaswave.launch.launch_settings import with_launcher_settings
from elaswave.launch.write_sandbox.entry import sandbox_if_successor
from elaswave.run.run_folder import current_run_folder
from elaswave.state.numerics.threads import pin_threads


def join(settings: str | Path | Mapping[str, Any], build: Build, *, steps: int, config: Config | None = None) -> Job:
    """Join a job that trains a stock DeepSpeed engine. Call it on every worker.

    `job.engine` stays valid when the real engine is rebuilt after a failure. `job.attempts()` works as for pipelines.

    Args:
        settings: DeepSpeed's config, or the path of its JSON file: ZeRO stage 1 or 2.
        build: settings -> engine; called at the start and after every membership change.
        steps: number of steps in the run.
        config: ElasWave's settings, of which those of any job apply.

    Raises:
        ConfigError: DeepSpeed's config uses something that is not elastic here.

    Example:
        import deepspeed

        from elaswave.integrations.deepspeed import elastic


        def build(settings):
            return deepspeed.initialize(model=model, model_parameters=model.parameters(), config=settings)[0]


        adam = {"type": "AdamW", "params": {"torch_adam": True}}
        settings = {"train_batch_size": 8, "zero_optimization": {"stage": 1}, "optimizer": adam}
        with elastic.join(settings, build, steps=2) as job:
            for attempt in job.attempts():
                with attempt:
                    for micro_batch in attempt.micro_batches:
                        x, y = dataset[8 * micro_batch : 8 * micro_batch + 8]
                        job.engine.backward(loss_fn(job.engine(x), y))
                        job.engine.step()
    """
    deepspeed_settings = read(settings)
    check_engine(deepspeed_settings)
    sandbox_if_successor()
    session.connect_to_launcher()
    given = config = with_launcher_settings(config or Config(), os.environ)
    device_type = engine.device_type_for(config.training.device)
    engine.warm_up()
    batch = batch_of(deepspeed_settings, launched.initial_workers())
    pin_threads(config.training.threads, exactly=config.training.numerics is not Numerics.FAST)
    sizes = {**asdict(batch), "steps": steps, "numerics": Numerics.FAST}  # for readers of the run folder
    config = config.model_copy(
        update={
            "model": config.model.model_copy(update={"name": DEEPSPEED_MODEL_NAME}),
            "training": config.training.model_copy(update=sizes | {"device": device_type}),
        }
    )
    note_as_read(config.training, only=sizes)  # a setting that says what the engine does anyway is followed
    check_folder(config, current_run_folder())  # raises its errors before anything is connected
    client, communicator = connect(config)
    recorder = session.open_recorder(config)
    member = Member(config, client, communicator, recorder, open_probe(recorder))
    member.set_given_config(given)
    training = Training(member, deepspeed_settings, build)
    member.set_engine(training)
    return Job(training)


class Job(Handle):
    """One worker of a job that trains a DeepSpeed engine.

    Attributes:
        engine: the engine, used like DeepSpeed's; it stays valid when the real engine is rebuilt.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self.member = training.member
        self.engine = training.engine

    @property
    def batch(self) -> Batch | None:
        """The batch sizes of a step."""
        return self._training.batch

    def attempts(self) -> Iterator[Attempt]:
        """Iterate over the steps. A step that a failure interrupts is yielded again.

        Call it on every worker. A standby waits in here until it is needed. A worker that leaves early, or is never
        needed, exits in here: code after the loop runs only on workers that have trained to the end.
        """
        return offer_steps(self.member, lambda: Attempt(self._training))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._training.leave_job(error)


class Attempt:
    """An attempt at a step; everything that a script does for the step belongs inside the `with`.

    Attributes:
        step: number of the step, from 1.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self.step = training.member.step + 1

    @property
    def micro_batches(self) -> Iterator[int]:
        """Ids of this worker's micro-batches, from 0 to `num_micro_batches` over all workers."""
        return self._training.offer_micro_batches()

    def __enter__(self) -> Self:
        begin_attempt(self._training.member)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Recover if a worker has failed; let every other exception through."""
        if error is None and not self._training.engine.is_step_complete:
            raise RuntimeError("engine.backward(loss) and engine.step() must follow every micro-batch")
        return end_attempt(self._training.member, error)

    @property
    def loss(self) -> float:
        """The mean loss over the micro-batches of the committed step; the same on every worker."""
        return self._training.member.loss
