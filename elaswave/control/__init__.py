"""The control plane, which decides who is a member of a job and who has failed.

`node` and `primary` decide, without any I/O; `service` carries their decisions out; `protocol` has the messages.
"""
