"""The recovery table fits its terminal, and the one line tells the recovery from the rest of the step."""

from support.events import Kill, MadeUpRun

from elaswave.reports.history import build_history
from elaswave.reports.mttr import recoveries
from elaswave.reports.mttr_text import HEADER, recovery_line, recovery_table

FOUND = recoveries(build_history(MadeUpRun(kills=[Kill(rank=2, step=8), Kill(rank=1, step=14)]).events))


def test_a_table_that_does_not_fit_is_transposed():
    wide = recovery_table(FOUND).splitlines()[1:]
    assert recovery_table(FOUND, 200).splitlines()[1:] == wide
    assert len(wide) == 2 + len(FOUND)
    narrow = recovery_table(FOUND, 60).splitlines()[1:]
    assert max(map(len, narrow)) <= 60 < max(map(len, wide))
    assert len(narrow) == len(HEADER) + 1
    assert narrow[-1].split() == ["total", *(line.split()[-1] for line in wide[2:])]


def test_many_recoveries_are_shown_below_each_other():
    told = recovery_table(FOUND * 9, 80).splitlines()
    assert max(map(len, told)) <= 80
    assert sum(line.split().count("rank") for line in told) == 9 * len(FOUND)


def test_the_line_tells_the_recovery_from_the_rest_of_the_step():
    assert recovery_line(FOUND[0]) == "rank 2 failed (kill): recovered in 110 ms; step 8 ended 213 ms after the failure"
