"""When a job generates for TRL's trainers, and which sizes it refuses; none of it needs TRL."""

from itertools import product
from types import SimpleNamespace

import pytest

from elaswave.errors import ConfigError
from elaswave.integrations.trl.schedule import Schedule, check_generation_batch


def test_batches_cover_each_micro_step_of_each_process_once():
    for workers in (1, 3):
        for accumulation, parts, iterations in product(range(1, 5), repeat=3):
            schedule = Schedule(workers=workers, accumulation=accumulation, parts=parts, iterations=iterations)
            steps_of = {}
            uses = [schedule.generation_use(batch) for batch in range(schedule.batches_per_step * schedule.period)]
            for batch, use in enumerate(uses):
                steps_of.setdefault(use.generation, []).append(batch // schedule.batches_per_step)
            assert sorted(steps_of) == list(range(workers * accumulation))
            assert {len(steps) * schedule.micro_steps for steps in steps_of.values()} == {schedule.period}
            assert sum(use.is_first for use in uses) == len(steps_of)
            for batch, use in enumerate(uses):
                step, steps = batch // schedule.batches_per_step, steps_of[use.generation]
                assert (step - use.steps_before, step + use.steps_after) == (steps[0], steps[-1])


def arguments(**changes):
    """Each worker generates 4 completions, and there are 4 of each prompt."""
    defaults = {
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "steps_per_generation": None,
        "generation_batch_size": None,
        "num_generations": 4,
        "do_eval": False,
        "eval_strategy": "no",
        "per_device_eval_batch_size": 2,
    }
    return SimpleNamespace(**defaults | changes)


@pytest.mark.parametrize(
    ("changes", "group"),
    [
        ({"num_generations": 8}, 8),
        ({"steps_per_generation": 1}, 4),
        ({"generation_batch_size": 4}, 4),
        ({"do_eval": True, "eval_strategy": "steps"}, 4),
        ({"do_eval": True, "eval_strategy": "steps", "per_device_eval_batch_size": 4, "num_generations_eval": 8}, 8),
    ],
)
def test_completions_of_one_prompt_are_never_spread_over_workers(changes, group):
    with pytest.raises(ConfigError, match=f"num_generations = {group}"):
        check_generation_batch(arguments(**changes), workers=2)


@pytest.mark.parametrize(
    "args",
    [
        arguments(),
        arguments(do_eval=True),
        arguments(eval_strategy="steps"),
        arguments(num_generations=3),  # TRL refuses it in its own words
        SimpleNamespace(),  # of a trainer that doesn't generate
    ],
)
def test_other_sizes_are_left_to_trl(args):
    before = dict(vars(args))
    check_generation_batch(args, workers=2)
    assert vars(args) == before
