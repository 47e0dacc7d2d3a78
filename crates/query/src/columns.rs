//! The names, types and descriptions of the statistics columns of HAProxy 2.6 to 3.4 (Management Guide, section 9.1).
//! The types are those of `show stat typed`.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    pub is_number: bool,
    pub description: &'static str,
}

pub fn find(name: &str) -> Option<&'static Column> {
    COLUMNS.iter().find(|column| column.name == name)
}

/// Columns that HAProxy 2.8 renamed, as (old name, new name).
const RENAMED: &[(&str, &str)] = &[
    (
        "quic_streams_data_blocked_bidi",
        "quic_streams_blocked_bidi",
    ),
    ("quic_streams_data_blocked_uni", "quic_streams_blocked_uni"),
];

/// Returns the other name of a renamed column. `name` may be either its old or its new name.
pub fn alias(name: &str) -> Option<&'static str> {
    find_alias(RENAMED, name)
}

/// Looks up `name` on both sides of `pairs`, and returns the name that it is paired with.
pub(crate) fn find_alias(
    pairs: &[(&'static str, &'static str)],
    name: &str,
) -> Option<&'static str> {
    pairs.iter().find_map(|(older, newer)| match name {
        name if name == *older => Some(*newer),
        name if name == *newer => Some(*older),
        _ => None,
    })
}

const fn number(name: &'static str, description: &'static str) -> Column {
    Column {
        name,
        is_number: true,
        description,
    }
}

const fn text(name: &'static str, description: &'static str) -> Column {
    Column {
        name,
        is_number: false,
        description,
    }
}

