"""Fault injection, and the checker that verifies a run from its folder.

The checker shares only the format of events with the job that it checks.
"""
