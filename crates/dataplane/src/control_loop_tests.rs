use futures_util::FutureExt as _;
use hafleet_model::NodeId;

use super::*;
use crate::fixture::Node;
use crate::renderer::Renderer;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_comes_with_the_timer_is_not_lost() {
    let node = Node::start().await;
    let path = node.directory.path().to_owned();
    let text = format!(
        "defaults\n  timeout client 5s\nfrontend web\n  bind unix@{}/web\n",
        path.display()
    );
    let spec = hafleet_model::spec::of_haproxy_cfg(&text, &hafleet_model::Spec::default());
    node.write(DocumentKind::Spec, &spec).await;
    let (traces, _) = Traces::new(NodeId::new("n1").unwrap(), false);
    let own = LocalConfigStore::open(path.join("own")).unwrap();
    let renderer = Renderer::new(node.fleet(), node.proxy.inspector(), &path);
    let local = LocalNode::new(renderer, own, &path);
    let mut subject =
        DataPlaneLoop::new(node.proxy, local, ReloadPace::new(Duration::ZERO), traces);
    let started = subject.reconcile(Activation::Start).await;
    // What its start has brought about is seen.
    while subject.changed().now_or_never().is_some() {}

    subject.overrides.mark_changed();
    let before = subject.compared;
    subject.reconcile(Activation::Timer).await;
    let is_seen = subject.compared != before || subject.changed().now_or_never().is_some();
    subject.proxy.stop(Duration::from_secs(5)).await;
    assert_eq!((started, is_seen), (Outcome::Done, true));
}
