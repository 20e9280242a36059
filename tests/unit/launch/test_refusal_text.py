"""An unedited script is told its own line, and never of ElasWave's API."""

import ast
import pickle
import re
import sys
from pathlib import Path

import pytest

import elaswave
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface.loops.script_loop import _is_next_of_iter
from elaswave.launch.worker.exit_report import is_refusal
from elaswave.launch.worker.refusal_text import OWN_API, refusal_text, without_own_api

ERRORS = re.compile("ConfigError|NotElastic")


def refusals_in_source():
    """Every text of the package as a remedy, also those that no script of a framework is known to reach."""
    for path in Path(elaswave.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(source)) if ERRORS.search(source) and OWN_API.search(source) else ():
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and OWN_API.search(node.value):
                yield ConfigError("job.keep", "a value", node.value)


def test_no_refusal_speaks_of_the_api():
    texts = [*map(without_own_api, refusals_in_source())]
    assert len(texts) > 50
    assert [text for text in texts if OWN_API.search(text)] == []


def test_the_cause_stays_and_the_innermost_line_of_the_script_is_named():
    with pytest.raises(ConfigError) as caught:
        raise ConfigError("job.keep", "Teacher", "is sharded, but not kept: call job.keep with it, too; or delete it")
    place = f"test_refusal_text.py:{caught.tb.tb_lineno}"
    assert (
        refusal_text(caught.value) == f"{place}: Teacher: is sharded, but not kept: or delete it; see docs/unedited.md"
    )


def test_a_refusal_keeps_its_class_and_both_texts_in_another_process():
    error = NotElastic("job.steps", "step 1", "is nested", "use job.share").or_for_frameworks("two loops are nested")
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is NotElastic
    assert str(copy) == str(error)
    assert without_own_api(copy) == "two loops are nested"
    assert (copy.reason, copy.remedy) == ("is nested", "use job.share")
    assert str(copy) == "job.steps = 'step 1': is nested; use job.share"
    assert isinstance(copy, ConfigError)
    assert is_refusal(copy)


def test_optimizer_step_is_no_word_of_the_api():
    error = ConfigError("optimizer.step()", "step 1", "call it after a step. Then scheduler.step()")
    assert without_own_api(error) == str(error)


@pytest.mark.parametrize(
    ("line", "takes_one"),
    [
        ("x = next(iter(loader()))", True),
        ("print(len(next(iter(loader()))[:0]), end='')", True),
        ("def f():\n    return next(\n        iter(loader())\n    )\nf()", True),
        ("batches = iter(loader()); next(batches)", False),
        ("next(batches := iter(loader()))", False),
        ("for x in iter(loader()): pass", False),
        ("list(iter(loader()))", False),
    ],
)
def test_only_an_iterator_that_is_dropped_at_once_is_a_look_at_a_batch(line, takes_one):
    answers = []

    def loader():
        frame = sys._getframe(1)
        answers.append(_is_next_of_iter(frame.f_code, frame.f_lasti))
        yield "batch"

    exec(line, {"loader": loader})
    assert answers == [takes_one]
