"""The generator of scripts draws all that it knows, and writes valid Python."""

import pytest
from support.frameworks import generated_scripts as generator
from support.frameworks.generated_scripts import draw_script, text_of

SCRIPTS = [draw_script(seed) for seed in range(100)]
SHARDED = [draw_script(generator.FIRST_SHARDED + seed) for seed in range(50)]
OPTIONS = {
    "workers": (2, 3),
    "spares": (0, 1),
    "scope": generator.SCOPES,
    "loop": generator.LOOPS,
    "loss": generator.LOSSES,
    "before_step": generator.COLLECTIVES,
    "after_step": generator.COLLECTIVES,
    "after_epoch": generator.COLLECTIVES,
    "evaluation": generator.EVALUATION_TIMES,
    "metrics": generator.METRICS,
    "variables": generator.VARIABLES,
    "habits": generator.HABITS,
}


@pytest.mark.parametrize("framework", generator.FRAMEWORKS)
def test_a_hundred_seeds_draw_every_feature(framework):
    scripts = [script for script in SCRIPTS if script.framework == framework]
    for field, options in OPTIONS.items():
        drawn = set()
        for script in scripts:
            value = getattr(script, field)
            drawn.update(value if isinstance(value, tuple) else [value])
        assert drawn == set(options), field
    assert {script.accumulation for script in scripts} == ({1, 2, 3} if framework == "accelerate" else {1})
    assert {script.kill.rank for script in scripts} == {0, 1, 2}
    assert {script.kill.place for script in scripts} == set(generator.KILL_PLACES)


def test_the_sharded_seeds_draw_every_sharding_loop_and_place_of_a_kill():
    assert {script.sharding for script in SHARDED} == set(generator.SHARDINGS)
    assert {script.loop for script in SHARDED} == set(generator.LOOPS)
    assert {script.kill.place for script in SHARDED} == set(generator.KILL_PLACES)


def test_every_script_compiles_has_one_kill_and_is_unedited():
    for script in SCRIPTS + SHARDED:
        text = text_of(script)
        compile(text, f"seed {script.seed}", "exec")
        kills = {line.strip() for line in text.splitlines() if line.strip().startswith("die_once(")}
        assert len(kills) == 1, text  # every copy of an evaluation has the same, whose condition picks one
        assert "elaswave" not in text.lower()


def test_a_seed_always_gives_the_same_script_and_no_other_seed_does():
    assert [draw_script(script.seed) for script in SCRIPTS] == SCRIPTS
    assert len({text_of(script).partition("\n")[2] for script in SCRIPTS}) == len(SCRIPTS)
