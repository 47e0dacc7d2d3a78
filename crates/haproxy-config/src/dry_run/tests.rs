//! Tests of how a configuration is rewritten for a *dry run*, in which HAProxy routes requests without a network. The
//! added `hafleet_*_by` variables record the line number of the rule that decided a request.

use super::*;

fn dry_run(text: &str) -> DryRun {
    DryRun::new(text, "/c.pem", ServerStates::AllInService)
}

#[test]
fn keeps_rules_and_drops_process_and_server_settings() {
    let text = "\
global
    user haproxy
    no strict-limits
    tune.bufsize 32768
    stats socket /x
peers mine
    peer a 192.0.2.1:1
defaults
    mode http
    option httplog
    log global
frontend web
    bind :80,:81
    bind :443 ssl crt /etc/x.pem alpn h2 verify required ca-file y name tls
    tcp-request connection reject if { src 192.0.2.7 }
    http-request track-sc0 src
    http-request deny if { path /no }
    use_backend app unless { path /yes }
    default_backend app
backend app
    stick-table type ip size 10 peers mine expire 5s
    server a 192.0.2.1:80 check backup id 7 weight 3
    server-template t 2-3 app.example.com:80
";
    let run = dry_run(text);
    let expected = r#"global
    nbthread 1
    maxconn 1000
    no strict-limits
global
    tune.bufsize 32768
peers mine
    disabled
defaults
    mode http
frontend web
    tcp-request content set-var(txn.hafleet_ruled_by) var(sess.hafleet_refused_by)
    tcp-request content reject if { var(sess.hafleet_refused_by) -m found }
    bind "fd@${HAFLEET_SOCKET_0}" accept-proxy id 1
    bind "fd@${HAFLEET_SOCKET_1}" accept-proxy id 2 ssl crt /c.pem alpn h2 name tls
    acl hafleet_skip var(sess.hafleet_accepted) -m found
    acl hafleet_skip so_id ge 1000000
    tcp-request session accept if { so_id ge 1000000 } { str(1),concat(_,sess.hafleet_probes),set-var(sess.hafleet_probes) -m len 0 }
    tcp-request session set-var(sess.hafleet_refused_by) int(15) if !hafleet_skip { src 192.0.2.7 }
    tcp-request session accept if { var(sess.hafleet_refused_by) -m found }
    http-request allow if { str(2),concat(_,sess.hafleet_probes),set-var(sess.hafleet_probes) -m len 0 }
    http-request set-var(txn.hafleet_ruled_by) int(16)
    http-request track-sc0 src_port
    http-request set-var(txn.hafleet_ruled_by) int(17)
    http-request deny if { path /no }
    use_backend app if { int(18),set-var(txn.hafleet_chosen_by) -m found } { always_false }
    use_backend app unless { path /yes }
    default_backend app
    log stdout format raw local0
    log-format "%cp %ts %f %b %s %[var(txn.hafleet_chosen_by)] %[var(txn.hafleet_ruled_by)] %[var(sess.hafleet_probes)]"
    http-request set-var(txn.hafleet_ruled_by) int(0)
    use_backend app if { int(0),set-var(txn.hafleet_chosen_by) -m found } { always_false }
    timeout tarpit 1ms
backend app
    stick-table type ip size 10 expire 5s
    server a unix@/nowhere backup id 7
    server t2 unix@/nowhere
    server t3 unix@/nowhere
    retries 0
    timeout tarpit 1ms
"#;
    assert_eq!(run.text, expected);
    // The line numbers 17 and 19 refer to the input `text`.
    let deny_line_index = expected.lines().position(|line| line.contains("deny if"));
    assert_eq!(run.lines[deny_line_index.unwrap()], 17);
    assert_eq!(run.default_backend_line("web"), Some(19));

    // `differences` lists the input lines that can treat a request differently in production. This request arrived on
    // the TLS bind (socket 1, line 14) and reached the `track-sc0` rule (line 16). The added line that contains
    // `str(2)` is that rule's *probe*: it logs ID 2 for each request that reaches the rule.
    let differences = run.differences(&RequestPath {
        socket: 1,
        probes: &[2],
        ..RequestPath::default()
    });
    let expected = [
        (14, DryRunDifference::ClientCertificate),
        (16, DryRunDifference::Counter),
    ];
    assert_eq!(differences, expected);
}

#[test]
fn added_lines_stay_in_the_if_block_of_their_section() {
    let text = ".if feature(X)\nfrontend a\n bind :1\n.else\nfrontend b\n .if A\n acl x path /\n .endif\n.endif\n";
    let text = dry_run(text).text;
    let text = text.split_once("limits\n").unwrap().1;
    // `timeout tarpit` is the last line that a dry run appends to each section.
    let section_ends = text
        .match_indices("timeout tarpit")
        .map(|(offset, _)| offset);
    let section_ends: Vec<_> = section_ends.collect();
    let else_offset = text.find(".else").unwrap();
    let last_endif_offset = text.rfind(".endif").unwrap();
    assert!(
        section_ends[0] < else_offset
            && section_ends[1] < last_endif_offset
            && section_ends.len() == 2,
        "{text}"
    );
    assert!(text.find(" .endif").unwrap() < section_ends[1], "{text}");
}

#[test]
fn selects_the_socket_by_port_and_address() {
    let text = "frontend a\n bind :80\n bind 192.0.2.1:443\nfrontend b\n bind 192.0.2.2:443\n bind 192.0.2.2:80\n\
                frontend c\n bind 192.0.2.1:1\n bind 192.0.2.2:1\n bind [::]:80 v6only\n bind :30-39\n";
    let run = dry_run(text);
    let socket = |port, to: Option<&str>| {
        let to = to.map(|address| address.parse().unwrap());
        let is_ipv6 = false;
        run.socket_for(port, to, is_ipv6)
    };

    // Sockets are numbered in the order of the `bind` lines. An exact address wins over the wildcard.
    assert_eq!(socket(80, None), Ok(0));
    assert_eq!(socket(80, Some("192.0.2.2")), Ok(3));
    assert_eq!(socket(80, Some("192.0.2.9")), Ok(0));
    assert_eq!(socket(443, Some("192.0.2.2")), Ok(2));
    assert_eq!(socket(1, None), Ok(4));

    // An IPv6 client reaches the bind on `[::]`.
    assert_eq!(run.socket_for(80, None, true), Ok(6));

    for (port, to, expected) in [
        (35, None, "binds with a port range"),
        (443, None, "a and b listen on port 443"),
        (443, Some("192.0.2.9"), "no frontend listens on 192.0.2.9"),
        (22, None, "no frontend listens on port 22"),
    ] {
        let error = socket(port, to).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn untested_http3_is_reported_only_for_the_quic_port() {
    let run = dry_run("frontend a\n bind :443 ssl\n bind quic4@:443 ssl alpn h3\n bind :80\n");
    let differences = |port| {
        run.differences(&RequestPath {
            port,
            ..RequestPath::default()
        })
    };
    assert_eq!(differences(443), [(3, DryRunDifference::Http3)]);
    assert_eq!(differences(80), []);
}
