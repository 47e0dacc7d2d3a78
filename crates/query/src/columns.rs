//! The names, types and descriptions of the statistics columns of HAProxy 2.6 to 3.4 (Management Guide, section 9.1).
//! The types are those of `show stat typed`.

/// A column of HAProxy's statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    pub is_number: bool,
    /// The description in the manual.
    pub meaning: &'static str,
}

/// Returns the column called `name`, or `None` if no known HAProxy version has it.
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

/// Returns the new name for a renamed column's old name, and vice versa.
pub fn other_name(name: &str) -> Option<&'static str> {
    other(RENAMED, name)
}

/// Returns the other name of the pair that contains `name`.
pub(crate) fn other(pairs: &[(&'static str, &'static str)], name: &str) -> Option<&'static str> {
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
        meaning: description,
    }
}

const fn text(name: &'static str, description: &'static str) -> Column {
    Column {
        name,
        is_number: false,
        meaning: description,
    }
}

/// All columns, in HAProxy's order. `make reference` writes them into the manual.
pub const COLUMNS: &[Column] = &[
    text("pxname", "name of the frontend or backend"),
    text(
        "svname",
        "name of the server or listener, or FRONTEND or BACKEND",
    ),
    number("qcur", "requests in the queue now"),
    number("qmax", "most requests in the queue at once"),
    number("scur", "sessions now"),
    number("smax", "most sessions at once"),
    number("slim", "limit of sessions; empty for a server without one"),
    number("stot", "sessions since the start"),
    number("bin", "bytes from clients"),
    number("bout", "bytes to clients"),
    number("dreq", "requests denied"),
    number("dresp", "responses denied"),
    number("ereq", "request errors"),
    number("econ", "errors on connecting to a server"),
    number("eresp", "response errors"),
    number("wretr", "connections tried again"),
    number("wredis", "requests sent to another server"),
    text("status", "state in HAProxy's words"),
    number(
        "weight",
        "weight in force; of a backend the sum of its servers'",
    ),
    number(
        "act",
        "active servers that are up; of a server, whether it is active",
    ),
    number(
        "bck",
        "backup servers that are up; of a server, whether it is a backup",
    ),
    number("chkfail", "failed checks while up"),
    number("chkdown", "changes from up to down"),
    number("lastchg", "seconds since the last change of state"),
    number("downtime", "seconds down in all"),
    number("qlimit", "limit of the queue"),
    number("pid", "number of the process, from 1"),
    number("iid", "number of the frontend or backend"),
    number("sid", "number of the server in its backend"),
    number("throttle", "percent of its weight during slow start"),
    number("lbtot", "times that balancing chose it"),
    text("tracked", "server whose checks it follows"),
    number("type", "0 frontend, 1 backend, 2 server, 3 listener"),
    number("rate", "sessions in the last second"),
    number("rate_lim", "limit of sessions in a second"),
    number("rate_max", "most sessions in a second"),
    text("check_status", "result of the last check, such as L7OK"),
    number("check_code", "status code of the last check"),
    number("check_duration", "milliseconds that the last check took"),
    number("hrsp_1xx", "responses with status 1xx"),
    number("hrsp_2xx", "responses with status 2xx"),
    number("hrsp_3xx", "responses with status 3xx"),
    number("hrsp_4xx", "responses with status 4xx"),
    number("hrsp_5xx", "responses with status 5xx"),
    number("hrsp_other", "responses with another status"),
    number("hanafail", "failed checks of health by traffic"),
    number("req_rate", "requests in the last second"),
    number("req_rate_max", "most requests in a second"),
    number("req_tot", "requests since the start"),
    number("cli_abrt", "transfers that the client aborted"),
    number("srv_abrt", "transfers that the server aborted"),
    number("comp_in", "response bytes given to the compressor"),
    number("comp_out", "response bytes that it made"),
    number("comp_byp", "response bytes that it left alone"),
    number("comp_rsp", "responses compressed"),
    number(
        "lastsess",
        "seconds since the last session; -1 before the first",
    ),
    text("last_chk", "words of the last check"),
    text("last_agt", "words of the last agent check"),
    number(
        "qtime",
        "mean milliseconds in the queue, last 1024 requests",
    ),
    number("ctime", "mean milliseconds to connect, last 1024 requests"),
    number("rtime", "mean milliseconds to respond, last 1024 requests"),
    number("ttime", "mean milliseconds in all, last 1024 requests"),
    text("agent_status", "result of the last agent check"),
    number("agent_code", "code of the last agent check"),
    number(
        "agent_duration",
        "milliseconds that the last agent check took",
    ),
    text("check_desc", "check_status in words"),
    text("agent_desc", "agent_status in words"),
    number("check_rise", "passed checks until it is up"),
    number("check_fall", "failed checks until it is down"),
    number("check_health", "where it is between the two"),
    number("agent_rise", "passed agent checks until it is up"),
    number("agent_fall", "failed agent checks until it is down"),
    number("agent_health", "where it is between the two"),
    text("addr", "address and port; only for operators of the socket"),
    text(
        "cookie",
        "its cookie, or the name of the backend's; only for operators",
    ),
    text("mode", "http or tcp"),
    text("algo", "how it balances"),
    number("conn_rate", "connections in the last second"),
    number("conn_rate_max", "most connections in a second"),
    number("conn_tot", "connections since the start"),
    number("intercepted", "requests that HAProxy answered itself"),
    number("dcon", "connections denied"),
    number("dses", "sessions denied"),
    number("wrew", "rewrites that failed"),
    number("connect", "connections made to servers"),
    number("reuse", "connections to servers used again"),
    number("cache_lookups", "lookups in the cache"),
    number("cache_hits", "hits in the cache"),
    number("srv_icur", "idle connections to the server"),
    number("src_ilim", "limit of idle connections to the server"),
    number("qtime_max", "most milliseconds in the queue"),
    number("ctime_max", "most milliseconds to connect"),
    number("rtime_max", "most milliseconds to respond"),
    number("ttime_max", "most milliseconds in all"),
    number("eint", "internal errors"),
    number("idle_conn_cur", "idle connections that may not be shared"),
    number("safe_conn_cur", "idle connections that may be shared"),
    number("used_conn_cur", "connections in use"),
    number("need_conn_est", "connections thought to be needed"),
    number(
        "uweight",
        "weight that was set; of a backend the sum of its servers'",
    ),
    number(
        "agg_server_status",
        "servers that are up (its name is older than its meaning)",
    ),
    number("agg_server_check_status", "the same under its older name"),
    number("agg_check_status", "servers by the result of their checks"),
    number("ssl_sess", "TLS handshakes"),
    number("ssl_reused_sess", "TLS sessions resumed"),
    number("ssl_failed_handshake", "TLS handshakes that failed"),
    number("h2_headers_rcvd", "HTTP/2: headers received"),
    number("h2_data_rcvd", "HTTP/2: data received"),
    number("h2_settings_rcvd", "HTTP/2: settings received"),
    number("h2_rst_stream_rcvd", "HTTP/2: rst stream received"),
    number("h2_goaway_rcvd", "HTTP/2: goaway received"),
    number(
        "h2_detected_conn_protocol_errors",
        "HTTP/2: detected connection protocol errors",
    ),
    number(
        "h2_detected_strm_protocol_errors",
        "HTTP/2: detected stream protocol errors",
    ),
    number("h2_rst_stream_resp", "HTTP/2: rst stream sent"),
    number("h2_goaway_resp", "HTTP/2: goaway sent"),
    number("h2_open_connections", "HTTP/2: open connections"),
    number("h2_backend_open_streams", "HTTP/2: backend open streams"),
    number("h2_total_connections", "HTTP/2: total connections"),
    number("h2_backend_total_streams", "HTTP/2: backend total streams"),
    number("h1_open_connections", "HTTP/1: open connections"),
    number("h1_open_streams", "HTTP/1: open streams"),
    number("h1_total_connections", "HTTP/1: total connections"),
    number("h1_total_streams", "HTTP/1: total streams"),
    number("h1_bytes_in", "HTTP/1: bytes in"),
    number("h1_bytes_out", "HTTP/1: bytes out"),
    number("h1_spliced_bytes_in", "HTTP/1: spliced bytes in"),
    number("h1_spliced_bytes_out", "HTTP/1: spliced bytes out"),
    number("srid", "number of the server's last change (3.0)"),
    number("sess_other", "sessions of no HTTP version (3.0)"),
    number("h1sess", "HTTP/1 sessions (3.0)"),
    number("h2sess", "HTTP/2 sessions (3.0)"),
    number("h3sess", "HTTP/3 sessions (3.0)"),
    number("req_other", "requests of no HTTP version (3.0)"),
    number("h1req", "HTTP/1 requests (3.0)"),
    number("h2req", "HTTP/2 requests (3.0)"),
    number("h3req", "HTTP/3 requests (3.0)"),
    text("proto", "protocol of a listener (3.0)"),
    number("priv_idle_cur", "private idle connections (3.2)"),
    number("reqbin", "bytes of requests from clients (3.3)"),
    number("reqbout", "bytes of requests to servers (3.3)"),
    number("resbin", "bytes of responses from servers (3.3)"),
    number("resbout", "bytes of responses to clients (3.3)"),
    number(
        "ssl_ocsp_staple",
        "TLS handshakes with a stapled OCSP response",
    ),
    number(
        "ssl_failed_ocsp_staple",
        "TLS handshakes whose OCSP response could not be stapled",
    ),
    number("h3_data", "HTTP/3: data"),
    number("h3_headers", "HTTP/3: headers"),
    number("h3_cancel_push", "HTTP/3: cancel push"),
    number("h3_push_promise", "HTTP/3: push promise"),
    number("h3_max_push_id", "HTTP/3: max push id"),
    number("h3_goaway", "HTTP/3: goaway"),
    number("h3_settings", "HTTP/3: settings"),
    number("h3_no_error", "HTTP/3: no error"),
    number(
        "h3_general_protocol_error",
        "HTTP/3: general protocol error",
    ),
    number("h3_internal_error", "HTTP/3: internal error"),
    number("h3_stream_creation_error", "HTTP/3: stream creation error"),
    number(
        "h3_closed_critical_stream",
        "HTTP/3: closed critical stream",
    ),
    number("h3_frame_unexpected", "HTTP/3: frame unexpected"),
    number("h3_frame_error", "HTTP/3: frame error"),
    number("h3_excessive_load", "HTTP/3: excessive load"),
    number("h3_id_error", "HTTP/3: id error"),
    number("h3_settings_error", "HTTP/3: settings error"),
    number("h3_missing_settings", "HTTP/3: missing settings"),
    number("h3_request_rejected", "HTTP/3: request rejected"),
    number("h3_request_cancelled", "HTTP/3: request cancelled"),
    number("h3_request_incomplete", "HTTP/3: request incomplete"),
    number("h3_message_error", "HTTP/3: message error"),
    number("h3_connect_error", "HTTP/3: connect error"),
    number("h3_version_fallback", "HTTP/3: version fallback"),
    number(
        "pack_decompression_failed",
        "HTTP/3: QPACK decompression failed",
    ),
    number(
        "qpack_encoder_stream_error",
        "HTTP/3: QPACK encoder stream errors",
    ),
    number(
        "qpack_decoder_stream_error",
        "HTTP/3: QPACK decoder stream errors",
    ),
    number("quic_rxbuf_full", "QUIC: receive buffer full"),
    number("quic_dropped_pkt", "QUIC: packets dropped"),
    number(
        "quic_dropped_pkt_bufoverrun",
        "QUIC: packets dropped for want of buffers",
    ),
    number(
        "quic_dropped_parsing_pkt",
        "QUIC: packets dropped as unreadable",
    ),
    number("quic_socket_full", "QUIC: socket full"),
    number("quic_sendto_err", "QUIC: errors on sending"),
    number("quic_sendto_err_unknwn", "QUIC: unknown errors on sending"),
    number("quic_sent_pkt", "QUIC: packets sent"),
    number("quic_lost_pkt", "QUIC: packets lost"),
    number(
        "quic_too_short_dgram",
        "QUIC: datagrams that were too short",
    ),
    number("quic_retry_sent", "QUIC: retry sent"),
    number("quic_retry_validated", "QUIC: retry validated"),
    number("quic_retry_error", "QUIC: retry error"),
    number("quic_half_open_conn", "QUIC: half-open connections"),
    number("quic_hdshk_fail", "QUIC: handshakes that failed"),
    number("quic_stless_rst_sent", "QUIC: stateless resets sent"),
    number(
        "quic_conn_migration_done",
        "QUIC: connections that changed their address",
    ),
    number(
        "quic_transp_err_no_error",
        "QUIC: transport errors, no error",
    ),
    number(
        "quic_transp_err_internal_error",
        "QUIC: transport errors, internal error",
    ),
    number(
        "quic_transp_err_connection_refused",
        "QUIC: transport errors, connection refused",
    ),
    number(
        "quic_transp_err_flow_control_error",
        "QUIC: transport errors, flow control error",
    ),
    number(
        "quic_transp_err_stream_limit_error",
        "QUIC: transport errors, stream limit error",
    ),
    number(
        "quic_transp_err_stream_state_error",
        "QUIC: transport errors, stream state error",
    ),
    number(
        "quic_transp_err_final_size_error",
        "QUIC: transport errors, final size error",
    ),
    number(
        "quic_transp_err_frame_encoding_error",
        "QUIC: transport errors, frame encoding error",
    ),
    number(
        "quic_transp_err_transport_parameter_error",
        "QUIC: transport errors, transport parameter error",
    ),
    number(
        "quic_transp_err_connection_id_limit",
        "QUIC: transport errors, connection id limit",
    ),
    number(
        "quic_transp_err_protocol_violation_error",
        "QUIC: transport errors, protocol violation error",
    ),
    number(
        "quic_transp_err_invalid_token",
        "QUIC: transport errors, invalid token",
    ),
    number(
        "quic_transp_err_application_error",
        "QUIC: transport errors, application error",
    ),
    number(
        "quic_transp_err_crypto_buffer_exceeded",
        "QUIC: transport errors, crypto buffer exceeded",
    ),
    number(
        "quic_transp_err_key_update_error",
        "QUIC: transport errors, key update error",
    ),
    number(
        "quic_transp_err_aead_limit_reached",
        "QUIC: transport errors, aead limit reached",
    ),
    number(
        "quic_transp_err_no_viable_path",
        "QUIC: transport errors, no viable path",
    ),
    number(
        "quic_transp_err_crypto_error",
        "QUIC: transport errors, crypto error",
    ),
    number(
        "quic_transp_err_unknown_error",
        "QUIC: transport errors, unknown error",
    ),
    number("quic_data_blocked", "QUIC: data blocked"),
    number("quic_stream_data_blocked", "QUIC: stream data blocked"),
    number("quic_streams_blocked_bidi", "QUIC: streams blocked bidi"),
    number("quic_streams_blocked_uni", "QUIC: streams blocked uni"),
    number(
        "quic_ncbuf_gap_limit",
        "QUIC: times that too many gaps were in a buffer",
    ),
    number(
        "quic_streams_data_blocked_bidi",
        "QUIC: streams blocked bidi, under the name before 2.8",
    ),
    number(
        "quic_streams_data_blocked_uni",
        "QUIC: streams blocked uni, under the name before 2.8",
    ),
];
