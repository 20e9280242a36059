"""What belongs to the user's script: its kept objects, its data, its variables, and the replay of its steps."""

EXPORTS = {
    "data.bookmark": "resume",
    "data.streams": "NO_BATCH",
    "kept": "Kept is_sharded",
    "loop.assignment": "BatchAssignment",
    "loop.checkpoints": "StateSaver",
    "loop.engine": "LoopEngine",
    "loop.evaluation": "Evaluation share share_list",
    "loop.gradients": "Gradients",
    "loop.idle": "batches_of",
    "loop.loop": "Loop",
    "loop.position": "go_on position_for_framework position_for_script",
    "loop.state": "load_state script_state_of state_of",
    "loop.step": "Step",
    "loop.trackers": "MLFLOW open_run_ids",
    "loop.workers": "ActiveWorkers",
    "once_store": "Span",
    "optimizer_trials": "steps_alone steps_by_row",
    "replay.replay": "ReplayKind",
    "replay.shortcuts": "worthless_like",
    "variables.openings": "NotMain note_answer",
}
