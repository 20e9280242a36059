"""A worker's life in a job, whatever it trains: joining, entering views, agreeing, leaving.

`step` and `recovery` read from top to bottom, for all engines; `engine` has what they ask of one.
"""

EXPORTS = {
    "carrier": "Carrier Carrying Via gather_json gather_rows signed unsigned",
    "checkpoints": "Content Format agree_on_origin changed_settings checked_folder describe_failure find_undamaged "
    "optimizer_settings print_origin why_other_training",
    "choice": "Choice Outlook decide",
    "cost_model": "CostReport freeze has_news message_of message_s pass_times slowdowns",
    "denormals": "choose_denormals denormals_of mark_denormals unmark_denormals",
    "ending": "errors_end_worker exit_status is_left_by_choice leave_job note_departure note_dismissal note_finished",
    "engine": "Engine StepResult",
    "identity": "everything option_texts shapes_identity text_of",
    "joining": "SoloClient Stay begin_stay connect current_stay join leave_job next_training take_place take_rank",
    "liveness": "UNKNOWN_SHARE",
    "member": "Member Probe WORLD",
    "profile": "Profile WHOLE",
    "recheck.messages": "Finding Subject",
    "recheck.operations": "OperationLog",
    "recheck.referee": "Evidence Referee Ruling",
    "recheck.schedule": "Checks NO_CHECKS chance_of_check",
    "recheck.verdict": "Cause FEW_ELEMENTS Verdict count_compared disputed_batch judge_unproved outvoted wrong_shares",
    "recovery": "LOST rearrange recover report_recovery",
    "session": "FIRST check_resume open_recorder prepare",
    "speeds": "SPARES_WORDS Speeds spares_report",
    "step": "begin_attempt change_members commit_step end_attempt exchange_reports finish_step offer_steps "
    "record_commit",
    "views": "wait",
}
