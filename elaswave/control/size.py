"""The largest job that is supported: what `elaswave bench growth --parts control` has run (pure).

The coordinator has one connection to each node, so its hard limit of open files is checked at the start.
"""

SUPPORTED_WORKERS = 4096
SUPPORTED_NODES = 512
AGENT_FILES = 128  # descriptors that an agent keeps for itself and its workers


def why_too_large(nodes: int, workers: int, open_files: int | None = None) -> str:
    """Return why a job of this size can't run; empty if it can.

    Open files limit the nodes, as any agent may become the primary, with a connection to each other one.
    """
    if workers > SUPPORTED_WORKERS or nodes > SUPPORTED_NODES:
        return (
            f"the job would have {workers:,} workers on {nodes:,} nodes, and ElasWave supports at most "
            f"{SUPPORTED_WORKERS:,} workers and {SUPPORTED_NODES:,} nodes; lower --nnodes or --nproc-per-node"
        )
    if open_files is not None and nodes > max(open_files - AGENT_FILES, open_files // 2):
        return (
            f"the job would have {nodes:,} nodes, and an agent may open only {open_files:,} files; raise the hard "
            f"limit (ulimit -Hn) to at least {nodes + AGENT_FILES} on all hosts"
        )
    return ""
