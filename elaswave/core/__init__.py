"""A worker's life in a job, whatever it trains: joining, entering views, agreeing, leaving.

`step` and `recovery` read from top to bottom, for all engines; `engine` has what they ask of one.
"""

EXPORTS = {
    "carrier": "Carrier Carrying Via gather_json gather_rows signed unsigned",
    "checkpoints": "Content Format agree_on_origin changed_settings checked_folder describe_failure find_undamaged "
    "optimizer_settings print_origin why_other_training",
    "choice": "Choice Outlook decide",
    "cost_model": "CostReport fix_for_plan have_slowdowns_changed message_cost message_s pass_times slowdowns",
    "denormals": "choose_denormals denormals_of mark_denormals unmark_denormals",
    "ending": "errors_end_worker exit_status is_left_by_choice leave_with_block note_departure note_dismissal "
    "note_finished",
    "engine": "Engine StepResult",
    "identity": "job_identity option_texts shapes_identity text_of",
    "joining": "SoloClient connect join take_rank wait_for_local_rank",
    "liveness": "UNKNOWN_SHARE",
    "member": "Member Probe WORLD",
    "profile": "Profile SINGLE_LAYER",
    "recheck.entry": "one_round",
    "recheck.machine": "describe_machine",
    "recheck.messages": "Finding Subject",
    "recheck.operations": "OperationLog",
    "recheck.referee": "Evidence Referee Ruling",
    "recheck.schedule": "Checks NO_CHECKS chance_of_check drawn_batch is_drawn",
    "recheck.verdict": "Cause FEW_ELEMENTS Verdict count_compared disputed_batch outvoted outvoted_owner",
    "recovery": "LOST rearrange recover report_recovery",
    "replacements": "wait_for_replacements",
    "session": "FIRST_RUN_FOLDER check_resume connect_to_launcher open_recorder",
    "speeds": "SPARES_WORDS Speeds spares_report",
    "stay": "Stay begin_stay current_stay leave_at_exit next_training",
    "step": "begin_attempt change_members commit_step end_attempt exchange_reports finish_step offer_steps "
    "record_commit",
}