/// All columns, in HAProxy's order. `make reference` writes them into the manual.
pub const COLUMNS: &[Column] = &[
    text("pxname", "frontend or backend name"),
    text("svname", "server or listener name, or FRONTEND or BACKEND"),
    number("qcur", "currently queued requests"),
    number("qmax", "peak number of queued requests"),
    number("scur", "current sessions"),
    number("smax", "peak number of concurrent sessions"),
    number(
        "slim",
        "configured session limit; empty for a server without a limit",
    ),
    number("stot", "total sessions since the process started"),
    number("bin", "bytes received from clients"),
    number("bout", "bytes sent to clients"),
    number("dreq", "denied requests"),
    number("dresp", "denied responses"),
    number("ereq", "request errors"),
    number("econ", "failed connections to servers"),
    number("eresp", "response errors"),
    number("wretr", "connection retries"),
    number("wredis", "requests redispatched to another server"),
    text(
        "status",
        "status as HAProxy reports it, such as UP, DOWN or MAINT",
    ),
    number(
        "weight",
        "effective weight; for a backend, the sum over its servers",
    ),
    number(
        "act",
        "for a backend, active servers that are up; for a server, 1 if it is active",
    ),
    number(
        "bck",
        "for a backend, backup servers that are up; for a server, 1 if it is a backup",
    ),
    number(
        "chkfail",
        "health checks that failed while the server was up",
    ),
    number("chkdown", "transitions from up to down"),
    number("lastchg", "seconds since the last state change"),
    number("downtime", "total downtime in seconds"),
    number("qlimit", "configured queue length limit"),
    number("pid", "relative process number, starting at 1"),
    number("iid", "numeric ID of the frontend or backend"),
    number("sid", "numeric ID of the server within its backend"),
    number(
        "throttle",
        "percentage of the server's weight in effect during slow start",
    ),
    number(
        "lbtot",
        "number of times that load balancing selected the server",
    ),
    text("tracked", "server whose health checks this server tracks"),
    number(
        "type",
        "row type: 0 frontend, 1 backend, 2 server, 3 listener",
    ),
    number("rate", "new sessions in the last second"),
    number("rate_lim", "configured limit on new sessions per second"),
    number("rate_max", "peak number of new sessions per second"),
    text(
        "check_status",
        "result of the last health check, such as L7OK",
    ),
    number(
        "check_code",
        "response status code of the last health check",
    ),
    number(
        "check_duration",
        "duration of the last health check in milliseconds",
    ),
    number("hrsp_1xx", "responses with status 1xx"),
    number("hrsp_2xx", "responses with status 2xx"),
    number("hrsp_3xx", "responses with status 3xx"),
    number("hrsp_4xx", "responses with status 4xx"),
    number("hrsp_5xx", "responses with status 5xx"),
    number("hrsp_other", "responses with any other status"),
    number(
        "hanafail",
        "failed checks caused by errors in live traffic (`observe` and `on-error`)",
    ),
    number("req_rate", "requests in the last second"),
    number("req_rate_max", "peak number of requests per second"),
    number("req_tot", "total requests since the process started"),
    number("cli_abrt", "transfers aborted by the client"),
    number("srv_abrt", "transfers aborted by the server"),
    number("comp_in", "response bytes before compression"),
    number("comp_out", "response bytes after compression"),
    number("comp_byp", "response bytes that bypassed compression"),
    number("comp_rsp", "compressed responses"),
    number(
        "lastsess",
        "seconds since the last session; -1 if there has been none",
    ),
    text(
        "last_chk",
        "output or error message of the last health check",
    ),
    text(
        "last_agt",
        "output or error message of the last agent check",
    ),
    number(
        "qtime",
        "average queue time in milliseconds over the last 1024 requests",
    ),
    number(
        "ctime",
        "average connect time in milliseconds over the last 1024 requests",
    ),
    number(
        "rtime",
        "average response time in milliseconds over the last 1024 requests",
    ),
    number(
        "ttime",
        "average total time in milliseconds over the last 1024 requests",
    ),
    text("agent_status", "result of the last agent check"),
    number("agent_code", "status code of the last agent check"),
    number(
        "agent_duration",
        "duration of the last agent check in milliseconds",
    ),
    text("check_desc", "human-readable description of `check_status`"),
    text("agent_desc", "human-readable description of `agent_status`"),
    number(
        "check_rise",
        "successful health checks needed to mark the server up",
    ),
    number(
        "check_fall",
        "failed health checks needed to mark the server down",
    ),
    number(
        "check_health",
        "health check counter, which moves between the rise and fall thresholds",
    ),
    number(
        "agent_rise",
        "successful agent checks needed to mark the server up",
    ),
    number(
        "agent_fall",
        "failed agent checks needed to mark the server down",
    ),
    number(
        "agent_health",
        "agent check counter, which moves between the rise and fall thresholds",
    ),
    text(
        "addr",
        "address and port; requires the operator level on a stats socket",
    ),
    text(
        "cookie",
        "server's cookie value or backend's cookie name; requires the operator level on a stats socket",
    ),
    text("mode", "proxy mode: http or tcp"),
    text("algo", "load balancing algorithm"),
    number("conn_rate", "new connections in the last second"),
    number("conn_rate_max", "peak number of new connections per second"),
    number("conn_tot", "total connections since the process started"),
    number(
        "intercepted",
        "requests that HAProxy handled itself instead of forwarding them",
    ),
    number("dcon", "denied connections"),
    number("dses", "denied sessions"),
    number("wrew", "failed header rewrites"),
    number("connect", "connection attempts to servers"),
    number("reuse", "reused server connections"),
    number("cache_lookups", "cache lookups"),
    number("cache_hits", "cache hits"),
    number("srv_icur", "idle server connections available for reuse"),
    number("src_ilim", "limit on idle server connections"),
    number("qtime_max", "maximum queue time in milliseconds"),
    number("ctime_max", "maximum connect time in milliseconds"),
    number("rtime_max", "maximum response time in milliseconds"),
    number("ttime_max", "maximum total time in milliseconds"),
    number("eint", "internal errors"),
    number(
        "idle_conn_cur",
        "idle connections that are not yet known to be safe to reuse",
    ),
    number("safe_conn_cur", "idle connections that are safe to reuse"),
    number("used_conn_cur", "connections in use"),
    number("need_conn_est", "estimated number of connections needed"),
    number(
        "uweight",
        "configured weight; for a backend, the sum over its servers",
    ),
    number(
        "agg_server_status",
        "aggregated gauge of the states of a backend's servers",
    ),
    number(
        "agg_server_check_status",
        "deprecated name of `agg_server_status`",
    ),
    number(
        "agg_check_status",
        "aggregated gauge of the health check results of a backend's servers",
    ),
    number("ssl_sess", "TLS handshakes"),
    number("ssl_reused_sess", "resumed TLS sessions"),
    number("ssl_failed_handshake", "failed TLS handshakes"),
    number("h2_headers_rcvd", "HTTP/2: HEADERS frames received"),
    number("h2_data_rcvd", "HTTP/2: DATA frames received"),
    number("h2_settings_rcvd", "HTTP/2: SETTINGS frames received"),
    number("h2_rst_stream_rcvd", "HTTP/2: RST_STREAM frames received"),
    number("h2_goaway_rcvd", "HTTP/2: GOAWAY frames received"),
    number(
        "h2_detected_conn_protocol_errors",
        "HTTP/2: detected connection protocol errors",
    ),
    number(
        "h2_detected_strm_protocol_errors",
        "HTTP/2: detected stream protocol errors",
    ),
    number("h2_rst_stream_resp", "HTTP/2: RST_STREAM frames sent"),
    number("h2_goaway_resp", "HTTP/2: GOAWAY frames sent"),
    number("h2_open_connections", "HTTP/2: open connections"),
    number("h2_backend_open_streams", "HTTP/2: open backend streams"),
    number("h2_total_connections", "HTTP/2: total connections"),
    number("h2_backend_total_streams", "HTTP/2: total backend streams"),
    number("h1_open_connections", "HTTP/1: open connections"),
    number("h1_open_streams", "HTTP/1: open streams"),
    number("h1_total_connections", "HTTP/1: total connections"),
    number("h1_total_streams", "HTTP/1: total streams"),
    number("h1_bytes_in", "HTTP/1: bytes received"),
    number("h1_bytes_out", "HTTP/1: bytes sent"),
    number(
        "h1_spliced_bytes_in",
        "HTTP/1: bytes received with kernel splicing",
    ),
    number(
        "h1_spliced_bytes_out",
        "HTTP/1: bytes sent with kernel splicing",
    ),
    number(
        "srid",
        "revision of the server ID, which detects reuse of the ID (since 3.0)",
    ),
    number("sess_other", "non-HTTP sessions (since 3.0)"),
    number("h1sess", "HTTP/1 sessions (since 3.0)"),
    number("h2sess", "HTTP/2 sessions (since 3.0)"),
    number("h3sess", "HTTP/3 sessions (since 3.0)"),
    number("req_other", "non-HTTP requests (since 3.0)"),
    number("h1req", "HTTP/1 requests (since 3.0)"),
    number("h2req", "HTTP/2 requests (since 3.0)"),
    number("h3req", "HTTP/3 requests (since 3.0)"),
    text("proto", "listener protocol (since 3.0)"),
    number("priv_idle_cur", "private idle connections (since 3.2)"),
    number("reqbin", "request bytes received from clients (since 3.3)"),
    number("reqbout", "request bytes sent to servers (since 3.3)"),
    number("resbin", "response bytes received from servers (since 3.3)"),
    number("resbout", "response bytes sent to clients (since 3.3)"),
    number(
        "ssl_ocsp_staple",
        "TLS handshakes with a stapled OCSP response",
    ),
    number(
        "ssl_failed_ocsp_staple",
        "TLS handshakes whose OCSP response could not be stapled",
    ),
    number("h3_data", "HTTP/3: DATA frames received"),
    number("h3_headers", "HTTP/3: HEADERS frames received"),
    number("h3_cancel_push", "HTTP/3: CANCEL_PUSH frames received"),
    number("h3_push_promise", "HTTP/3: PUSH_PROMISE frames received"),
    number("h3_max_push_id", "HTTP/3: MAX_PUSH_ID frames received"),
    number("h3_goaway", "HTTP/3: GOAWAY frames received"),
    number("h3_settings", "HTTP/3: SETTINGS frames received"),
    number("h3_no_error", "HTTP/3: errors of type H3_NO_ERROR"),
    number(
        "h3_general_protocol_error",
        "HTTP/3: errors of type H3_GENERAL_PROTOCOL_ERROR",
    ),
    number(
        "h3_internal_error",
        "HTTP/3: errors of type H3_INTERNAL_ERROR",
    ),
    number(
        "h3_stream_creation_error",
        "HTTP/3: errors of type H3_STREAM_CREATION_ERROR",
    ),
    number(
        "h3_closed_critical_stream",
        "HTTP/3: errors of type H3_CLOSED_CRITICAL_STREAM",
    ),
    number(
        "h3_frame_unexpected",
        "HTTP/3: errors of type H3_FRAME_UNEXPECTED",
    ),
    number("h3_frame_error", "HTTP/3: errors of type H3_FRAME_ERROR"),
    number(
        "h3_excessive_load",
        "HTTP/3: errors of type H3_EXCESSIVE_LOAD",
    ),
    number("h3_id_error", "HTTP/3: errors of type H3_ID_ERROR"),
    number(
        "h3_settings_error",
        "HTTP/3: errors of type H3_SETTINGS_ERROR",
    ),
    number(
        "h3_missing_settings",
        "HTTP/3: errors of type H3_MISSING_SETTINGS",
    ),
    number(
        "h3_request_rejected",
        "HTTP/3: errors of type H3_REQUEST_REJECTED",
    ),
    number(
        "h3_request_cancelled",
        "HTTP/3: errors of type H3_REQUEST_CANCELLED",
    ),
    number(
        "h3_request_incomplete",
        "HTTP/3: errors of type H3_REQUEST_INCOMPLETE",
    ),
    number(
        "h3_message_error",
        "HTTP/3: errors of type H3_MESSAGE_ERROR",
    ),
    number(
        "h3_connect_error",
        "HTTP/3: errors of type H3_CONNECT_ERROR",
    ),
    number(
        "h3_version_fallback",
        "HTTP/3: errors of type H3_VERSION_FALLBACK",
    ),
    number(
        "pack_decompression_failed",
        "HTTP/3: QPACK decompression failures",
    ),
    number(
        "qpack_encoder_stream_error",
        "HTTP/3: QPACK encoder stream errors",
    ),
    number(
        "qpack_decoder_stream_error",
        "HTTP/3: QPACK decoder stream errors",
    ),
    number("quic_rxbuf_full", "QUIC: receive buffer full events"),
    number("quic_dropped_pkt", "QUIC: dropped packets"),
    number(
        "quic_dropped_pkt_bufoverrun",
        "QUIC: packets dropped because of a buffer overrun",
    ),
    number(
        "quic_dropped_parsing_pkt",
        "QUIC: packets dropped because of a parsing error",
    ),
    number(
        "quic_socket_full",
        "QUIC: sends that failed because the socket buffer was full",
    ),
    number("quic_sendto_err", "QUIC: send errors"),
    number("quic_sendto_err_unknwn", "QUIC: unclassified send errors"),
    number("quic_sent_pkt", "QUIC: packets sent"),
    number("quic_lost_pkt", "QUIC: packets lost"),
    number(
        "quic_too_short_dgram",
        "QUIC: datagrams that were too short",
    ),
    number("quic_retry_sent", "QUIC: Retry packets sent"),
    number("quic_retry_validated", "QUIC: validated Retry tokens"),
    number("quic_retry_error", "QUIC: invalid Retry tokens"),
    number("quic_half_open_conn", "QUIC: half-open connections"),
    number("quic_hdshk_fail", "QUIC: failed handshakes"),
    number("quic_stless_rst_sent", "QUIC: stateless resets sent"),
    number(
        "quic_conn_migration_done",
        "QUIC: completed connection migrations",
    ),
    number(
        "quic_transp_err_no_error",
        "QUIC: transport errors of type NO_ERROR",
    ),
    number(
        "quic_transp_err_internal_error",
        "QUIC: transport errors of type INTERNAL_ERROR",
    ),
    number(
        "quic_transp_err_connection_refused",
        "QUIC: transport errors of type CONNECTION_REFUSED",
    ),
    number(
        "quic_transp_err_flow_control_error",
        "QUIC: transport errors of type FLOW_CONTROL_ERROR",
    ),
    number(
        "quic_transp_err_stream_limit_error",
        "QUIC: transport errors of type STREAM_LIMIT_ERROR",
    ),
    number(
        "quic_transp_err_stream_state_error",
        "QUIC: transport errors of type STREAM_STATE_ERROR",
    ),
    number(
        "quic_transp_err_final_size_error",
        "QUIC: transport errors of type FINAL_SIZE_ERROR",
    ),
    number(
        "quic_transp_err_frame_encoding_error",
        "QUIC: transport errors of type FRAME_ENCODING_ERROR",
    ),
    number(
        "quic_transp_err_transport_parameter_error",
        "QUIC: transport errors of type TRANSPORT_PARAMETER_ERROR",
    ),
    number(
        "quic_transp_err_connection_id_limit",
        "QUIC: transport errors of type CONNECTION_ID_LIMIT",
    ),
    number(
        "quic_transp_err_protocol_violation_error",
        "QUIC: transport errors of type PROTOCOL_VIOLATION",
    ),
    number(
        "quic_transp_err_invalid_token",
        "QUIC: transport errors of type INVALID_TOKEN",
    ),
    number(
        "quic_transp_err_application_error",
        "QUIC: transport errors of type APPLICATION_ERROR",
    ),
    number(
        "quic_transp_err_crypto_buffer_exceeded",
        "QUIC: transport errors of type CRYPTO_BUFFER_EXCEEDED",
    ),
    number(
        "quic_transp_err_key_update_error",
        "QUIC: transport errors of type KEY_UPDATE_ERROR",
    ),
    number(
        "quic_transp_err_aead_limit_reached",
        "QUIC: transport errors of type AEAD_LIMIT_REACHED",
    ),
    number(
        "quic_transp_err_no_viable_path",
        "QUIC: transport errors of type NO_VIABLE_PATH",
    ),
    number(
        "quic_transp_err_crypto_error",
        "QUIC: transport errors of type CRYPTO_ERROR",
    ),
    number(
        "quic_transp_err_unknown_error",
        "QUIC: transport errors of an unknown type",
    ),
    number("quic_data_blocked", "QUIC: DATA_BLOCKED frames received"),
    number(
        "quic_stream_data_blocked",
        "QUIC: STREAM_DATA_BLOCKED frames received",
    ),
    number(
        "quic_streams_blocked_bidi",
        "QUIC: STREAMS_BLOCKED frames received for bidirectional streams",
    ),
    number(
        "quic_streams_blocked_uni",
        "QUIC: STREAMS_BLOCKED frames received for unidirectional streams",
    ),
    number(
        "quic_ncbuf_gap_limit",
        "QUIC: failures because a reassembly buffer reached its gap limit",
    ),
    number(
        "quic_streams_data_blocked_bidi",
        "name of `quic_streams_blocked_bidi` before 2.8",
    ),
    number(
        "quic_streams_data_blocked_uni",
        "name of `quic_streams_blocked_uni` before 2.8",
    ),
];
