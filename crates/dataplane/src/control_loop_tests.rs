//! Tests the data plane's control loop with a real HAProxy.
//!
//! The agent runs a *round* (`reconcile`) when `changed` completes or a timer fires. A timer round usually only checks
//! HAProxy's health.

use futures_util::FutureExt as _;
use hafleet_model::NodeId;
use tempfile::TempDir;

use super::*;
use crate::fixture::Node;
use crate::renderer::Renderer;

/// Creates the control loop of a one-node fleet with a minimal spec. Also returns the node's directory.
async fn control_loop() -> (DataPlaneLoop, TempDir) {
    let node = Node::start().await;
    let path = node.directory.path().to_owned();
    let text = format!(
        "defaults\n  timeout client 5s\nfrontend web\n  bind unix@{}/web\n",
        path.display()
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
            detected.push(control_loop.check_health().await.health);
        }
    }

    control_loop.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!(detected, [DataPlaneHealth::Down, DataPlaneHealth::Up]);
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
    control_loop.overrides.mark_changed();
    let previous_drift_check = control_loop.last_drift_check;
    control_loop.reconcile(Activation::Timer).await;
    let was_handled = control_loop.last_drift_check != previous_drift_check;
    let is_change_detected = was_handled || control_loop.changed().now_or_never().is_some();

    // Stop HAProxy before asserting, so that a failure leaves no process behind.
    control_loop.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!((start_outcome, is_change_detected), (Outcome::Done, true));
}
