//! Tests the data plane's control loop with a real HAProxy.
//!
//! The agent runs a *round* (`reconcile`) when `changed` completes or a timer fires. A timer round usually only checks
//! HAProxy's health.

use futures_util::FutureExt as _;
use hafleet_model::overrides::{AdminState, Provenance, ServerOverride};
use hafleet_model::rollout::{Rollout, SpecPatch};
use hafleet_model::{NodeId, Overrides};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::fixture::{Node, cluster};
use crate::renderer::Renderer;

/// Creates the control loop of a one-node fleet with a minimal spec. Also returns the node's directory, in which
/// the UNIX socket `web` leads to the servers `one` and `two`. Each server responds with its name.
async fn control_loop() -> (DataPlaneLoop, TempDir) {
    let node = Node::start().await;
    let path = node.directory.path().to_owned();
    let text = format!(
        "defaults\n  mode http\n  timeout client 5s\n  timeout server 5s\n  timeout connect 5s\n\
         listen web\n  bind unix@{path}/web\n  http-send-name-header x-server\n  \
         server one unix@{path}/app\n  server two unix@{path}/app\n\
         frontend app\n  bind unix@{path}/app\n  \
         http-request return status 200 content-type text/plain lf-string %[req.hdr(x-server)]\n",
        path = path.display()
    );
    let spec = hafleet_model::spec::wrap_haproxy_cfg(&text, &hafleet_model::Spec::default());
    node.write(DocumentKind::Spec, &spec).await;
    let export_traces = false;
    let (traces, _) = Traces::new(NodeId::new("n1").unwrap(), export_traces);
    let local_config = LocalConfigStore::open(path.join("local.json")).unwrap();
    let renderer = Renderer::new(node.fleet(), node.proxy.inspector(), &path);
    let local = LocalNode::new(renderer, local_config, &path);
    let control_loop = DataPlaneLoop::new(
        node.proxy,
        local,
        ReloadLimiter::new(Duration::ZERO),
        traces,
    );
    (control_loop, node.directory)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_changes_start_a_round_without_the_timer() {
    let (mut control_loop, directory) = control_loop().await;
    control_loop.reconcile(Activation::Start).await;

    // Make the runtime socket unreachable, and then restore it.
    let socket = directory.path().join("run/haproxy-1.sock");
    let moved = socket.with_extension("moved");
    let mut detected = Vec::new();
    for (from, to) in [(&socket, &moved), (&moved, &socket)] {
        std::fs::rename(from, to).unwrap();
        control_loop.has_health_changed = false;
        let health_changed = tokio::time::timeout(Duration::from_secs(30), async {
            while !control_loop.has_health_changed {
                control_loop.changed().await;
            }
        });
        if health_changed.await.is_ok() {
            detected.push(control_loop.check_health().await);
        }
    }

    control_loop.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!(detected, [DataPlaneHealth::Down, DataPlaneHealth::Up]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hang_is_reported_while_a_round_is_stuck() {
    let (mut control_loop, _directory) = control_loop().await;
    control_loop.reconcile(Activation::Start).await;
    let pid = control_loop.proxy.process().unwrap().pid;
    let mut stop = std::process::Command::new("sh");
    stop.arg("-c").arg(format!("kill -STOP {pid}"));
    assert!(stop.status().unwrap().success());

    let mut view = control_loop.cluster.view();
    let reported_down = view.wait_for(|view| {
        view.local_member().unwrap().report.data_plane.health == DataPlaneHealth::Down
    });
    // The round's first query times out after 5 s.
    let round = tokio::time::timeout(
        Duration::from_millis(4_900),
        control_loop.reconcile(Activation::Retry),
    );
    let was_reported = tokio::select! {
        _ = round => false,
        result = reported_down => result.is_ok(),
    };

    control_loop.proxy.stop(Duration::ZERO).await;
    assert!(was_reported);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_coinciding_with_timer_is_not_lost() {
    let (mut control_loop, _directory) = control_loop().await;

    // The first round starts HAProxy.
    let start_outcome = control_loop.reconcile(Activation::Start).await;
    // Drain the notifications caused by the first round.
    while control_loop.changed().now_or_never().is_some() {}

    // The timer round must either apply this change or leave it pending. A timer round that applies a change also
    // updates `last_drift_check`, so the test compares that timestamp.
    control_loop.inputs.overrides.mark_changed();
    let previous_drift_check = control_loop.last_drift_check;
    control_loop.reconcile(Activation::Timer).await;
    let was_handled = control_loop.last_drift_check != previous_drift_check;
    let is_change_detected = was_handled || control_loop.changed().now_or_never().is_some();

    // Stop HAProxy before asserting, so that a failure leaves no process behind.
    control_loop.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!((start_outcome, is_change_detected), (Outcome::Done, true));
}

/// Sends two requests, and returns the names of the servers that respond.
async fn responding_servers(directory: &TempDir) -> [String; 2] {
    let request = async || {
        let path = directory.path().join("web");
        let mut stream = tokio::net::UnixStream::connect(path).await.ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        Some(response.lines().last()?.to_owned())
    };
    [request().await, request().await].map(Option::unwrap_or_default)
}

/// Returns overrides that drain `server`, and make the node a canary for the result of `patch`.
fn canary_overrides(patch: SpecPatch, server: &str) -> String {
    let provenance = Provenance {
        author: "ada".into(),
        comment: String::new(),
        since_ms: 0,
        until_ms: None,
    };
    let drain = ServerOverride {
        state: Some(AdminState::Drain),
        weight: None,
        provenance: provenance.clone(),
    };
    let rollout = Rollout {
        submitted_digest: patch.result,
        patches: vec![patch],
        nodes: [NodeId::new("n1").unwrap()].into(),
        plan: None,
        provenance,
    };
    let overrides = Overrides {
        servers: [(server.parse().unwrap(), drain)].into(),
        rollout: Some(Arc::new(rollout)),
        ..Overrides::default()
    };
    overrides.body()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canary_that_rejects_its_candidate_follows_drains() {
    let (mut control_loop, directory) = control_loop().await;
    control_loop.reconcile(Activation::Start).await;
    let spec = control_loop.inputs.spec.borrow().clone().unwrap();
    let edit = |keyword| {
        SpecPatch::between(
            spec.body(),
            &spec.body().replace("timeout client 5s", keyword),
        )
    };

    // The node runs the second candidate, which is not in the store, when it rejects the third.
    let mut results = Vec::new();
    for (keyword, drained, restarts) in [
        ("unknown", "web/one", false),
        ("unknown", "web/two", false),
        ("timeout client 6s", "web/one", false),
        ("unknown", "web/two", false),
        ("unknown", "web/one", true),
    ] {
        if restarts {
            let path = directory.path().join("running-spec.json");
            control_loop.fallback = Fallback::new(path, RETRY_BACKOFF);
        }
        let overrides = canary_overrides(edit(keyword), drained);
        cluster::write(&control_loop.cluster, DocumentKind::Overrides, &overrides).await;
        while let Outcome::Deferred { until, .. } = control_loop.reconcile(Activation::Change).await
        {
            tokio::time::sleep_until(until).await;
        }
        let servers = responding_servers(&directory).await.join(" ");
        results.push((servers, control_loop.fallback.error().is_some()));
    }
    let mut view = control_loop.cluster.view();
    let reported = view.wait_for(|view| {
        let candidate = view
            .local_member()
            .and_then(|member| member.report.local_config.as_ref());
        candidate.is_some_and(|candidate| candidate.error.is_some())
    });
    let is_reported = tokio::time::timeout(Duration::from_secs(30), reported)
        .await
        .is_ok();

    control_loop.proxy.stop(Duration::from_secs(5)).await;
    let expected = [
        ("two two", true),
        ("one one", true),
        ("two two", false),
        ("one one", true),
        ("two two", true),
    ];
    assert_eq!(
        results,
        expected.map(|(servers, is_rejected)| (servers.to_owned(), is_rejected))
    );
    assert!(is_reported);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spread_delays_a_reload_but_no_restart_or_requested_reload() {
    let (mut control_loop, directory) = control_loop().await;
    control_loop.reload_spread.max_small_fleet = 0;
    control_loop.reload_spread.offset = Duration::from_secs(600);
    let started = control_loop.reconcile(Activation::Start).await;
    let spec = control_loop.inputs.spec.borrow().clone().unwrap();
    let change = async |control_loop: &mut DataPlaneLoop, timeout: &str| {
        let text = spec.body().replace("client 5s", timeout);
        cluster::write(&control_loop.cluster, DocumentKind::Spec, &text).await;
        control_loop.reconcile(Activation::Change).await
    };

    let delayed = change(&mut control_loop, "client 6s").await;
    let still_delayed = control_loop.reconcile(Activation::Change).await;
    control_loop.reporter.reloads.request();
    let mut requested = control_loop.reconcile(Activation::Change).await;
    // The transfer of stick tables may still delay the reload a little.
    if let Outcome::Deferred { until, .. } = requested {
        let _ =
            tokio::time::timeout(Duration::from_secs(20), tokio::time::sleep_until(until)).await;
        requested = control_loop.reconcile(Activation::Retry).await;
    }

    // HAProxy exits during the next delay.
    let delayed_again = change(&mut control_loop, "client 7s").await;
    let process = control_loop.proxy.process().unwrap();
    let mut kill = std::process::Command::new("sh");
    kill.arg("-c").arg(format!("kill -KILL {}", process.pid));
    assert!(kill.status().unwrap().success());
    while !control_loop.has_health_changed {
        control_loop.changed().await;
    }
    control_loop.reconcile(Activation::Change).await;
    let servers = responding_servers(&directory).await;

    control_loop.proxy.stop(Duration::from_secs(5)).await;
    let is_spread = |outcome: &Outcome| matches!(outcome, Outcome::Deferred { reason, .. } if reason.contains("turn"));
    assert_eq!((started, delayed.clone()), (Outcome::Done, still_delayed));
    assert!(is_spread(&delayed) && is_spread(&delayed_again) && !is_spread(&requested));
    assert!(servers.iter().all(|server| !server.is_empty()));
}
