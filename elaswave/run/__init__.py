"""A run's folder and its events, and what people see of them."""

EXPORTS = {
    "event_fields": "Ballot Checkpoint ClocksApplied Commit CommitFields Costs Death EVENT_CLASSES Ended Error "
    "FaultInjected HarmFields Joined Left Metrics Node PassFields RecheckFields Recovered "
    "RecoveryFields Rest Reviewed Run Scales Server SizeFields Slow Span Spare ViewChange WentBack "
    "Wrong",
    "event_files": "Follower JsonlSink",
    "event_reading": "RawEvent",
    "events": "BY_SCRIPT GOES_BACK Kind Phase Recorder Sink StepPart TypedEvent",
    "monitor.charts": "SEGMENTS",
    "monitor.comparison": "Verdict compare",
    "monitor.console": "Console PlainProgress STATE_STYLES",
    "monitor.history": "Commit History build_history config_toml",
    "monitor.live_run": "LiveRun",
    "monitor.live_server": "LiveServer RunPages",
    "monitor.prometheus": "metrics_text",
    "monitor.recoveries": "MeasuredRecovery recoveries",
    "monitor.recovery_text": "recovery_table",
    "monitor.runs": "is_over read_history write_report",
    "monitor.sinks": "CallbackSink DetailFilter Logger LoggerSink OpenTelemetry SafeSink TensorBoard check_packages",
    "monitor.state": "RankState RunState",
    "monitor.steps": "ledger",
    "monitor.summary": "RunReport as_json build_report carriers_text devices_text energy_of energy_text rechecks_text",
    "monitor.top_screen": "screen",
    "run_folder": "CONFIG_FILE EVENTS_FOLDER GOING_BACK_FILE LATER_TRAINING PARENT_VARIABLE RUN_FOLDER_VARIABLE "
    "RUN_NAME SPACE_BYTES create current_run_folder describe_trainings ensure find_run goes_back "
    "has_begun known_before_start mark_begun name_of of_first_training of_torchrun parent_of_runs "
    "read_config reserve_start utc_stamp write_config",
}
