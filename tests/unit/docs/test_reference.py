"""Pages of the manual that are written from the code are those of today's code."""

import pytest
from support.reference import DOCS, PAGES


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_up_to_date(name):
    told = "write it anew: cd tests; ../.venv/bin/python -m support.reference"
    assert (DOCS / name).read_text() == PAGES[name](), told
