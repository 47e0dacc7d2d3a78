//! Maps the fields of `show stat` and `show info` to the metric names of HAProxy's built-in exporter.

use hafleet_query::RowKind;

use super::exposition::MetricType;
use MetricType::{Counter, Gauge};

/// A column of `show stat` and the metrics derived from it.
pub(super) struct Column {
    pub(super) name: &'static str,
    /// One metric name per kind of row, in the order of [`KINDS`]: frontend, backend, server and listener. An entry is
    /// `None` if the column is not exported for that kind of row.
    pub(super) metrics: [Option<&'static str>; KINDS.len()],
    pub(super) kind: MetricType,
    /// Whether the value must be converted from milliseconds to seconds.
    pub(super) is_ms: bool,
}

/// Builds the column table. Each line has the form `COLUMN TYPE UNIT [ROW_KINDS] METRIC_SUFFIX`. The unit is `n` (plain
/// number) or `ms` (milliseconds). The row kinds are `F` (frontend), `B` (backend), `S` (server) and `L` (listener).
macro_rules! columns {
    ($($name:literal $kind:ident $unit:ident [$($row:ident)*] $suffix:literal;)*) => {
        &[$(Column {
            name: $name,
            kind: $kind,
            is_ms: matches!(stringify!($unit).as_bytes(), b"ms"),
            metrics: {
                let mut metrics = [None; KINDS.len()];
                $(columns!(@$row metrics $suffix);)*
                metrics
            },
        }),*]
    };
    (@F $metrics:ident $suffix:literal) => { $metrics[0] = Some(concat!("haproxy_frontend_", $suffix)) };
    (@B $metrics:ident $suffix:literal) => { $metrics[1] = Some(concat!("haproxy_backend_", $suffix)) };
    (@S $metrics:ident $suffix:literal) => { $metrics[2] = Some(concat!("haproxy_server_", $suffix)) };
    (@L $metrics:ident $suffix:literal) => { $metrics[3] = Some(concat!("haproxy_listener_", $suffix)) };
}

pub(super) const COLUMNS: &[Column] = columns! {
    "qcur" Gauge n [B S] "current_queue";
    "qmax" Gauge n [B S] "max_queue";
    "qlimit" Gauge n [S] "queue_limit";
    "scur" Gauge n [F B S L] "current_sessions";
    "smax" Gauge n [F B S L] "max_sessions";
    "slim" Gauge n [F B S L] "limit_sessions";
    "stot" Counter n [F B S L] "sessions_total";
    "rate" Gauge n [F B S] "current_session_rate";
    "rate_lim" Gauge n [F] "limit_session_rate";
    "rate_max" Gauge n [F B S] "max_session_rate";
    "bin" Counter n [F B S L] "bytes_in_total";
    "bout" Counter n [F B S L] "bytes_out_total";
    "reqbin" Counter n [F B S L] "req_bytes_in_total";
    "reqbout" Counter n [F B S L] "req_bytes_out_total";
    "resbin" Counter n [F B S L] "res_bytes_in_total";
    "resbout" Counter n [F B S L] "res_bytes_out_total";
    "dreq" Counter n [F B L] "requests_denied_total";
    "dresp" Counter n [F B S L] "responses_denied_total";
    "ereq" Counter n [F L] "request_errors_total";
    "econ" Counter n [B S] "connection_errors_total";
    "eresp" Counter n [B S] "response_errors_total";
    "eint" Counter n [F B S L] "internal_errors_total";
    "wretr" Counter n [B S] "retry_warnings_total";
    "wredis" Counter n [B S] "redispatch_warnings_total";
    "wrew" Counter n [F B S L] "failed_header_rewriting_total";
    "weight" Gauge n [B S] "weight";
    "uweight" Gauge n [B S] "uweight";
    "throttle" Gauge n [S] "current_throttle";
    "act" Gauge n [B] "active_servers";
    "bck" Gauge n [B] "backup_servers";
    "act" Gauge n [S] "active";
    "bck" Gauge n [S] "backup";
    "chkfail" Counter n [S] "check_failures_total";
    "chkdown" Counter n [B S] "check_up_down_total";
    "check_code" Gauge n [S] "check_code";
    "check_duration" Gauge ms [S] "check_duration_seconds";
    "lastchg" Gauge n [B S] "check_last_change_seconds";
    "downtime" Counter n [B S] "downtime_seconds_total";
    "lastsess" Gauge n [B S] "last_session_seconds";
    "lbtot" Counter n [B S] "loadbalanced_total";
    "req_tot" Counter n [F B S] "http_requests_total";
    "req_rate_max" Gauge n [F] "http_requests_rate_max";
    "intercepted" Counter n [F] "intercepted_requests_total";
    "cli_abrt" Counter n [B S] "client_aborts_total";
    "srv_abrt" Counter n [B S] "server_aborts_total";
    "comp_in" Counter n [F B] "http_comp_bytes_in_total";
    "comp_out" Counter n [F B] "http_comp_bytes_out_total";
    "comp_byp" Counter n [F B] "http_comp_bytes_bypassed_total";
    "comp_rsp" Counter n [F B] "http_comp_responses_total";
    "cache_lookups" Counter n [F B] "http_cache_lookups_total";
    "cache_hits" Counter n [F B] "http_cache_hits_total";
    "qtime" Gauge ms [B S] "queue_time_average_seconds";
    "ctime" Gauge ms [B S] "connect_time_average_seconds";
    "rtime" Gauge ms [B S] "response_time_average_seconds";
    "ttime" Gauge ms [B S] "total_time_average_seconds";
    "qtime_max" Gauge ms [B S] "max_queue_time_seconds";
    "ctime_max" Gauge ms [B S] "max_connect_time_seconds";
    "rtime_max" Gauge ms [B S] "max_response_time_seconds";
    "ttime_max" Gauge ms [B S] "max_total_time_seconds";
    "conn_tot" Counter n [F L] "connections_total";
    "conn_rate_max" Gauge n [F] "connections_rate_max";
    "dcon" Counter n [F L] "denied_connections_total";
    "dses" Counter n [F L] "denied_sessions_total";
    "connect" Counter n [B S] "connection_attempts_total";
    "reuse" Counter n [B S] "connection_reuses_total";
    "srv_icur" Gauge n [S] "idle_connections_current";
    "src_ilim" Gauge n [S] "idle_connections_limit";
    "idle_conn_cur" Gauge n [S] "unsafe_idle_connections_current";
    "safe_conn_cur" Gauge n [S] "safe_idle_connections_current";
    "priv_idle_cur" Gauge n [S] "private_idle_connections_current";
    "used_conn_cur" Gauge n [S] "used_connections_current";
    "need_conn_est" Gauge n [S] "need_connections_current";
};

/// The response counter columns and their `code` labels.
pub(super) const RESPONSES: [(&str, &str); 6] = [
    ("hrsp_1xx", "1xx"),
    ("hrsp_2xx", "2xx"),
    ("hrsp_3xx", "3xx"),
    ("hrsp_4xx", "4xx"),
    ("hrsp_5xx", "5xx"),
    ("hrsp_other", "other"),
];

/// Builds the `(field, metric name, type)` table for `show info`. Each name gets the prefix `haproxy_process_`.
macro_rules! process {
    ($($name:literal $kind:ident $suffix:literal;)*) => {
        &[$(($name, concat!("haproxy_process_", $suffix), $kind)),*]
    };
}

pub(super) const PROCESS: &[(&str, &str, MetricType)] = process! {
    "Nbthread" Gauge "nbthread";
    "NbThreadGroups" Gauge "nb_thread_groups";
    "Nbproc" Gauge "nbproc";
    "Process_num" Gauge "relative_process_id";
    "Start_time_sec" Gauge "start_time_seconds";
    "Uptime_sec" Gauge "uptime_seconds";
    "Memmax_bytes" Gauge "max_memory_bytes";
    "PoolAlloc_bytes" Gauge "pool_allocated_bytes";
    "PoolUsed_bytes" Gauge "pool_used_bytes";
    "PoolFailed" Counter "pool_failures_total";
    "Ulimit-n" Gauge "max_fds";
    "Maxsock" Gauge "max_sockets";
    "Maxconn" Gauge "max_connections";
    "Hard_maxconn" Gauge "hard_max_connections";
    "CurrConns" Gauge "current_connections";
    "CumConns" Counter "connections_total";
    "CumReq" Counter "requests_total";
    "MaxSslConns" Gauge "max_ssl_connections";
    "CurrSslConns" Gauge "current_ssl_connections";
    "CumSslConns" Counter "ssl_connections_total";
    "Maxpipes" Gauge "max_pipes";
    "PipesUsed" Counter "pipes_used_total";
    "PipesFree" Counter "pipes_free_total";
    "ConnRate" Gauge "current_connection_rate";
    "ConnRateLimit" Gauge "limit_connection_rate";
    "MaxConnRate" Gauge "max_connection_rate";
    "SessRate" Gauge "current_session_rate";
    "SessRateLimit" Gauge "limit_session_rate";
    "MaxSessRate" Gauge "max_session_rate";
    "SslRate" Gauge "current_ssl_rate";
    "SslRateLimit" Gauge "limit_ssl_rate";
    "MaxSslRate" Gauge "max_ssl_rate";
    "SslFrontendKeyRate" Gauge "current_frontend_ssl_key_rate";
    "SslFrontendMaxKeyRate" Gauge "max_frontend_ssl_key_rate";
    "SslFrontendSessionReuse_pct" Gauge "frontend_ssl_reuse";
    "SslBackendKeyRate" Gauge "current_backend_ssl_key_rate";
    "SslBackendMaxKeyRate" Gauge "max_backend_ssl_key_rate";
    "SslCacheLookups" Counter "ssl_cache_lookups_total";
    "SslCacheMisses" Counter "ssl_cache_misses_total";
    "CompressBpsIn" Counter "http_comp_bytes_in_total";
    "CompressBpsOut" Counter "http_comp_bytes_out_total";
    "CompressBpsRateLim" Gauge "limit_http_comp";
    "ZlibMemUsage" Gauge "current_zlib_memory";
    "MaxZlibMemUsage" Gauge "max_zlib_memory";
    "Tasks" Gauge "current_tasks";
    "Run_queue" Gauge "current_run_queue";
    "Idle_pct" Gauge "idle_time_percent";
    "Stopping" Gauge "stopping";
    "Jobs" Gauge "jobs";
    "Unstoppable Jobs" Gauge "unstoppable_jobs";
    "Listeners" Gauge "listeners";
    "ActivePeers" Gauge "active_peers";
    "ConnectedPeers" Gauge "connected_peers";
    "DroppedLogs" Counter "dropped_logs_total";
    "CumRecvLogs" Counter "recv_logs_total";
    "BusyPolling" Gauge "busy_polling_enabled";
    "FailedResolutions" Gauge "failed_resolutions";
    "TotalBytesOut" Counter "bytes_out_total";
    // HAProxy 2.6 misspells this field, so both spellings are listed.
    "TotalSplicdedBytesOut" Counter "spliced_bytes_out_total";
    "TotalSplicedBytesOut" Counter "spliced_bytes_out_total";
    "BytesOutRate" Gauge "bytes_out_rate";
    "TotalWarnings" Gauge "total_warnings";
    "PatternsAdded" Counter "patterns_added_total";
    "PatternsFreed" Counter "patterns_freed_total";
};

/// The row kinds, in output order. The indices in the `columns!` macro must match this order.
pub(super) const KINDS: [RowKind; 4] = [
    RowKind::Frontend,
    RowKind::Backend,
    RowKind::Server,
    RowKind::Listener,
];

/// The `state` labels of servers in HAProxy's exporter.
pub(super) const SERVER_STATES: [&str; 5] = ["DOWN", "UP", "MAINT", "DRAIN", "NOLB"];

/// The `state` labels of health check results.
pub(super) const CHECK_STATES: [&str; 16] = [
    "HANA", "SOCKERR", "L4OK", "L4TOUT", "L4CON", "L6OK", "L6TOUT", "L6RSP", "L7TOUT", "L7RSP",
    "L7OK", "L7OKC", "L7STS", "PROCERR", "PROCTOUT", "PROCOK",
];
