"""How the processes of a job start and end: torchrun's agent, fork server, understudy, seal."""

EXPORTS = {
    "arrival": "EVERY_OPERATION ON_HOST is_late is_spare job_paths wait_for_first_step",
    "bootstrap": "EMULATED EXIT_DIFFERS EXIT_FENCED EXIT_GOES_BACK EXIT_REFUSED PARENT_PID SUPERVISE SUPERVISED "
    "die_with_parent is_worker_itself start worker_variables",
    "child_signals": "ignore_signals_shared_with worker_signal_log",
    "exit_report": "NODE_SOCKET exit_status_of exit_with install report_of send this_worker",
    "import_hooks": "replace_everywhere",
    "late_compiler": "import_compiler",
    "launch_settings": "CHECKPOINT_VARIABLE_PREFIX ELASTICITY_VARIABLE FOLLOWED_VARIABLE GRACE_VARIABLE "
    "JOURNAL_VARIABLE SPARES_VARIABLE TRAINER_MODULE elasticity_of free_port seeds_of "
    "variables_for_workers with_launcher_settings",
    "launcher.fork_server": "AdoptedProcess ForkServer",
    "launcher.started_script": "StartedScript original_of",
    "launcher.torch_contract": "problems why_too_old",
    "node_client": "BIND NodeClient given_local_rank",
    "notices": "Notice forwarded_signal launcher_signals leave_at_notice outlast_terminal",
    "on_host": "before_move",
    "restarts": "shell_status",
    "seal": "begin end is_sealed move_to_ends print_line tighten",
    "understudy": "announce_copy leave_copy",
    "unedited.frameworks": "make_elastic_on_import",
    "unedited.marks": "OWN_MARK any_keeps_processes describe_end note_elastic",
}
