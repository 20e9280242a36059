"""What a node decides: which of its workers are alive, and who is the primary.

Pure functions of events and time; `service` carries out what `core` returns.
"""
