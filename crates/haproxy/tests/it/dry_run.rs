//! A *dry run* predicts the route of a request by sending the request through a separate, isolated HAProxy. The
//! prediction is a *trace*. A trace must either match what a real client gets, or list its *differences*: the reasons
//! why production might behave differently from the dry run.

use std::future::poll_fn;
use std::process::Command;
use std::sync::mpsc;
use std::task::Context;
use std::thread;
use std::time::Duration;

use hafleet_haproxy::dry_run::{DryRunDifference, HttpVersion, RouteOutcome, RouteTrace};
use hafleet_model::spec::RouteTest;
use serde_json::json;
use tokio::runtime::Handle;

use crate::harness::{Home, apply, sandboxed};
use crate::route_traces::trace_requests;

const DEFAULTS: &str = "\
defaults
    mode http
    timeout client 5s
    timeout server 5s
    timeout connect 5s
";

fn spec(configuration: &str) -> String {
    json!({"version": 1, "haproxy_cfg": format!("{DEFAULTS}{configuration}")}).to_string()
}

/// Parses a request of the form `URL [HEADER:VALUE]…`.
fn request(text: &str) -> RouteTest {
    let mut words = text.split(' ');
    let test = RouteTest::for_url(words.next().unwrap());
    let headers = words.map(|header| header.split_once(':').unwrap());
    RouteTest {
        from: Some([127, 0, 0, 1].into()),
        headers: headers
            .map(|(name, value)| (name.into(), value.into()))
            .collect(),
        ..test
    }
}

/// Returns the status that curl gets, which is 0 for a closed connection.
fn real_status(test: &RouteTest, version: HttpVersion) -> u16 {
    let version_flag = match version {
        HttpVersion::Http1 => "--http1.1",
        HttpVersion::Http2 if test.url.starts_with("https:") => "--http2",
        HttpVersion::Http2 => "--http2-prior-knowledge",
    };
    let mut curl = Command::new("curl");
    curl.args([
        "-sk",
        "-m10",
        "-o/dev/null",
        "-w%{http_code}",
        "--connect-to",
        "::127.0.0.1:",
    ]);
    curl.args(
        test.headers
            .iter()
            .map(|(name, value)| format!("-H{name}: {value}")),
    );
    let output = curl.args([version_flag, &test.url]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().parse().unwrap()
}

/// Returns the status that `trace` predicts, or 0 for a closed connection. A request that reaches a server counts as
/// 200, because the test's backend server always responds with 200.
fn predicted_status(trace: &RouteTrace) -> u16 {
    match trace.outcome {
        RouteOutcome::Server => 200,
        RouteOutcome::LocalResponse { status, .. } => status,
        RouteOutcome::Closed => 0,
    }
}

#[test]
fn each_http_version_gets_the_predicted_response() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("a.pem", "a.test");
        let tls = format!("ssl crt {}/certs/a.pem", home.path().display());
        let spec = spec(&format!(
            "\
frontend web
    bind :8443 {tls} alpn h2,http/1.1
    bind :8444 {tls} alpn http/1.1 ssl-max-ver TLSv1.2
    bind :8080 proto h2
    bind :8081
    bind :8082
    bind 127.0.0.1:8083
    stick-table type ipv6 size 10 store http_req_rate(1m)
    tcp-request connection reject if {{ src_port 0:1023 }}
    tcp-request connection accept if {{ dst_port 8081 8082 }}
    tcp-request connection reject unless {{ dst_port 8080 8083 8443 8444 }}
    tcp-request session reject if {{ dst_port 8082 }}
    http-request deny if {{ url_beg /admin }}
    http-request deny deny_status 410 if {{ path /old }} {{ ssl_fc_protocol TLSv1.2 }}
    http-request deny deny_status 404 if {{ path /dst }} {{ dst 127.0.0.1 }}
    http-request deny deny_status 405 if {{ hdr(host) b.test }}
    http-request track-sc0 src if {{ path /count }}
    http-request deny if {{ path /count }} !{{ sc_http_req_rate(0) lt 10 }}
    use_backend empty if {{ path /empty }}
    use_backend mirror if {{ path /mirror }}
    default_backend app
frontend upgrade
    mode tcp
    bind :8445 {tls} alpn h2,http/1.1
    default_backend guarded
backend guarded
    http-request deny if {{ url_beg /admin }}
    server a 127.0.0.1:9000
backend app
    server a 127.0.0.1:9000
backend empty
backend mirror
    server a 127.0.0.1:9000 redir http://mirror.test
frontend server
    bind :9000
    http-request return status 200
"
        ));
        apply(&mut proxy, &spec, 1).await;
        // Each case is a request and its expected statuses. There is one status for each HTTP version that the bind
        // accepts, with HTTP/1.1 first. `/admin` is denied only over HTTP/1.1. Over HTTP/2, HAProxy sees an absolute
        // URL (`https://…`), so `url_beg /admin` does not match.
        let cases: [(&str, &[u16]); 14] = [
            ("https://a.test:8443/", &[200, 200]),
            ("https://a.test:8443/admin", &[403, 200]),
            ("https://a.test:8444/admin", &[403]),
            ("https://a.test:8445/admin", &[403, 200]),
            ("http://a.test:8080/admin", &[200]),
            ("http://a.test:8081/admin", &[403]),
            ("http://a.test:8082/", &[0]),
            ("http://a.test:8083/dst", &[404]),
            ("https://a.test:8443/old", &[200, 200]),
            ("https://a.test:8444/old", &[410]),
            ("https://a.test:8443/ Host:b.test", &[405, 405]),
            ("https://a.test:8443/count", &[200, 200]),
            ("https://a.test:8443/empty", &[503, 503]),
            ("https://a.test:8443/mirror", &[302, 302]),
        ];
        let tests = cases.map(|(text, _)| request(text));
        let traces_per_request = trace_requests(&home, &spec, &tests).await;
        for ((test, traces), (text, expected)) in tests.iter().zip(traces_per_request).zip(cases) {
            let predicted: Vec<_> = traces.iter().map(predicted_status).collect();
            assert_eq!(predicted, expected, "{text}: {traces:?}");
            let versions = traces.iter().map(|trace| trace.version.unwrap());
            let real: Vec<_> = versions.map(|version| real_status(test, version)).collect();
            assert_eq!(real, expected, "{text}");
        }
    });
}

