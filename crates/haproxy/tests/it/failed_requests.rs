//! The record of failed requests, with a real HAProxy: its fields, its bounds, and its life across reloads and restarts.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use hafleet_haproxy::Proxy;
use hafleet_haproxy::capture::{CaptureState, RecentFailures, RequestRecord, Sampling};
use hafleet_haproxy::render::{CaptureLevel, Prelude};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, UnixStream};
use tokio::task::JoinSet;

use crate::harness::{
    Home, apply, is_running, kill, sandboxed, wait_for_old_processes, wait_until,
};
use crate::web::{curl, http_get, spawn_app, spawn_slow_app};

const WEB: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080));

/// Builds a spec with further frontend `fields`. Each path but `/` fails in a different way.
async fn spec(fields: &str) -> String {
    let app = spawn_app("ok").await.port();
    let slow = spawn_slow_app("ok", Duration::from_secs(60)).await.port();
    format!(
        "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}, {{port: 8081, raw: [proto h2]}}]
  default_backend: app
  routes: [{{path_prefix: /empty, backend: empty}}, {{path_prefix: /slow, backend: slow}}]
  {fields}
backends:
- name: app
  servers: ['127.0.0.1:{app}']
  raw:
  - http-request deny deny_status 404 if {{ path /missing }}
  - http-request set-var(txn.fails) int(1) if {{ path_beg /fails }}
  - http-request set-path /rewritten
  - http-request set-header Host rewritten
  - http-response set-status 500 if {{ var(txn.fails) -m found }}
- {{name: empty}}
- {{name: slow, timeouts: {{server: 200ms}}, servers: ['127.0.0.1:{slow}']}}
"
    )
}

/// Records failures until the result is dropped.
fn start_recording(proxy: &Proxy) -> JoinSet<()> {
    JoinSet::from_iter([proxy.inspector().record_failures()])
}

async fn get(path: &str) -> u16 {
    let response = http_get(WEB, "shop", path, "User-Agent: a \"b\", c\r\n").await;
    response.unwrap().status
}

fn recent(proxy: &Proxy) -> RecentFailures {
    proxy.inspector().recent_failures(Duration::from_secs(3600))
}

/// Waits for a record with `path`, and returns all records, oldest first.
async fn wait_for_record(proxy: &Proxy, path: &str) -> Vec<Arc<RequestRecord>> {
    let is_recorded = async || {
        recent(proxy)
            .records
            .iter()
            .any(|record| record.path == path)
    };
    wait_until(path, is_recorded).await;
    let mut records = recent(proxy).records;
    records.sort_by_key(|record| record.started_at_us);
    records
}

fn paths(records: &[Arc<RequestRecord>]) -> Vec<&str> {
    records.iter().map(|record| &*record.path).collect()
}

#[test]
fn failures_have_the_fields_of_live_records() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        let logs = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let log = format!("log: {{target: '{}'}}", logs.local_addr().unwrap());
        // The first frontend saves headers in capture slots, and the others in variables.
        let variants = ["", "raw: [capture request header Accept len 9]", &log];
        for (sequence, fields) in (1..).zip(variants) {
            apply(&mut proxy, &spec(fields).await, sequence).await;
            let mut live = proxy.inspector().capture(Sampling::All);
            assert_eq!(live.next().await.status.state, CaptureState::Active);
            let path = format!("/fails/{sequence}");
            assert_eq!(get(&format!("{path};id=secret?token=secret")).await, 500);
            let record = wait_for_record(&proxy, &path).await.pop().unwrap();
            assert_eq!((&*record.host, &*record.user_agent), ("shop", "a \"b\", c"));
            let expected = loop {
                if let Some(record) = live.next().await.records.first() {
                    break record.clone();
                }
            };
            assert_eq!(*record, expected, "{fields}");
        }

        // HAProxy would print capture slots in braces.
        let mut line = String::new();
        while !line.contains("/fails/3") {
            let mut bytes = [0; 1024];
            let length = logs.recv(&mut bytes).await.unwrap();
            line = String::from_utf8_lossy(&bytes[..length]).into_owned();
        }
        assert!(!line.contains('{'), "{line}");
    });
}

#[test]
fn only_5xx_responses_are_recorded_including_haproxys_own() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        let deny = "raw: ['http-request deny deny_status 502 if { path /denied }']";
        apply(&mut proxy, &spec(deny).await, 1).await;
        for (path, status) in [
            ("/", 200),
            ("/missing", 404),
            ("/denied", 502),
            ("/empty", 503),
            ("/slow", 504),
        ] {
            assert_eq!(get(path).await, status);
        }
        curl(&[
            "--http2-prior-knowledge",
            "-X",
            "PURGE",
            "http://127.0.0.1:8081/empty/h2?a",
        ]);

        let records = wait_for_record(&proxy, "/empty/h2").await;
        let summaries = records
            .iter()
            .map(|record| (&*record.method, record.status, record.backend.as_deref()));
        assert_eq!(
            summaries.collect::<Vec<_>>(),
            [
                ("GET", 502, None),
                ("GET", 503, Some("empty")),
                ("GET", 504, Some("slow")),
                ("PURGE", 503, Some("empty"))
            ]
        );
        assert!(records[2].duration >= Duration::from_millis(150));
        assert_eq!(records[3].host, "127.0.0.1:8081");
    });
}

