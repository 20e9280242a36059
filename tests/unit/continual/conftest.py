"""A job whose only worker is this process."""

import pytest

import elaswave as ew


@pytest.fixture
def job(as_in_a_new_process):
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as joined:
        yield joined
