//! Tests the data plane's control loop with a real HAProxy.
//!
//! The agent runs a *round* (`reconcile`) when `changed` completes or a timer fires. A timer round usually only checks
//! HAProxy's health, so it must not consume the notification of a change that it does not apply.

use futures_util::FutureExt as _;
use hafleet_model::NodeId;

use super::*;
use crate::fixture::Node;
use crate::renderer::Renderer;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_coinciding_with_timer_is_not_lost() {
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
    let mut control_loop = DataPlaneLoop::new(
        node.proxy,
        local,
        ReloadLimiter::new(Duration::ZERO),
        traces,
    );

    // The first round starts HAProxy.
    let start_outcome = control_loop.reconcile(Activation::Start).await;
    // Drain the notifications caused by the first round.
    while control_loop.changed().now_or_never().is_some() {}

    // The timer round must either handle this change, which updates `last_drift_check`, or leave it pending.
    control_loop.overrides.mark_changed();
    let previous_drift_check = control_loop.last_drift_check;
    control_loop.reconcile(Activation::Timer).await;
    let was_handled = control_loop.last_drift_check != previous_drift_check;
    let is_change_detected = was_handled || control_loop.changed().now_or_never().is_some();

    // Stop HAProxy before asserting, so that a failure leaves no process behind.
    control_loop.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!((start_outcome, is_change_detected), (Outcome::Done, true));
}
