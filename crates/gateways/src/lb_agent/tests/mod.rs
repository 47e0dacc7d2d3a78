//! Tests of the emulated lb-agent HTTP API against a mock agent. Clients use that API to read server states, and to
//! *reload*, which here means to post a new `haproxy.cfg`.
//!
//! A caller on loopback needs no token if the API is configured with a *loopback identity*. The caller then acts as
//! that hafleet user, or as the node. An *account* is the Unix account that the caller runs under.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;

use hafleet_identity::{Identity, IdentityFiles, IssueRequest, Principal, Role, RootCa, UserName};
use hafleet_kit::Account;
use hafleet_model::spec::{Diagnostic, Diagnostics};
use hafleet_model::{FleetName, NodeId, Term};
use hafleet_query::v1::NodePart;
use hafleet_query::{Missing, PartialResult, Statistics};
use http::Request;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tower::ServiceExt as _;

use super::*;
use hafleet_api::audit::Recorder;
use hafleet_api::v1::{AuditRecord, audit_record::Outcome};

mod servers;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

#[derive(Default)]
struct MemoryRecorder(Mutex<Vec<AuditRecord>>);

impl Recorder for MemoryRecorder {
    fn record(&self, record: AuditRecord) {
        self.0.lock().unwrap().push(record);
    }

    fn record_unauthenticated(&self, _: IpAddr, record: AuditRecord) {
        self.record(record);
    }
}

/// An agent that rejects a configuration only if it contains the word `bad`.
#[derive(Default)]
struct MockAgent {
    accepted_configs: Mutex<Vec<PostedConfig>>,
    /// Each node's ID and CSV statistics, without the header line. The first entry is the local node.
    stats_by_node: Vec<(&'static str, &'static str)>,
    /// The nodes that do not respond.
    missing: Vec<Missing>,
}

#[async_trait]
impl LbAgent for MockAgent {
    async fn configure(&self, posted: PostedConfig) -> Result<Option<Revision>, Failure> {
        if posted.configuration.contains("bad") {
            let diagnostic = Diagnostic {
                line: Some(2),
                ..Diagnostic::new("haproxy_cfg", "unknown keyword 'bad'")
            };
            return Err(Failure::InvalidSpec(Diagnostics(vec![diagnostic])));
        }
        let mut accepted = self.accepted_configs.lock().unwrap();
        accepted.push(posted);
        Ok(Some(Revision::new(Term(3), 17)))
    }

    async fn server_stats(&self, _: &str, scope: Scope) -> GatheredResults {
        let node_count = if scope == Scope::Fleet { usize::MAX } else { 1 };
        let partial = |(node_id, rows): &(&str, &str)| {
            let csv = format!("# pxname,svname,type,status,weight,check_desc,last_chk\n{rows}");
            PartialResult {
                message: NodePart {
                    node_id: (*node_id).to_owned(),
                    ..NodePart::default()
                },
                table: Some(Statistics::parse(&csv).unwrap()),
                ..PartialResult::default()
            }
        };
        GatheredResults {
            partial_results: self
                .stats_by_node
                .iter()
                .take(node_count)
                .map(partial)
                .collect(),
            missing: self.missing.clone(),
            ..GatheredResults::default()
        }
    }
}

/// The lb-agent API of node lb1. Tests call its router directly, without a socket.
struct Fixture {
    root_ca: RootCa,
    agent: Arc<MockAgent>,
    audit: Arc<MemoryRecorder>,
    gate: Gate,
    settings: Settings,
    files: tempfile::TempDir,
    /// The UID of the loopback caller's account, or `None` if it is unknown.
    uid: Option<u32>,
}

