"""A healthy job is torchrun's job: an observer sees no difference between them but the known ones.

`RECORD_OBSERVER=1` takes mended differences off the list. Run that with `--draw all`, and without `-n`, as each
test rewrites the file.
"""

import os
from itertools import product

import pytest
from support.observer import known
from support.observer.job import observe

FRAMEWORKS = ("trainer", "accelerate", "lightning", "fabric")
CONFIGURATIONS = ("lightning-hooks", "trainer-fsdp", "accelerate-fsdp")
VARIANTS = [f"{framework}-{option}" for option in ("three", "kill") for framework in FRAMEWORKS]
"""These may have all the differences of their framework, and the list has only their further ones."""
VARIANTS += ["lightning-hooks-accumulates", "lightning-reloads"]
COMPARED_MIN = {"state": 300, "calls": 90}  # attributes and calls; an observer that sees nothing finds nothing


def describe(name, group):
    rank, wanted, found = group.example
    return f"{name}: {wanted!r:.200} under torchrun, {found!r:.200} here, on rank {rank}, at {[*group.places]}"


def case(observer, part):
    marks = [pytest.mark.slow] * ((observer, part) != ("accelerate", "calls"))
    marks += [pytest.mark.draw(1, each="part")] * (observer not in FRAMEWORKS)
    return pytest.param(observer, part, marks=marks)


@pytest.mark.timeout(1300)
@pytest.mark.parametrize(
    ("observer", "part"),
    [case(*both) for both in product((*FRAMEWORKS, *CONFIGURATIONS, *VARIANTS), ("state", "calls"))],
)
def test_a_script_sees_only_the_known_differences(observer, part, tmp_path):
    groups, compared = observe(tmp_path, observer, part)
    assert compared >= COMPARED_MIN[part]
    found = {name: len(group.places) for name, group in groups.items()}
    text = known.PATH.read_text()
    own = known.listed(text, observer, part)
    inherited = known.listed(text, observer.partition("-")[0], part) if observer in VARIANTS else {}
    assert [describe(name, groups[name]) for name in known.unknown(found, inherited | own)] == []
    if os.environ.get("RECORD_OBSERVER"):
        known.PATH.write_text(known.without(text, observer, part, known.mended(found, own)))
    else:
        assert known.mended(found, own) == {}, "these are mended; record that with RECORD_OBSERVER=1"
