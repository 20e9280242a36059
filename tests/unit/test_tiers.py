"""Every test belongs to one target of the Makefile, and runs with pinned packages."""

import re
from collections import Counter
from importlib import metadata
from unittest import mock

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support import draws, tiers

ROOT = tiers.TESTS.parent


@pytest.mark.parametrize("markers", [set(), {"processes"}, {"processes", "smoke"}], ids=lambda names: str(len(names)))
@pytest.mark.parametrize("is_slow", [False, True])
def test_one_target_runs_a_test_and_ci_all_but_the_slow_one(markers, is_slow):
    makefile = (ROOT / "Makefile").read_text().replace("$(MARK)", "slow")
    selections = re.findall(r"^([a-z-]+):.*\n\t@.*?\$\(PYTEST\) .*?-m '(.*?)'", makefile, re.MULTILINE)
    values = {name: name in markers for name in ("processes", "smoke")} | {"slow": is_slow}
    (target,) = [target for target, expression in selections if eval(expression, values)]
    assert bool(re.search(f"\nmake {target}( &)?\n", (ROOT / ".ci/run").read_text())) is not is_slow


@pytest.mark.parametrize("parts", [1, 4, 30])
def test_the_shares_have_every_file_once(parts):
    files = sorted(tiers.TESTS.rglob("test_*.py"))
    shares = [f"{number + 1}/{parts}" for number in range(parts)]
    assert sorted(file for share in shares for file in files if tiers.is_in_part(file, share)) == files
    with pytest.raises(pytest.UsageError):
        tiers.is_in_part(files[0], f"{parts + 1}/{parts}")


def test_every_tier_has_a_budget_of_jobs():
    recipes = re.findall(r"\$\(PYTEST\) .*", (ROOT / "Makefile").read_text())
    assert len(recipes) == 4
    assert [recipe for recipe in recipes if not re.search(r"--max-jobs \d+", recipe)] == []


def case(name: str, *, is_slow: bool = True, **parameters):
    """A case of a test that draws two of its slow cases for each engine."""
    markers = {
        "draw": pytest.mark.draw(2, each="engine", always=["loop-pinned"]).mark,
        "slow": pytest.mark.slow.mark if is_slow else None,
    }
    item = mock.Mock(nodeid=f"test_a.py::test_it[{name}]", get_closest_marker=markers.get)
    item.name, item.callspec.id, item.callspec.params = f"test_it[{name}]", name, parameters
    return item


def test_a_seed_draws_the_same_slow_cases_each_time_and_other_seeds_draw_the_others():
    pool = [case(f"{engine}-{seed}", engine=engine) for engine in ("loop", "pipeline") for seed in range(5)]
    fixed = {case("loop-ci", is_slow=False, engine="loop"), case("loop-pinned", engine="loop")}

    def drawn(seed, *arguments):
        return {*fixed, *pool} - draws.not_drawn([*fixed, *pool], seed, arguments)

    assert drawn("a") == drawn("a")
    assert Counter(item.callspec.params["engine"] for item in drawn("a") - fixed) == {"loop": 2, "pipeline": 2}
    by_seed = [drawn(str(seed)) for seed in range(20)]
    assert set.intersection(*by_seed) == fixed
    assert set.union(*by_seed) == drawn("all") == {*fixed, *pool}
    assert all(item in drawn("a", f"tests/{item.nodeid}") for item in pool)


def required_by(name: str, extras: set[str], seen: set[tuple[str, str]]) -> None:
    for extra in {"", *extras}:
        if name != "torch" and (name, extra) not in seen:
            seen.add((name, extra))
            for needed in map(Requirement, metadata.requires(name) or ()):
                if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                    required_by(canonicalize_name(needed.name), needed.extras, seen)


def test_all_that_the_tests_install_is_pinned():
    seen = set()
    required_by("elaswave", {"dev", "docs"}, seen)
    pinned = map(canonicalize_name, re.findall(r"^(\S+)==", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
    assert {name for name, _ in seen} - {*pinned} == {"elaswave"}, "run `make constraints`"