impl Fixture {
    fn new(agent: MockAgent) -> Self {
        let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
        let node = IssueRequest::new(Principal::Node(NodeId::new("lb1").unwrap()));
        let now = SystemTime::now();
        let issued = root_ca.issue_at(&node, now).unwrap();
        let pem = [
            root_ca.certificate_pem().as_bytes(),
            issued.certificate_pem.as_bytes(),
            issued.key_pem.as_bytes(),
        ];
        let files = IdentityFiles::from_directory("/nowhere".as_ref());
        let credentials = hafleet_identity::Credentials::from_pem(pem, &files, now).unwrap();
        let audit = Arc::new(MemoryRecorder::default());
        Self {
            gate: Gate::new(Arc::new(credentials), Arc::clone(&audit) as _),
            root_ca,
            agent: Arc::new(agent),
            audit,
            settings: serde_json::from_str(r#"{"default_backend": "app"}"#).unwrap(),
            files: tempfile::tempdir().unwrap(),
            uid: Some(0),
        }
    }

    /// Returns the PEM certificate of a user with `role`. The user is named after the role, for example `a-admin`.
    fn issue_certificate(&self, role: Role) -> String {
        let name = UserName::new(format!("a-{role}")).unwrap();
        let request = IssueRequest::new(Principal::User { name, role });
        let issued = self.root_ca.issue_at(&request, SystemTime::now());
        issued.unwrap().certificate_pem
    }

    fn write_private_file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.files.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Returns authentication settings under which loopback callers act as a user with `role`.
    fn loopback_auth(&self, role: Role) -> AuthConfig {
        let certificate = self.write_private_file("local.pem", &self.issue_certificate(role));
        AuthConfig {
            tokens: Vec::new(),
            loopback_identity: LoopbackIdentity::User(certificate),
            users: LocalUsers::default(),
        }
    }

    /// Returns authentication settings under which [`TOKEN`] represents a user with `role`.
    fn token_auth(&self, role: Role) -> AuthConfig {
        let token = TokenFiles {
            file: self.write_private_file("token", &format!("{TOKEN}\n")),
            certificate: self.write_private_file("token.pem", &self.issue_certificate(role)),
        };
        AuthConfig {
            tokens: vec![token],
            loopback_identity: LoopbackIdentity::Rejected,
            users: LocalUsers::default(),
        }
    }

    async fn send(
        &self,
        auth_config: AuthConfig,
        request: Request<Body>,
    ) -> (StatusCode, serde_json::Value) {
        self.send_as(None, auth_config, request).await
    }

    /// Sends `request` from loopback. `caller` is the identity in its client certificate, if any.
    async fn send_as(
        &self,
        caller: Option<Caller>,
        auth_config: AuthConfig,
        request: Request<Body>,
    ) -> (StatusCode, serde_json::Value) {
        let peer = HttpPeer {
            remote: client_address(),
            caller,
            uid: self.uid,
        };
        let agent = Arc::clone(&self.agent) as _;
        let (gate, timeout) = (self.gate.clone(), Duration::from_secs(30));
        let router = router(agent, gate, auth_config, self.settings.clone(), timeout);
        let response = router.layer(Extension(peer)).oneshot(request).await;
        let response = response.unwrap();
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        (status, serde_json::from_slice(&body.unwrap()).unwrap())
    }

    fn accepted_configs(&self) -> Vec<PostedConfig> {
        self.agent.accepted_configs.lock().unwrap().clone()
    }

    /// Returns the caller, method and outcome of each audit record.
    fn audit_records(&self) -> Vec<(String, String, Outcome)> {
        let audit = self.audit.0.lock().unwrap();
        let summarize = |record: &AuditRecord| {
            (
                record.caller.clone(),
                record.method.clone(),
                record.outcome(),
            )
        };
        audit.iter().map(summarize).collect()
    }
}

fn client_address() -> SocketAddr {
    "127.0.0.1:4242".parse().unwrap()
}

fn post(path: &str, body: impl Into<Body>) -> Request<Body> {
    Request::post(path).body(body.into()).unwrap()
}

fn reload_with_token(token: &str) -> Request<Body> {
    Request::post("/reload")
        .header("authorization", format!("Bearer {token}"))
        .body("global\n".into())
        .unwrap()
}

fn reload_success_body() -> serde_json::Value {
    serde_json::json!({"success": true, "message": "Haproxy up to date"})
}

#[tokio::test]
async fn loopback_caller_acts_as_configured_user() {
    let fixture = Fixture::new(MockAgent::default());
    for path in ["/reloadHaproxy", "/reload"] {
        let auth_config = fixture.loopback_auth(Role::Admin);
        let response = fixture.send(auth_config, post(path, "global\n")).await;
        assert_eq!(response, (StatusCode::OK, reload_success_body()));
    }
    let expected = ["/reloadHaproxy", "/reload"].map(|path| PostedConfig {
        configuration: "global\n".to_owned(),
        author: "a-admin (admin)".to_owned(),
        comment: format!("POST {path} from 127.0.0.1:4242 by root, uid 0"),
    });
    assert_eq!(fixture.accepted_configs(), expected);
    // Both paths are audited under the same method name.
    let record = (
        "a-admin (admin)".into(),
        "POST /reloadHaproxy".into(),
        Outcome::Done,
    );
    assert_eq!(fixture.audit_records(), [record.clone(), record]);
}

#[tokio::test]
async fn invalid_body_is_rejected_with_reason() {
    let fixture = Fixture::new(MockAgent::default());
    let form_request = |body: &'static str| {
        let request = Request::post("/reload");
        request
            .header("content-type", "application/x-www-form-urlencoded")
            .body(body.into())
    };
    let gzip_request = Request::post("/reload").header("content-encoding", "gzip");
    let cases = [
        (post("/reload", ""), StatusCode::BAD_REQUEST, "it is empty"),
        (
            post("/reload", " \r\n\t"),
            StatusCode::BAD_REQUEST,
            "it is empty",
        ),
        (
            post("/reload", &b"global\n\xff"[..]),
            StatusCode::BAD_REQUEST,
            "not UTF-8",
        ),
        (
            post("/reload", "global\n bad\n"),
            StatusCode::BAD_REQUEST,
            "unknown keyword 'bad'",
        ),
        (
            post("/reload", vec![b'#'; MAX_SPEC_BYTES + 1]),
            StatusCode::PAYLOAD_TOO_LARGE,
            "16777216",
        ),
        (
            form_request("globaldefaults").unwrap(),
            StatusCode::BAD_REQUEST,
            "--data-binary",
        ),
        (
            gzip_request.body("x".into()).unwrap(),
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "gzip",
        ),
    ];
    for (request, expected_status, expected_message) in cases {
        let (actual_status, response) = fixture
            .send(fixture.loopback_auth(Role::Admin), request)
            .await;
        let error = response["error"].as_str().unwrap_or_default();
        assert!(
            actual_status == expected_status && error.contains(expected_message),
            "{actual_status}: {response}"
        );
        assert_eq!(response["success"], false);
    }
    assert_eq!(fixture.accepted_configs(), []);

