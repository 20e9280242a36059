"""Trains and evaluates a config's model, and logs on every stage. Its logger appends to a file beside its run."""

import json
import os
import sys
from pathlib import Path

import elaswave as ew
from elaswave.config import load_command
from elaswave.engines.pipeline.data.dataset import split_data
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker


class Logger:
    def log(self, values, step=None):
        with (Path(os.environ["ELASWAVE_RUN_FOLDER"]).parent / "logged.jsonl").open("a") as file:
            file.write(json.dumps([step, values]) + "\n")


def main() -> None:
    config = load_command(sys.argv[1:], "watched_script")
    with ew.join(config, loggers=[Logger]) as job:
        dataset, held_out = split_data(config)
        model = job.pipeline(build_model(config.model, config.training.seed), dataset)
        model.evaluate_on(held_out)
        optimizer = job.shard(optimizer_maker(config.optimizer), model)
        for attempt in job.attempts():
            with attempt:
                if model.forward_backward(attempt.micro_batches):
                    attempt.log(last_stage=attempt.step)
                optimizer.step()
                attempt.log(everywhere=attempt.step)


if __name__ == "__main__":
    main()
