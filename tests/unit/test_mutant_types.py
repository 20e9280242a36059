"""Only a type error of its own keeps a mutant from meeting the tests."""

from support.mutant_types import caused_by_mutants

MUTATED = """\
def unchanged():
    pass
def x_size__mutmut_orig():
    pass
def x_size__mutmut_1():
    pass
def x_size__mutmut_2():
    pass
"""


def test_errors_that_other_mutants_have_caused_are_dropped(tmp_path):
    path = tmp_path / "mutated.py"
    path.write_text(MUTATED)
    found = [(2, "outside"), (4, "widened"), (6, "widened"), (8, "widened"), (8, "own")]
    errors = [{"path": str(path), "line": line, "concise_description": text} for line, text in found]
    assert caused_by_mutants(errors) == errors[-1:]
