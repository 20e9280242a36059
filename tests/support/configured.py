"""Trains a config in this process, as its worker would."""

from typing import Any

import elaswave.train
from elaswave.config import Config
from elaswave.engines.pipeline.data.completion import complete
from elaswave.run.run_folder import current_run_folder


def train(config: Config, **options: Any) -> float:
    return elaswave.train.train(complete(config, current_run_folder()), **options)