    // The rejected form request had no newlines, because `curl --data` strips them. With newlines, it is accepted.
    let body = form_request("global\n  maxconn 5\n").unwrap();
    assert_eq!(
        fixture
            .send(fixture.loopback_auth(Role::Admin), body)
            .await
            .0,
        StatusCode::OK
    );
}

#[tokio::test(start_paused = true)]
async fn incomplete_body_times_out() {
    let fixture = Fixture::new(MockAgent::default());
    let endless = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
    let request = post("/reload", Body::from_stream(endless));
    let (status, response) = fixture
        .send(fixture.loopback_auth(Role::Admin), request)
        .await;
    assert_eq!(status, StatusCode::REQUEST_TIMEOUT, "{response}");
}

#[tokio::test]
async fn token_has_role_of_its_user() {
    let fixture = Fixture::new(MockAgent::default());
    let response = fixture
        .send(fixture.token_auth(Role::Admin), reload_with_token(TOKEN))
        .await;
    assert_eq!(response, (StatusCode::OK, reload_success_body()));
    let (status, response) = fixture
        .send(fixture.token_auth(Role::Operator), reload_with_token(TOKEN))
        .await;
    let error = response["error"].as_str().unwrap();
    assert!(
        status == StatusCode::FORBIDDEN && error.contains("the admin role"),
        "{response}"
    );

    // A viewer may read. The lowercase `bearer` also checks that the authentication scheme is case-insensitive.
    let get_backends =
        Request::get("/getBackends").header("authorization", format!("bearer {TOKEN}"));
    let (status, _) = fixture
        .send(
            fixture.token_auth(Role::Viewer),
            get_backends.body(Body::empty()).unwrap(),
        )
        .await;
    assert_eq!(
        status,
        StatusCode::SERVICE_UNAVAILABLE,
        "the request is authorized, but there are no nodes"
    );

    let wrong = "0123456789abcdef0123456789abcdeF";
    for request in [
        reload_with_token(wrong),
        reload_with_token(""),
        post("/reload", "global\n"),
    ] {
        let (status, response) = fixture.send(fixture.token_auth(Role::Admin), request).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{response}");
    }

    // Only the admin's configuration was applied, and the rejections were audited.
    let accepted = fixture.accepted_configs();
    assert_eq!(accepted.len(), 1);
    assert_eq!(accepted[0].comment, "POST /reload from 127.0.0.1:4242");
    let denied = fixture
        .audit_records()
        .into_iter()
        .filter(|(_, _, outcome)| *outcome == Outcome::Denied);
    let denied: Vec<_> = denied.map(|(caller, ..)| caller).collect();
    assert_eq!(denied[..2], ["a-operator (operator)", "nobody known"]);
}

