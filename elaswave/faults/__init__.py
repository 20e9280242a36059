"""Fault injection, and the checker that verifies a run from its folder.

The checker shares no code with the job that it checks.
"""
