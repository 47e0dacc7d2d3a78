//! Traffic capture with a real HAProxy: records, losses, leases, reloads and hand-written configurations.
//!
//! HAProxy writes a *record* for each request while the agent holds a *lease*, which is an entry in a map. Subscribers
//! receive the records in batches. A frontend without the capture rules is *uncovered*.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_haproxy::capture::{CaptureState, CaptureSubscription, RequestRecord, Sampling};
use hafleet_haproxy::render::{CAPTURE_MAP, CaptureLevel};
use hafleet_haproxy::{Proxy, RuntimeSocket};
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::load;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Home, apply, render_spec, sandboxed, wait_for_old_processes, wait_until};
use crate::web::{spawn_app, spawn_slow_app};

const WEB: &str = "127.0.0.1:8080";

/// Builds a spec that denies `/denied` and rewrites all other paths. Changing `maxconn` forces a reload.
pub(crate) fn spec(app: SocketAddr, maxconn: u16) -> String {
    format!(
        "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends:\n- name: web\n  binds: [{{port: 8080}}]\n  default_backend: app\n  \
         raw: ['http-request deny if {{ path /denied }}', 'http-request set-path /rewritten']\n\
         backends:\n- {{name: app, servers: [{{name: one, address: 127.0.0.1, port: {}}}]}}\n",
        app.port()
    )
}

/// Sends a request and returns the response. `head` has the request line and headers, without the last line break.
pub(crate) async fn send(head: &str) -> String {
    let mut stream = TcpStream::connect(WEB).await.unwrap();
    let request = format!("{head}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn start_capture(proxy: &Proxy, sampling: Sampling) -> CaptureSubscription {
    let mut capture = proxy.inspector().capture(sampling);
    assert_eq!(capture.next().await.status.state, CaptureState::Active);
    capture
}

async fn next_record(capture: &mut CaptureSubscription) -> RequestRecord {
    loop {
        let batch = capture.next().await;
        assert_eq!(batch.lost, 0);
        if let Some(record) = batch.records.first() {
            return record.clone();
        }
    }
}

async fn lease_count(home: &Home) -> usize {
    let socket = hafleet_haproxy::render::Prelude::value(&home.config(), "stats socket");
    let socket = RuntimeSocket::new(socket.unwrap());
    let maps = socket.maps().await.unwrap();
    let map = maps.iter().find(|map| map.path.ends_with(CAPTURE_MAP));
    socket.map(map.unwrap().id).await.unwrap().len()
}

#[test]
fn records_describe_requests_without_credentials() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = spec(spawn_slow_app("ok", Duration::from_millis(50)).await, 100);
        apply(&mut proxy, &spec, 1).await;
        // This request precedes the capture, so it must not appear.
        send("GET /unwatched HTTP/1.1\r\nHost: a").await;
        let mut capture = start_capture(&proxy, Sampling::Adaptive).await;
        let mut second = start_capture(&proxy, Sampling::Adaptive).await;

        // Both subscribers get the record. It has the original path, without the `;` parameter and the query string.
        send("GET /a;sid=secret/\"b\"?token=secret HTTP/1.1\r\nHost: shop\r\nCookie: secret").await;
        let record = next_record(&mut capture).await;
        assert_eq!(next_record(&mut second).await, record);
        assert_eq!((&*record.host, &*record.path), ("shop", "/a/\"b\""));
        assert_eq!((&*record.method, record.status), ("GET", 200));
        assert_eq!(record.client, Some([127, 0, 0, 1].into()));
        assert_eq!(record.backend.as_deref(), Some("app"));
        assert_eq!(record.server.as_deref(), Some("one"));
        assert_eq!((record.content_length, record.one_in), (Some(2), 1));
        assert!(record.duration >= Duration::from_millis(40), "{record:?}");
        let has_timers = proxy.inspector().platform().capture == CaptureLevel::WithTimers;
        assert_eq!(record.response_ms.is_some(), has_timers, "{record:?}");

        // Credentials in an absolute URL are dropped.
        send("GET http://user:secret@shop/x?secret HTTP/1.1\r\nHost: shop").await;
        let record = next_record(&mut capture).await;
        assert_eq!((&*record.host, &*record.path), ("shop", "/x"));

        // A request that the frontend denies has no backend.
        send("GET /denied HTTP/1.1\r\nHost: shop").await;
        let record = next_record(&mut capture).await;
        assert_eq!((&*record.host, record.backend), ("shop", None));
        // HAProxy 3.4 rejects a `Host` header with credentials, and earlier versions process the request.
        let response = send("GET /denied HTTP/1.1\r\nHost: user:secret@shop").await;
        if !response.starts_with("HTTP/1.1 400") {
            assert_eq!(&*next_record(&mut capture).await.host, "shop");
        }

        // The lease's map entry is not part of the spec, but the planner must not try to revert it.
        let plan = proxy.plan(&render_spec(&proxy, &spec)).await.unwrap();
        assert_eq!((plan.change, plan.drift), (ApplyMethod::Nothing, vec![]));
        // The lease lasts until the last subscriber is dropped.
        drop(second);
        assert!(lease_count(&home).await > 0);
        drop(capture);
        wait_until("the lease is gone", async || lease_count(&home).await == 0).await;
    });
}

