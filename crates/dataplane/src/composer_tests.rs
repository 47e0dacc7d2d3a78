use hafleet_model::DocumentKind;
use hafleet_model::spec::{Standing, examine, load};

use super::*;
use crate::fixture::Node;

const SPEC: &str = "
version: 1
discovery: {services: {prefix: /haproxy, frontend: web}, etcd: {endpoints: ['http://192.0.2.1:2379']}}
frontends: [{name: web, binds: [{port: 18080}], default_backend: app}]
backends: [{name: app, sources: [{file: {path: /x}}]}]
";

impl Node {
    /// Returns the composer of an agent that has just started.
    fn composer(&self) -> Composer {
        Composer::new(Renderer::new(
            self.fleet(),
            self.proxy.inspector(),
            self.directory.path(),
        ))
    }

    /// Endpoints with one server of `app`, and a service with this `balance`.
    async fn write_endpoints(&self, server: &str, balance: Option<&str>) -> Document {
        let service = |balance| serde_json::json!([{"name": "shop", "port": 80, "kind": "http", "domain": "shop.test", "balance": balance}]);
        let body = serde_json::json!({
            "version": 1,
            "backends": {"app": [{"name": server, "address": "192.0.2.7", "port": 80, "weight": 100, "source": "file /x"}]},
            "services": balance.map_or(serde_json::json!([]), service),
        });
        self.write(DocumentKind::Endpoints, &body.to_string()).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_asked_by_hand_is_rendered_until_it_is_over() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    node.write_endpoints("s1", None).await;
    let mut composer = node.composer();
    let overrides = |until_ms: i64| {
        let ada = serde_json::json!({"author": "ada", "since_ms": 1});
        let gone = serde_json::json!({"author": "ada", "since_ms": 1, "state": "drain"});
        let mut maint = ada.clone();
        maint["state"] = "maint".into();
        maint["weight"] = 7.into();
        maint["until_ms"] = until_ms.into();
        serde_json::json!({"version": 1, "servers": {"app/s1": maint, "app/gone": gone}})
            .to_string()
    };
    let until_ms = hafleet_state::now_ms() + 3_600_000;
    node.write(DocumentKind::Overrides, &overrides(until_ms))
        .await;
    assert!(composer.compose(&spec).is_ok());
    let left = composer.next_expiry().unwrap() - tokio::time::Instant::now();
    assert!(left.as_secs().abs_diff(3_600) < 10, "{left:?}");
    let body = composer.wanted().unwrap().rendered.body().to_owned();
    let line = body.lines().find(|line| line.contains("server s1"));
    let line = line.unwrap_or_default();
    assert!(
        line.contains("weight 7") && line.ends_with("disabled"),
        "{body}"
    );

    node.write(DocumentKind::Overrides, "{\"version\":9}").await;
    assert!(composer.compose(&spec).is_ok());
    assert_eq!(composer.wanted().unwrap().rendered.body(), body);

    node.write(DocumentKind::Overrides, &overrides(2)).await;
    assert!(composer.compose(&spec).is_ok());
    let wanted = composer.wanted().unwrap();
    assert!(!wanted.rendered.body().contains("disabled"));
    assert_eq!(composer.next_expiry(), None);
}

fn servers(composer: &Composer) -> Vec<String> {
    let wanted = composer.wanted().unwrap();
    let servers = wanted.rendered.servers();
    servers.map(|server| server.name.to_string()).collect()
}

fn error(composer: &Composer) -> String {
    composer.endpoints().1.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_that_cannot_be_read_leave_those_before_them() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    let mut composer = node.composer();
    assert!(composer.compose(&spec).is_ok());
    assert!(servers(&composer).is_empty());

    let good = node.write_endpoints("s1", None).await;
    assert!(composer.compose(&spec).is_ok());
    composer.accept();
    assert_eq!(servers(&composer), ["s1"]);
    node.write(DocumentKind::Endpoints, "{\"version\":9}").await;
    for composer in [&mut composer, &mut node.composer()] {
        assert!(composer.compose(&spec).is_ok());
        composer.accept();
        assert_eq!(servers(composer), ["s1"], "a restarted agent must also fall back");
        assert!(error(composer).contains("version 9"), "{}", error(composer));
        let (found, _) = composer.endpoints();
        assert_eq!(found.unwrap().stamp, Some(good.stamp()));
    }
    node.write_endpoints("s2", None).await;
    assert!(composer.compose(&spec).is_ok());
    assert_eq!(servers(&composer), ["s2"]);
    assert_eq!(error(&composer), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_that_haproxy_refuses_leave_those_before_them() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    let mut composer = node.composer();
    node.write_endpoints("s1", Some("roundrobin")).await;
    assert!(composer.compose(&spec).is_ok());
    composer.accept();

    let bad = node.write_endpoints("s2", Some("nonsense")).await;
    for mut composer in [composer, node.composer()] {
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(servers(&composer), ["s2"], "the bad endpoints still render");
        let refused = check(&node, &composer).await;
        assert!(
            composer
                .reject_endpoints(&refused, "balance is wrong")
                .await
        );
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(servers(&composer), ["s1"]);
        let words = error(&composer);
        let revision = bad.revision().to_string();
        assert!(
            words.contains(&revision) && words.contains("balance"),
            "{words}"
        );
        // It is tried once more when that is due, and at once with another spec.
        composer.try_anew();
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(servers(&composer), ["s2"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spec_that_haproxy_refuses_is_not_blamed_on_the_endpoints() {
    let node = Node::start().await;
    let text = SPEC.replace(
        "name: app,",
        "name: app, balance: roundrobin, raw: [nonsense],",
    );
    let spec = node.write(DocumentKind::Spec, &text).await;
    node.write_endpoints("s1", None).await;
    let mut composer = node.composer();
    assert!(composer.compose(&spec).is_ok());
    let refused = check(&node, &composer).await;
    assert!(!composer.reject_endpoints(&refused, "nonsense").await);
    assert_eq!(error(&composer), "");
}

/// What HAProxy says of what is wanted, which it refuses.
/// What was stored before a rule goes on: it is the fleet's, and HAProxy takes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_spec_is_served_whatever_would_be_refused_today() {
    let node = Node::start().await;
    let spec = SPEC.replace(
        "default_backend: app}",
        "default_backend: app, routes: [{host: 'www.example.com:80', backend: app}]}",
    );
    let refused = examine(&load(&spec).unwrap(), Standing::MayApply, None);
    assert!(refused.is_err());
    let stored = node.write(DocumentKind::Spec, &spec).await;
    let mut composer = node.composer();
    assert!(composer.compose(&stored).is_ok());
    let wanted = composer.wanted().unwrap();
    node.proxy.check(&wanted.rendered).await.unwrap();
}

async fn check(node: &Node, composer: &Composer) -> ApplyError {
    let wanted = composer.wanted().unwrap();
    node.proxy.check(&wanted.rendered).await.unwrap_err().into()
}