#[test]
fn websocket_and_content_length_requests_are_traced_over_both_versions() {
    sandboxed(async || {
        let spec = spec(
            "\
frontend web
    bind :443 ssl crt /none.pem alpn h2,http/1.1
    http-request deny deny_status 413 if { hdr_val(content-length) gt 1000 }
    use_backend sockets if METH_GET { hdr(upgrade) -i websocket }
    default_backend app
backend app
    server a 192.0.2.1:80
backend sockets
    server a 192.0.2.1:80
",
        );
        let cases = [
            (
                "https://a/ Connection:Upgrade Upgrade:websocket Sec-WebSocket-Key:dGhlIHNhbXBsZSBub25jZQ==",
                "backend sockets",
            ),
            ("https://a/ Connection:keep-alive", "backend app"),
            ("https://a/ Content-Length:10", "backend app"),
            ("https://a/ Content-Length:5000", "status 413"),
        ];
        let tests = cases.map(|(text, _)| request(text));
        let traces_per_request = trace_requests(&Home::new(), &spec, &tests).await;
        for (traces, (text, expected)) in traces_per_request.iter().zip(cases) {
            let results: Vec<_> = traces.iter().map(ToString::to_string).collect();
            // HTTP/1.1 and HTTP/2 give the same result.
            assert_eq!(results, [expected, expected], "{text}");
        }
    });
}

