"""The worker's program for configs: reads the config, trains, and exits with a status for its agent."""

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from elaswave.base.log import log
from elaswave.launch import start

if TYPE_CHECKING:
    from elaswave.config import Config
    from elaswave.core.member import Member, Probe
    from elaswave.run.events import Recorder


def main(argv: Sequence[str] | None = None) -> int:
    """Train the config that the command line names, and return the worker's exit status.

    The status is 0 when done, 65 if a restart would not help, and 66 if this worker is no longer a member.
    """
    start.start()  # before torch is imported
    from elaswave.errors import ElasWaveError
    from elaswave.launch.worker import exit_report
    from elaswave.launch.worker.exit_report import exit_status_of

    try:
        _train(sys.argv[1:] if argv is None else argv)
    except ElasWaveError as error:
        status = exit_status_of(error)
        if status is None:
            raise
        if status and not exit_report.send(error):
            log.error(f"error: {error}")
        return status
    return 0


def _train(argv: Sequence[str]) -> None:
    """Load and complete the config of the command line, and train."""
    from elaswave.config import load_command
    from elaswave.engines.pipeline.data.completion import complete
    from elaswave.launch.worker.foreign_launcher import refuse_separate_copies
    from elaswave.run.run_folder import RUN_FOLDER_VARIABLE, create, current_run_folder, parent_of_runs

    refuse_separate_copies()
    config = complete(load_command(argv, "elaswave.train"), current_run_folder())
    from elaswave.core import session  # import torch only after the config was checked
    from elaswave.faults.injector import open_probe

    if config.model.name == "transformers":
        from elaswave.engines.pipeline.models.precision import with_precision

        config = with_precision(config, current_run_folder())
    if current_run_folder() is None and config.checkpoint.save_last and not config.checkpoint.every_steps:
        folder = create(parent_of_runs(os.environ), config.run.name)
        os.environ[RUN_FOLDER_VARIABLE] = str(folder)
        log.info(f"the run folder is {folder}")
    recorder = session.open_recorder(config)
    train(config, recorder=recorder, probe=open_probe(recorder))


def train(config: Config, *, recorder: Recorder | None = None, probe: Probe | None = None) -> float:
    """Join the job, train all steps of a completed config, and return the last loss."""
    from elaswave.config.readers import unread
    from elaswave.core import joining
    from elaswave.engines.pipeline.footprint import check_size, refusing_lack_of_memory
    from elaswave.engines.pipeline.later_data import LaterData, OpenTasks
    from elaswave.engines.pipeline.models.build import build_model
    from elaswave.engines.pipeline.optimizer.makers import optimizer_maker, unread_by_optimizer
    from elaswave.engines.pipeline.optimizer.schedules import schedule_of
    from elaswave.handles import PipelineJob
    from elaswave.run.run_folder import current_run_folder
    from elaswave.state.checkpoint.stored_settings import refuse_unread

    if config.training.epochs:
        from elaswave.engines.pipeline.data.length import with_steps

        config = with_steps(config, current_run_folder())
    settings = [*unread(config, config.readers), *unread_by_optimizer(config.optimizer)]
    refuse_unread(settings, config, current_run_folder(), _tell_once)
    with PipelineJob(joining.join(config, recorder=recorder, probe=probe)) as job, refusing_lack_of_memory(config):
        job.member.checkpoints.keep_last_step()
        check_size(config, is_on_cpu=job.member.device_kind == "cpu")
        layers = build_model(config.model, config.training.seed)
        _keep_model(config, layers, job.member)
        tasks = OpenTasks(config, current_run_folder(), _tell_once)
        model = job.pipeline(layers, tasks.dataset)
        later = LaterData(job.member, model, tasks)
        model.hands_back = False  # the model isn't used after the loop
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for attempt in job.attempts():
            with attempt:
                if later.await_step():
                    model.forward_backward(attempt.micro_batches)
                    optimizer.step()
        return job.loss


def _keep_model(config: Config, model: Any, member: Member) -> None:
    """Let checkpoints have the files of a model of transformers, and name what the job doesn't train of it."""
    if config.model.name == "transformers":
        from elaswave.engines.pipeline.models.kept_files import files_to_save
        from elaswave.launch.worker.arrival import starts_as_main
        from elaswave.run.telling import tell_warning

        member.checkpoints.set_model_files(files_to_save(config, model.first_weights.files))
        if model.untrained and starts_as_main():
            tell_warning(member.recorder, model.untrained)


def _tell_once(line: str) -> None:
    """Print a line about the config on one worker, unless the launcher has done so."""
    from elaswave.run.telling import is_followed

    if os.environ.get("RANK", "0") == "0" and not is_followed():
        log.warning(line)


if __name__ == "__main__":
    sys.exit(main())
