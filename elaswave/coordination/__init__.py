"""Who is a member of a job, and who is lost.

Workers use `node_client`, and torchrun `rendezvous`; the packages below decide and carry out.
"""

__all__ = [
    "arrival",
    "bootstrap",
    "detector",
    "last_words",
    "launch_settings",
    "node_client",
    "notices",
    "processes",
    "run_folder",
    "spot",
    "supervise",
    "understudy",
]