#[test]
fn capture_continues_across_reloads() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("ok").await;
        apply(&mut proxy, &spec(app, 100), 1).await;
        let mut capture = start_capture(&proxy, Sampling::Adaptive).await;
        // An unfinished request keeps the first process alive after the reload.
        let mut slow = TcpStream::connect(WEB).await.unwrap();
        slow.write_all(b"GET /old HTTP/1.1\r\n").await.unwrap();

        apply(&mut proxy, &spec(app, 101), 2).await;
        // Wait until the new process is capturing. The first batch from that process has a nonzero `gap`, which is the
        // time that the process ran without a lease.
        while capture.next().await.gap.is_zero() {}
        send("GET /new HTTP/1.1\r\nHost: a").await;
        assert_eq!(next_record(&mut capture).await.path, "/new");

        // Requests to the old process are still captured. The capture does not prevent that process from exiting.
        slow.write_all(b"Host: a\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        slow.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(next_record(&mut capture).await.path, "/old");
        drop(slow);
        wait_for_old_processes(&mut proxy).await;

        // A subscriber learns that the spec has disabled capture.
        let disabled = spec(app, 101) + "traffic_capture: false\n";
        assert!(!render_spec(&proxy, &disabled).body().contains("capture"));
        apply(&mut proxy, &disabled, 3).await;
        while capture.next().await.status.state != CaptureState::Disabled {}
    });
}

#[test]
fn slow_subscriber_counts_every_lost_record() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec(spawn_app("ok").await, 100), 1).await;
        let mut stalled = start_capture(&proxy, Sampling::All).await;
        let mut reading = start_capture(&proxy, Sampling::All).await;
        // Each request produces a separate batch, so 50 requests overflow the stalled subscriber's queue.
        for _ in 0..50 {
            send("GET / HTTP/1.1\r\nHost: a").await;
            next_record(&mut reading).await;
        }
        let (mut received, mut lost) = (0, 0);
        while received + lost < 50 {
            let batch = stalled.next().await;
            received += batch.records.len() as u64;
            lost += batch.lost;
        }
        assert!(lost > 0 && received + lost == 50, "{received} + {lost}");
    });
}

#[test]
fn status_lists_frontends_without_capture_rules() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        // Builds a spec with a hand-written configuration in `field`, which is `haproxy_cfg` or `template`. `ring` is
        // the section that HAProxy writes records to. Only the frontend `web` gets the capture `rules`.
        let spec = |field: &str, ring: &str, rules: &str| {
            let text = format!(
                "{ring}\ndefaults\n mode http\n timeout client 9s\nfrontend web\n bind {WEB}\n{rules}\n http-request deny\n\
                 frontend other\n bind :8081\nfrontend mail\n mode tcp\n bind :8082\n"
            );
            serde_json::json!({"version": 1, field: text}).to_string()
        };

        // Without any rules, both HTTP frontends are listed, but not the TCP frontend.
        apply(&mut proxy, &spec("haproxy_cfg", "", ""), 1).await;
        let status = proxy.inspector().capture(Sampling::All).next().await.status;
        assert_eq!(status.state, CaptureState::NoRules);
        assert_eq!(status.uncovered_frontends, ["web", "other"]);

        // Users copy the `ring` section and the capture rules from the manual, so the manual must contain their exact
        // text.
        let ring = CaptureLevel::Basic.ring_text();
        let rules = CaptureLevel::Basic.rules_text(true);
        let manual = include_str!("../../../../docs/src/spec-raw.md");
        assert!(
            ring.lines()
                .chain(rules.lines())
                .all(|line| manual.contains(line))
        );

        // The pasted lines and the template variables both enable capture.
        let pasted = spec("haproxy_cfg", &ring, &rules);
        let template = spec("template", "{{ capture_ring }}", "{{ capture }}");
        for (sequence, spec) in (2..).zip([pasted, template]) {
            apply(&mut proxy, &spec, sequence).await;
            let mut capture = start_capture(&proxy, Sampling::All).await;
            send("GET / HTTP/1.1\r\nHost: a").await;
            assert_eq!(next_record(&mut capture).await.status, 403);
            assert_eq!(capture.next().await.status.uncovered_frontends, ["other"]);
        }

        // A spec cannot disable capture and also contain the rules.
        let mut disabled = load(&spec("template", &ring, &rules)).unwrap().spec;
        disabled.traffic_capture = Some(false);
        let error = proxy.render(&disabled).unwrap_err().to_string();
        assert!(error.contains("raw text contains capture rules"), "{error}");
    });
}