#[tokio::test]
async fn token_with_invalid_certificate_is_rejected() {
    let fixture = Fixture::new(MockAgent::default());
    let auth_config = fixture.token_auth(Role::Admin);
    // Replace the token's certificate with one from another CA that uses the same fleet name.
    let foreign_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let name = UserName::new("mallory").unwrap();
    let mallory = IssueRequest::new(Principal::User {
        name,
        role: Role::Admin,
    });
    let issued = foreign_ca.issue_at(&mallory, SystemTime::now()).unwrap();
    fixture.write_private_file("token.pem", &issued.certificate_pem);
    let (status, response) = fixture
        .send(auth_config.clone(), reload_with_token(TOKEN))
        .await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{response}");

    std::fs::remove_file(fixture.files.path().join("token.pem")).unwrap();
    let (status, response) = fixture.send(auth_config, reload_with_token(TOKEN)).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{response}");
}

#[tokio::test]
async fn user_cert_is_accepted_and_node_cert_is_rejected() {
    let fixture = Fixture::new(MockAgent::default());
    let auth_config = || AuthConfig {
        tokens: Vec::new(),
        loopback_identity: LoopbackIdentity::Rejected,
        users: LocalUsers::default(),
    };
    let caller = |principal: Principal| {
        let issued = fixture
            .root_ca
            .issue_at(&IssueRequest::new(principal.clone()), SystemTime::now());
        let pem = issued.unwrap().certificate_pem;
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        Some(Caller {
            identity: Identity {
                fleet: FleetName::new("shop").unwrap(),
                principal,
            },
            addresses: Vec::new(),
            remote: client_address(),
            certificate: Arc::new(certificate),
            via: None,
        })
    };
    let name = UserName::new("ada").unwrap();
    let admin = caller(Principal::User {
        name,
        role: Role::Admin,
    });
    let (status, _) = fixture
        .send_as(admin, auth_config(), post("/reload", "global\n"))
        .await;
    assert_eq!(status, StatusCode::OK);
    let node = caller(Principal::Node(NodeId::new("lb2").unwrap()));
    let (status, response) = fixture
        .send_as(node, auth_config(), post("/reload", "global\n"))
        .await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{response}");
}

#[tokio::test]
async fn caller_acting_as_node_can_change_only_local_config() {
    let mut fixture = Fixture::new(MockAgent::default());
    let auth_config = || AuthConfig {
        tokens: Vec::new(),
        loopback_identity: LoopbackIdentity::Node,
        users: LocalUsers::default(),
    };
    // By default, a reload applies to the whole fleet, so it is denied.
    let (status, response) = fixture
        .send(auth_config(), post("/reload", "global\n"))
        .await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{response}");
    fixture.settings.scope = Scope::ThisNode;
    let (status, _) = fixture
        .send(auth_config(), post("/reload", "global\n"))
        .await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(fixture.accepted_configs()[0].author, "node lb1");
}