#[test]
fn storm_is_sampled_and_its_weights_add_up() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        apply(&mut proxy, &spec("").await, 1).await;
        for _ in 0..3_000 {
            assert_eq!(get("/empty").await, 503);
        }
        let estimate = || {
            recent(&proxy)
                .records
                .iter()
                .map(|record| record.one_in)
                .sum::<u32>()
        };
        wait_until("the storm is recorded", async || estimate() > 2_400).await;
        assert!(estimate() < 3_600, "{}", estimate());
        // One period yields about 660 records, and three yield at most 1,370.
        let records = wait_for_record(&proxy, "/empty").await;
        assert!(records.len() < 1_600, "{}", records.len());
        assert!(records[..200].iter().all(|record| record.one_in == 1));
    });
}

#[test]
fn failures_outlast_reloads_until_capture_is_disabled() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let recording = start_recording(&proxy);
        apply(&mut proxy, &spec("").await, 1).await;
        get("/empty/before").await;
        wait_for_record(&proxy, "/empty/before").await;
        // An unfinished request keeps the first process alive after the reload.
        let mut slow = TcpStream::connect(WEB).await.unwrap();
        slow.write_all(b"GET /empty/old HTTP/1.1\r\n")
            .await
            .unwrap();
        let reloading = spec("timeouts: {client: 77s}").await;
        apply(&mut proxy, &reloading, 2).await;
        slow.write_all(b"Host: a\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        slow.read_to_end(&mut Vec::new()).await.unwrap();
        drop(slow);
        wait_for_old_processes(&mut proxy).await;
        get("/empty/new").await;
        let records = wait_for_record(&proxy, "/empty/new").await;
        assert_eq!(
            paths(&records),
            ["/empty/before", "/empty/old", "/empty/new"]
        );

        // A restarted agent recovers what the active process still has, and knows that it may lack more.
        drop((recording, proxy));
        get("/empty/unattended").await;
        let mut proxy = home.open().await;
        let _recording = start_recording(&proxy);
        let records = wait_for_record(&proxy, "/empty/unattended").await;
        assert_eq!(paths(&records), ["/empty/new", "/empty/unattended"]);
        assert!(recent(&proxy).incomplete_before.is_some());

        let disabled = reloading.clone() + "traffic_capture: false\n";
        apply(&mut proxy, &disabled, 3).await;
        assert!(!home.config().contains("hafleet_failure"));
        let failures = recent(&proxy);
        assert_eq!(
            (failures.state, failures.records),
            (CaptureState::Disabled, vec![])
        );
        apply(&mut proxy, &reloading, 4).await;
        get("/empty/again").await;
        assert_eq!(
            paths(&wait_for_record(&proxy, "/empty/again").await),
            ["/empty/again"]
        );
    });
}

#[test]
fn broken_connection_to_the_ring_duplicates_no_record() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        apply(&mut proxy, &(spec("").await + "global: {threads: 1}\n"), 1).await;
        get("/empty/1").await;
        wait_for_record(&proxy, "/empty/1").await;

        let config = home.config();
        let run = async |command: String| {
            let socket = Prelude::value(&config, "stats socket").unwrap();
            let mut stream = UnixStream::connect(socket).await.unwrap();
            stream.write_all(command.as_bytes()).await.unwrap();
            let mut reply = String::new();
            stream.read_to_string(&mut reply).await.unwrap();
            reply
        };
        // The reader has the oldest session.
        let sessions = run("show sess\n".to_owned()).await;
        let (reader, _) = sessions.split_once(':').unwrap();
        assert_eq!(run(format!("shutdown session {reader}\n")).await.trim(), "");
        get("/empty/2").await;
        let records = wait_for_record(&proxy, "/empty/2").await;
        assert_eq!(paths(&records), ["/empty/1", "/empty/2"]);
    });
}

/// The agent replaces such a process only when it has exited, and until then no process accepts clients.
#[test]
fn reader_does_not_keep_a_soft_stopped_process_alive() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        let pid = apply(&mut proxy, &spec("").await, 1).await.pid;
        get("/empty").await;
        wait_for_record(&proxy, "/empty").await;
        kill(pid, Signal::USR1);
        wait_until("HAProxy exits", async || {
            proxy.observe().await;
            !is_running(pid)
        })
        .await;
    });
}

#[test]
fn templates_record_failures_if_they_have_the_ring() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let _recording = start_recording(&proxy);
        let template = |ring: &str| {
            let text = format!(
                "{ring}\ndefaults\n mode http\n timeout client 9s\nfrontend web\n bind {WEB}\n{{{{ capture }}}}\n\
                 frontend other\n bind :8081\n"
            );
            serde_json::json!({"version": 1, "template": text}).to_string()
        };
        apply(&mut proxy, &template("{{ capture_ring }}"), 1).await;
        assert_eq!(get("/a").await, 503);
        assert_eq!(wait_for_record(&proxy, "/a").await[0].host, "shop");
        assert_eq!(recent(&proxy).uncovered_frontends, ["other"]);

        // A template with only the ring of an earlier release still loads.
        let rings = CaptureLevel::Basic.ring_text();
        let (first_ring, _) = rings.split_once("\nring").unwrap();
        apply(&mut proxy, &template(first_ring), 2).await;
        assert_eq!(recent(&proxy).state, CaptureState::NoRules);
    });
}
