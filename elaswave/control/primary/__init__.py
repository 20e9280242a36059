"""What the primary decides for the whole job: the members of each view, and whom to refuse or evict.

Pure functions of events and time; `coordinator` is the state machine.
"""