#[tokio::test]
async fn only_root_and_listed_accounts_can_reload_without_token() {
    let mut fixture = Fixture::new(MockAgent {
        stats_by_node: vec![("lb1", "app,BACKEND,1,UP,1,,\napp,i-1,2,UP,1,,\n")],
        ..MockAgent::default()
    });
    let accounts = Account::parse_passwd("deploy:x:1001:1001::/:/bin/sh\n");
    let auth_config = |fixture: &Fixture| AuthConfig {
        users: LocalUsers::resolve(&["deploy".to_owned()], &accounts).0,
        ..fixture.loopback_auth(Role::Admin)
    };
    // `users` lists only the account `deploy`. Three callers are denied: an unlisted account, a process in another user
    // namespace (seen as UID 65534), and a caller whose UID is unknown.
    for (uid, expected_message) in [
        (
            Some(1002),
            "but the caller is uid 1002: set `users = [\"1002\"]` under [lb_agent]",
        ),
        (
            Some(65_534),
            "which could be any user: add a token to lb_agent.tokens",
        ),
        (
            None,
            "any request through HAProxy: add a token to lb_agent.tokens",
        ),
    ] {
        fixture.uid = uid;
        let (status, response) = fixture
            .send(auth_config(&fixture), post("/reload", "global\n"))
            .await;
        let error = response["error"].as_str().unwrap_or_default();
        assert!(
            status == StatusCode::FORBIDDEN && error.contains(expected_message),
            "{response}"
        );
        // The same caller may still read.
        let read = Request::get("/getBackends").body(Body::empty()).unwrap();
        assert_eq!(
            fixture.send(auth_config(&fixture), read).await.0,
            StatusCode::OK
        );
    }
    assert_eq!(fixture.accepted_configs(), []);

    // The listed account may reload.
    fixture.uid = Some(1001);
    let response = fixture
        .send(auth_config(&fixture), post("/reload", "global\n"))
        .await;
    assert_eq!(response, (StatusCode::OK, reload_success_body()));
    let audit = fixture.audit.0.lock().unwrap();
    let audited_users: Vec<_> = audit.iter().map(|record| record.user.as_str()).collect();
    // The `user` field names the caller's account. It is empty for the three rejected requests.
    assert_eq!(audited_users, ["", "", "", "deploy, uid 1001"]);
}

#[tokio::test]
async fn loopback_request_with_origin_or_foreign_host_is_rejected() {
    let fixture = Fixture::new(MockAgent::default());
    let request = || Request::post("/reload");
    let cases = [
        (
            request().header("origin", "http://127.0.0.1:6666"),
            StatusCode::FORBIDDEN,
        ),
        (
            request().header("host", "rebound.example.com:6666"),
            StatusCode::FORBIDDEN,
        ),
        (request().header("host", "127.0.0.1:6666"), StatusCode::OK),
        (request().header("host", "localhost:6666"), StatusCode::OK),
        (request().header("host", "[::1]:6666"), StatusCode::OK),
    ];
    for (request, expected) in cases {
        let request = request.body("global\n".into()).unwrap();
        let headers = format!("{:?}", request.headers());
        let (status, _) = fixture
            .send(fixture.loopback_auth(Role::Admin), request)
            .await;
        assert_eq!(status, expected, "{headers}");
    }
}

#[tokio::test]
async fn routing_errors_list_valid_alternatives() {
    let fixture = Fixture::new(MockAgent::default());
    let request = |method: Method, path: &str| {
        Request::builder()
            .method(method)
            .uri(path)
            .body(Body::empty())
            .unwrap()
    };
    for (method, path, expected_status, expected_message) in [
        (
            Method::GET,
            "/reloadHaproxy",
            StatusCode::METHOD_NOT_ALLOWED,
            "POST",
        ),
        (
            Method::DELETE,
            "/getBackends",
            StatusCode::METHOD_NOT_ALLOWED,
            "GET, POST",
        ),
        (Method::GET, "/", StatusCode::NOT_FOUND, "/getBackends"),
        (
            Method::POST,
            "/reloadhaproxy",
            StatusCode::NOT_FOUND,
            "/reloadHaproxy",
        ),
        (
            Method::GET,
            "/getBackends?scope=world",
            StatusCode::BAD_REQUEST,
            "scope=fleet",
        ),
    ] {
        let (actual_status, response) = fixture
            .send(fixture.loopback_auth(Role::Admin), request(method, path))
            .await;
        let error = response["error"].as_str().unwrap_or_default();
        assert!(
            actual_status == expected_status && error.contains(expected_message),
            "{path}: {actual_status}: {response}"
        );
    }
}

#[test]
fn token_must_be_long_and_private() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let read = |text: &str, mode: u32| {
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        read_token(&file)
    };
    assert!(read(&format!(" {TOKEN}\n"), 0o640).is_ok());
    for (text, mode, expected_message) in [
        (TOKEN, 0o644, "accessible to all users"),
        ("short", 0o600, "openssl rand"),
        ("a long enough token with spaces", 0o600, "one line"),
    ] {
        let error = read(text, mode).unwrap_err();
        assert!(error.contains(expected_message), "{error}");
    }
}
