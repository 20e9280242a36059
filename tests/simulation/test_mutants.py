"""The tests of the protocol notice when it is changed a little; the mutants themselves are what they should be."""

import ast
import os
import re
import subprocess
import sys

import pytest
from support.mutants import count, mutant, sample

SOURCE = '''
def f(x: int = 3) -> bool:
    """Text."""
    if x < 2 and not done:
        raise ValueError(f"at {x + 1}")
    self.left = x + 1
    return True
'''
MUTANTS, SHARE = 60, 0.9


def test_every_mutant_is_one_change_of_what_a_function_does():
    number = count(SOURCE)
    found = [mutant("some", SOURCE, index) for index in range(number)]
    assert len({one.source for one in found}) == number
    assert ast.unparse(ast.parse(SOURCE)) not in {one.source for one in found}
    assert sorted(one.what.partition(":")[0] for one in found) == [
        "and to or",
        "comparison",
        "condition",
        "constant",
        "constant",
        "constant",
        "not dropped",
        "operator",
        "statement dropped",
    ]
    assert all("Text." in one.source and "x + 1}" in one.source for one in found)


def test_the_same_seed_draws_the_same_mutants():
    assert list(map(str, sample(3, 5))) == list(map(str, sample(3, 5))) != list(map(str, sample(4, 5)))


def run(program: str, timeout_s: float) -> str:
    """What a fresh interpreter prints, in which no module is imported that a mutant is to replace."""
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = [sys.executable, "-c", f"from support.mutants import *\n{program}"]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=True, timeout=timeout_s).stdout


def test_a_change_is_noticed_and_none_is_not():
    program = """
name, tests = "elaswave.control.detector", ["tests/unit/control/test_detector.py"]
source = source_of(name)
print(killed(Mutant(name, 0, "nothing", source), tests), killed(mutant(name, source, 0), tests))
"""
    assert run(program, 100).split() == ["False", "True"]


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_nine_of_ten_mutants_are_noticed():
    told = run(f"campaign(1, {MUTANTS})", 7200)
    dead, seen = map(int, re.findall(r"(\d+) of (\d+) mutants killed", told)[-1])
    assert dead >= SHARE * seen, told
