"""Who is a member of a job, and who is lost.

`node` and `primary` decide, without any I/O; `service` carries their decisions out; `protocol` has the messages.
"""
