"""Fault injection, and the checker that verifies a run from its folder. Begin with `scenario`.

The checker shares only the format of events with the job that it checks.
"""
