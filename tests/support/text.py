"""Reads the text that most jobs train on, once for all workers that are forked from a process with this module."""

from elaswave.engines.pipeline.data.stdlib import stdlib_text

stdlib_text()
