"""The largest job that is supported: what `elaswave bench growth --parts control` has run (pure).

## Limits (launching): The size of a job, and open files

If the lower end of `--nnodes`, with `--nproc-per-node`, exceeds the limit, every agent ends before it starts a worker.
A running job refuses a node that would take it beyond the limit, and continues. The simulator and the playback accept
any size, and mark those that a real job may not have.

The coordinator has one connection to each node; if its hard limit of open files is too low for that, the job ends at
its start. Agents and workers raise their soft limit to the hard one, up to 65,536. A worker that has no file left for a
link ends with an error that names the limit.

`ulimit -n 1024` is enough for ElasWave's own connections. From about a thousand ranks on, a job needs a higher hard
limit with gloo, with a script's own `TCPStore`, for a sharded script's own large reductions, and on CPUs with the
built-in transport.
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
