"""The handler's options that are older than the extensions. These lists never grow: extensions may hide all others."""

BEFORE_BACKENDS = frozenset(
    {"join_timeout", "timeout", "last_call_timeout", "close_timeout", "heartbeat_timeout", "keep_alive_interval"}
    | {"keep_alive_max_attempt", "regroup_timeout", "scale_up_delay", "bootstrap_timeout", "bootstrap_ports"}
    | {"leave_timeout", "store_outage_timeout", "closed_ttl", "restart_on_node_loss", "placement", "rank_hint"}
    | {"domain", "allow_default_run_id"}
)
"""The names in the first release."""

BEFORE_HOOKS = BEFORE_BACKENDS | (
    {"finish_timeout", "connect_timeout", "history_ttl", "segment", "stall_timeout", "drain_bad_nodes"}
    | {"max_node_failures", "max_rounds_without_progress", "failure_window", "drain_stragglers"}
    | {"fail_when_drained", "leave_notice", "notice_command", "ready_file", "lock_files", "peer_connections"}
    | {"run_key", "run_key_file", "store_tls"}
)
"""The names in the last release whose hook plugins had no options, except ``warm_workers``."""
