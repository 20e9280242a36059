"""A job whose only worker is the process of the test."""

from contextlib import contextmanager

import elaswave


@contextmanager
def joined(*things, **options):
    """A job without progress lines that keeps these things."""
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false"])) as job:
        job.keep(*things, **options)
        yield job
