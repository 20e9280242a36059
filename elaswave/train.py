"""The worker's program for configs: reads the config, trains, and exits with a status for its agent."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from elaswave.base.log import log
from elaswave.launch import bootstrap

if TYPE_CHECKING:
    from elaswave.config import Config
    from elaswave.core.member import Probe
    from elaswave.run.events import Recorder


def main(argv: Sequence[str] | None = None) -> int:
    """Train; returns the worker's exit status: 0 done, 65 a restart would not help, 66 no longer a member."""
    bootstrap.start()  # before torch is imported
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
    from elaswave.config import load_command

    config = load_command(argv, "elaswave.train")
    from elaswave.core import session  # import torch only after the config was checked
    from elaswave.faults.injector import open_probe

    _name_skipped(config)
    recorder = session.open_recorder(config)
    train(config, recorder=recorder, probe=open_probe(recorder))


def train(config: "Config", *, recorder: "Recorder | None" = None, probe: "Probe | None" = None) -> float:
    """Join the job, and repeat every step until it is committed; returns the loss of the last one."""
    from elaswave.engines.layers.build import optimizer_maker, schedule_of
    from elaswave.engines.layers.data.dataset import build_dataset
    from elaswave.engines.layers.models.build import build_model
    from elaswave.job import connect_job

    with connect_job(config, recorder=recorder, probe=probe) as job:
        dataset = build_dataset(config)
        model = job.pipeline(build_model(config.model, config.training.seed), dataset)
        model.hands_back = False  # the model isn't used after the loop
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
        return job.loss


def _name_skipped(config: "Config") -> None:
    """Print once which files of a text folder are skipped, unless the launcher has done so."""
    from elaswave.engines.layers.data import tokens
    from elaswave.launch.launch_settings import FOLLOWED_VARIABLE

    path = Path(config.data.path)
    if config.data.source != "text" or not path.is_dir() or os.environ.get("RANK") != "0":
        return
    texts = tokens.find_texts(path)
    if texts.skipped and os.environ.get(FOLLOWED_VARIABLE) != "1":
        log.warning(f"data.path = {config.data.path!r}: {texts.summary(path)}")


if __name__ == "__main__":
    sys.exit(main())