#[test]
fn trace_lists_only_the_differences_that_affect_the_request() {
    use DryRunDifference as D;
    sandboxed(async || {
        let spec = spec(
            "\
peers local
    table shared type ip size 10 store http_req_rate(1m)
frontend web
    bind :80
    bind :81 accept-proxy
    bind :443 ssl crt /none.pem alpn http/1.1 verify required ca-file /none.pem
    bind :444 ssl crt /none.pem alpn http/1.1 strict-sni
    bind :445
    bind 192.0.2.1:445-446
    monitor-uri /monitor
    acl down nbsrv(app) eq 0
    monitor fail if down
    tcp-request connection reject if { dst_port 81 }
    http-request set-header X-Start %[date]
    http-request set-header X-Hour %[date,utime(%H)] if { path /header }
    http-request deny if { hdr(x-hour) 25 } || { hdr(date) -m found }
    http-request deny if { date lt 5 } { path /time } or { path /never }
    http-request deny if { path /dst } ! { dst 127.0.0.1 }
    http-request track-sc1 src table local/shared if { path /count }
    http-request deny if { path /table } { src,table_http_req_rate(local/shared) gt 5 }
    use_backend empty if { path /random } { rand(100) lt 99 }
    use_backend empty if { path /fallback } down
    use_backend empty if { path /empty }
    use_backend disabled if { path /disabled }
    use_backend filtered if { path /filtered }
    use_backend chained if { path /chained }
    default_backend app
frontend second
    bind abns@second
backend app
    server a 192.0.2.1:80
backend empty
backend disabled
    server a 192.0.2.1:80 disabled
backend filtered
    http-response deny if { status 500 }
    dispatch 192.0.2.1:80
backend chained
    server a abns@second
",
        );
        // Each case is a request, its predicted result, and the differences that its trace must list.
        let cases: [(&str, &str, &[D]); 18] = [
            ("http://a/", "backend app", &[]),
            ("http://a:81/", "backend app", &[D::ProxyProtocol]),
            ("https://a/", "backend app", &[D::ClientCertificate]),
            ("https://a:444/", "backend app", &[D::Certificates]),
            ("http://a:445/", "backend app", &[D::UnsupportedBind]),
            ("http://a/monitor", "status 200", &[D::ServerState]),
            ("http://a/header", "backend app", &[D::Time]),
            ("http://a/time", "backend app", &[D::Time]),
            ("http://a/dst", "backend app", &[D::Destination]),
            ("http://192.0.2.9/dst", "status 403", &[]),
            ("http://a/count", "backend app", &[D::Counter]),
            ("http://a/table", "backend app", &[D::Counter]),
            ("http://a/random", "backend app", &[D::Percentage]),
            ("http://a/fallback", "backend app", &[D::ServerState]),
            (
                "http://a/empty",
                "backend empty without servers",
                &[D::NoServers],
            ),
            ("http://a/disabled", "backend disabled", &[D::NoServers]),
            (
                "http://a/filtered",
                "backend filtered",
                &[D::ServerResponse],
            ),
            ("http://a/chained", "backend chained", &[D::SecondFrontend]),
        ];
        let tests = cases.map(|(text, ..)| request(text));
        let traces_per_request = trace_requests(&Home::new(), &spec, &tests).await;
        for (traces, (text, result, differences)) in traces_per_request.iter().zip(cases) {
            let kinds = traces[0].differences.iter().map(|(_, kind)| *kind);
            let actual = (traces[0].to_string(), kinds.collect::<Vec<_>>());
            assert_eq!(actual, (result.to_owned(), differences.to_vec()), "{text}");
        }
    });
}

#[test]
fn dry_run_outlives_the_threads_that_poll_it() {
    sandboxed(async || {
        let mut tracing = Some(Box::pin(async {
            let spec = spec("frontend web\n    bind :80\n    http-request deny\n");
            trace_requests(&Home::new(), &spec, &vec![request("http://a/"); 3]).await
        }));
        // Poll each time from a new thread that soon exits, as an idle thread of the runtime does.
        let traces = poll_fn(|context| {
            let (mut future, waker) = (tracing.take().unwrap(), context.waker().clone());
            let (runtime, (sender, polled)) = (Handle::current(), mpsc::channel());
            thread::spawn(move || {
                let _runtime = runtime.enter();
                let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
                sender.send((future, poll)).unwrap();
                thread::sleep(Duration::from_millis(250));
            });
            let (future, poll) = polled.recv().unwrap();
            tracing = Some(future);
            thread::sleep(Duration::from_millis(100));
            poll
        });
        assert_eq!(traces.await[2][0].to_string(), "status 403");
    });
}
