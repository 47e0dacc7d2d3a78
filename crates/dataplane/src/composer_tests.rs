//! Tests the composer, which computes the desired HAProxy configuration from the documents. The tests cover overrides,
//! and the fallback to an earlier revision of the endpoints. They use a real HAProxy binary.

use hafleet_model::DocumentKind;
use hafleet_model::spec::{SpecPermission, check_proposal, load};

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

    /// Writes endpoints with `server` in the backend `app`. If `balance` is given, also adds a discovered service with
    /// that load-balancing algorithm.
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
async fn overrides_are_rendered_until_they_expire() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    node.write_endpoints("s1", None).await;
    let mut composer = node.composer();
    let overrides_json = |until_ms: i64| {
        // An override of a server that does not exist must be ignored.
        let unknown_server = serde_json::json!({"author": "ada", "since_ms": 1, "state": "drain"});
        let mut maint = serde_json::json!({"author": "ada", "since_ms": 1});
        maint["state"] = "maint".into();
        maint["weight"] = 7.into();
        maint["until_ms"] = until_ms.into();
        serde_json::json!({"version": 1, "servers": {"app/s1": maint, "app/unknown": unknown_server}})
            .to_string()
    };
    let until_ms = hafleet_state::now_ms() + 3_600_000;
    node.write(DocumentKind::Overrides, &overrides_json(until_ms))
        .await;
    assert!(composer.compose(&spec).is_ok());
    let remaining = composer.next_expiry().unwrap() - tokio::time::Instant::now();
    assert!(remaining.as_secs().abs_diff(3_600) < 10, "{remaining:?}");
    let body = composer.desired().unwrap().rendered.body().to_owned();
    let line = body.lines().find(|line| line.contains("server s1"));
    let line = line.unwrap_or_default();
    assert!(
        line.contains("weight 7") && line.ends_with("disabled"),
        "{body}"
    );

    // Overrides in an unknown format leave the previous ones in effect.
    node.write(DocumentKind::Overrides, "{\"version\":9}").await;
    assert!(composer.compose(&spec).is_ok());
    assert_eq!(composer.desired().unwrap().rendered.body(), body);

    // An expired override is not rendered. An `until_ms` of 2 is in 1970.
    node.write(DocumentKind::Overrides, &overrides_json(2))
        .await;
    assert!(composer.compose(&spec).is_ok());
    let desired = composer.desired().unwrap();
    assert!(!desired.rendered.body().contains("disabled"));
    assert_eq!(composer.next_expiry(), None);
}

fn servers(composer: &Composer) -> Vec<String> {
    let desired = composer.desired().unwrap();
    let servers = desired.rendered.servers();
    servers.map(|server| server.name.to_string()).collect()
}

fn endpoints_error(composer: &Composer) -> String {
    let (_applied, error) = composer.endpoints();
    error.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_endpoints_fall_back_to_previous_revision() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    let mut composer = node.composer();
    assert!(composer.compose(&spec).is_ok());
    assert!(servers(&composer).is_empty());

    let good = node.write_endpoints("s1", None).await;
    assert!(composer.compose(&spec).is_ok());
    composer.mark_applied();
    assert_eq!(servers(&composer), ["s1"]);

    // The next revision has an unknown format version.
    node.write(DocumentKind::Endpoints, "{\"version\":9}").await;
    let mut restarted = node.composer();
    for composer in [&mut composer, &mut restarted] {
        assert!(composer.compose(&spec).is_ok());
        composer.mark_applied();
        assert_eq!(
            servers(composer),
            ["s1"],
            "a restarted agent must also fall back"
        );
        assert!(
            endpoints_error(composer).contains("version 9"),
            "{}",
            endpoints_error(composer)
        );
        let (applied, _) = composer.endpoints();
        assert_eq!(applied.unwrap().id, Some(good.revision_id()));
    }

    // A readable revision replaces the fallback, and clears the error.
    node.write_endpoints("s2", None).await;
    assert!(composer.compose(&spec).is_ok());
    assert_eq!(servers(&composer), ["s2"]);
    assert_eq!(endpoints_error(&composer), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_rejected_by_haproxy_fall_back_to_previous_revision() {
    let node = Node::start().await;
    let spec = node.write(DocumentKind::Spec, SPEC).await;
    let mut composer = node.composer();
    node.write_endpoints("s1", Some("roundrobin")).await;
    assert!(composer.compose(&spec).is_ok());
    composer.mark_applied();

    let bad = node.write_endpoints("s2", Some("nonsense")).await;
    let restarted = node.composer();
    for mut composer in [composer, restarted] {
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(
            servers(&composer),
            ["s2"],
            "the bad endpoints render; only HAProxy rejects them"
        );
        let check_error = expect_check_error(&node, &composer).await;
        assert!(
            composer
                .reject_endpoints(&check_error, "invalid balance algorithm")
                .await
        );
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(servers(&composer), ["s1"]);
        let message = endpoints_error(&composer);
        let revision = bad.revision().to_string();
        assert!(
            message.contains(&revision) && message.contains("balance"),
            "{message}"
        );
        // The composer remembers the rejected revision. In production, the control loop clears that record after a
        // backoff. The composer then tries the newest endpoints again.
        composer.clear_rejections();
        assert!(composer.compose(&spec).is_ok());
        assert_eq!(servers(&composer), ["s2"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_spec_is_not_blamed_on_endpoints() {
    let node = Node::start().await;
    let text = SPEC.replace(
        "name: app,",
        "name: app, balance: roundrobin, raw: [nonsense],",
    );
    let spec = node.write(DocumentKind::Spec, &text).await;
    node.write_endpoints("s1", None).await;
    let mut composer = node.composer();
    assert!(composer.compose(&spec).is_ok());
    let check_error = expect_check_error(&node, &composer).await;
    assert!(!composer.reject_endpoints(&check_error, "nonsense").await);
    assert_eq!(endpoints_error(&composer), "");
}

/// The stored spec has a route whose `host` includes a port. New specs may not do that, but HAProxy accepts it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_spec_is_exempt_from_newer_validation_rules() {
    let node = Node::start().await;
    let spec = SPEC.replace(
        "default_backend: app}",
        "default_backend: app, routes: [{host: 'www.example.com:80', backend: app}]}",
    );
    let validation = check_proposal(&load(&spec).unwrap(), SpecPermission::Apply, None);
    assert!(validation.is_err());
    let stored = node.write(DocumentKind::Spec, &spec).await;
    let mut composer = node.composer();
    assert!(composer.compose(&stored).is_ok());
    let desired = composer.desired().unwrap();
    node.proxy.check(&desired.rendered).await.unwrap();
}

/// Returns HAProxy's error for the desired configuration, which must be invalid.
async fn expect_check_error(node: &Node, composer: &Composer) -> ApplyError {
    let desired = composer.desired().unwrap();
    node.proxy
        .check(&desired.rendered)
        .await
        .unwrap_err()
        .into()
}
