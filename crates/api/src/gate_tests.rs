//! Tests of `Gate` with every RPC method and every kind of *principal* (a node, or a user with a role). They cover
//! direct calls, calls that a node forwards for a user, and invalid certificates.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use hafleet_identity::{Identity, IdentityFiles, IssueRequest, Role, RootCa, UserName};
use hafleet_model::{FleetName, NodeId};
use rustls_pki_types::pem::PemObject as _;
use tonic::Code;
use tonic::metadata::BinaryMetadataValue;

use super::*;
use crate::access::tests::{all_principals, served_methods};
use crate::v1;
use crate::v1::audit_record;

#[derive(Default)]
struct MemoryRecorder(Mutex<Vec<v1::AuditRecord>>);

impl Recorder for MemoryRecorder {
    fn record(&self, record: v1::AuditRecord) {
        self.0.lock().push(record);
    }

    fn record_unauthenticated(&self, _: std::net::IpAddr, record: v1::AuditRecord) {
        self.record(record);
    }
}

/// A service that accepts every call and records its caller.
#[derive(Clone)]
struct MockService(Arc<Mutex<Vec<Caller>>>);

impl Service<Request<Body>> for MockService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        assert!(request.extensions().get::<Authorized>().is_some());
        let caller = request.extensions().get::<Caller>().unwrap();
        self.0.lock().push(caller.clone());
        std::future::ready(Ok(Response::new(Body::empty())))
    }
}

/// A gate on node lb1 of the fleet "shop". `records` collects the audit records, and `callers` the admitted callers.
struct Fixture {
    root_ca: RootCa,
    credentials: Arc<Credentials>,
    records: Arc<MemoryRecorder>,
    callers: Arc<Mutex<Vec<Caller>>>,
    gated: Gated<MockService>,
}

fn create_root_ca(fleet: &str) -> RootCa {
    RootCa::create(FleetName::new(fleet).unwrap()).unwrap()
}

fn issue_certificate(
    root_ca: &RootCa,
    principal: &Principal,
    now: SystemTime,
) -> CertificateDer<'static> {
    let request = IssueRequest::new(principal.clone());
    let issued = root_ca.issue_at(&request, now).unwrap();
    CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap()
}

fn lb1() -> Principal {
    Principal::Node(NodeId::new("lb1").unwrap())
}

fn user(name: &str, role: Role) -> Principal {
    let name = UserName::new(name).unwrap();
    Principal::User { name, role }
}

impl Fixture {
    fn new() -> Self {
        let root_ca = create_root_ca("shop");
        let issued = root_ca.issue(&IssueRequest::new(lb1())).unwrap();
        let pem = [
            root_ca.certificate_pem(),
            &issued.certificate_pem,
            &issued.key_pem,
        ];
        let credentials = Credentials::from_pem(
            pem.map(str::as_bytes),
            &IdentityFiles::from_directory("test".as_ref()),
            SystemTime::now(),
        );
        let credentials = Arc::new(credentials.unwrap());
        let (records, callers) = (Arc::new(MemoryRecorder::default()), Arc::default());
        let gate = Gate::new(Arc::clone(&credentials), Arc::clone(&records) as _);
        Self {
            root_ca,
            credentials,
            records,
            gated: gate.layer(MockService(Arc::clone(&callers))),
            callers,
        }
    }

    /// Returns `principal` as a direct caller from 10.0.0.9:4711, with a valid certificate.
    fn caller(&self, principal: &Principal) -> Caller {
        Caller {
            identity: Identity {
                fleet: FleetName::new("shop").unwrap(),
                principal: principal.clone(),
            },
            remote: ([10, 0, 0, 9], 4711).into(),
            addresses: Vec::new(),
            certificate: Arc::new(issue_certificate(
                &self.root_ca,
                principal,
                SystemTime::now(),
            )),
            via: None,
        }
    }

    /// Calls `path` through the gate. `caller` is the TLS peer, or `None` for a peer without a client certificate.
    ///
    /// To simulate a forwarded call, pass the user's certificate as `on_behalf_of`. The forwarding headers then give
    /// 192.0.2.1:5 as that user's address.
    async fn call(
        &self,
        path: &str,
        caller: Option<Caller>,
        on_behalf_of: Option<&CertificateDer<'_>>,
    ) -> Code {
        let mut request = Request::builder().uri(path).body(Body::empty()).unwrap();
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller);
        }
        if let Some(certificate) = on_behalf_of {
            let mut metadata = MetadataMap::new();
            let value = BinaryMetadataValue::from_bytes(certificate);
            metadata.insert_bin(ON_BEHALF_OF_BIN, value);
            metadata.insert(CALLER_ADDRESS, "192.0.2.1:5".parse().unwrap());
            request.headers_mut().extend(metadata.into_headers());
        }
        let response = self.gated.clone().call(request).await.unwrap();
        Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
    }

    fn last_record(&self) -> v1::AuditRecord {
        self.records.0.lock().last().unwrap().clone()
    }
}

/// Returns the result that a direct call by `principal` should have under `rule`.
fn expected_code(rule: access::AccessRule, principal: &Principal) -> Code {
    match (rule, principal) {
        (access::AccessRule::Anyone, _) => Code::Ok,
        // The gate admits every user, because the handler checks the role or team membership.
        (access::AccessRule::RoleOrTeam(_), Principal::User { .. }) => Code::Ok,
        (access::AccessRule::Node | access::AccessRule::NodeOrRole(_), Principal::Node(_)) => {
            Code::Ok
        }
        (
            access::AccessRule::Role(min_role) | access::AccessRule::NodeOrRole(min_role),
            Principal::User { role, .. },
        ) if *role >= min_role => Code::Ok,
        _ => Code::PermissionDenied,
    }
}

#[tokio::test]
async fn gate_enforces_access_table_for_all_callers() {
    let fixture = Fixture::new();
    let node = fixture.caller(&lb1());
    let mut checked = 0;
    for (service, methods) in served_methods() {
        for name in methods {
            let path = format!("/{service}/{name}");
            let rule = access::method(&path).unwrap().rule;
            assert_eq!(fixture.call(&path, None, None).await, Code::Unauthenticated);
            for principal in all_principals() {
                let expected = expected_code(rule, &principal);
                let caller = fixture.caller(&principal);
                let certificate = Arc::clone(&caller.certificate);
                let direct = fixture.call(&path, Some(caller), None).await;
                assert_eq!(direct, expected, "{principal} {path}");
                if let Principal::User { role, .. } = principal {
                    // A forwarded call normally has the same result as a direct call. The exception is a
                    // `NodeOnBehalfOf` method, which accepts only forwarded calls.
                    let expected = match rule {
                        access::AccessRule::NodeOnBehalfOf(min_role) if role >= min_role => {
                            Code::Ok
                        }
                        _ => expected,
                    };
                    let forwarded = fixture
                        .call(&path, Some(node.clone()), Some(&certificate))
                        .await;
                    assert_eq!(forwarded, expected, "{principal} through a node: {path}");
                }
                checked += 1;
            }
        }
    }
    // Guard against an empty list of methods or principals.
    assert!(checked > 100, "{checked} calls");
    let unknown = fixture.call("/hafleet.v1.Admin/Nothing", Some(node), None);
    assert_eq!(unknown.await, Code::Unimplemented);
}

#[tokio::test]
async fn forwarded_call_records_both_user_and_node() {
    let fixture = Fixture::new();
    let ada = user("ada", Role::Admin);
    let certificate = fixture.caller(&ada).certificate;
    let code = fixture
        .call(
            "/hafleet.v1.Admin/ApplySpec",
            Some(fixture.caller(&lb1())),
            Some(&certificate),
        )
        .await;
    assert_eq!(code, Code::Ok);
    let caller = fixture.callers.lock().last().unwrap().clone();
    assert_eq!(caller.identity.principal, ada);
    assert_eq!(caller.via, Some(NodeId::new("lb1").unwrap()));
    let record = fixture.last_record();
    assert_eq!(record.outcome(), audit_record::Outcome::Done);
    assert_eq!(
        (
            record.caller.as_str(),
            record.via.as_str(),
            record.address.as_str(),
            record.method.as_str()
        ),
        ("ada (admin)", "lb1", "192.0.2.1:5", "ApplySpec")
    );
}

#[tokio::test]
async fn user_cannot_act_on_behalf_of_another_user() {
    let fixture = Fixture::new();
    let admin_certificate = fixture.caller(&user("ada", Role::Admin)).certificate;
    let eve = fixture.caller(&user("eve", Role::Viewer));
    let code = fixture
        .call(
            "/hafleet.v1.Admin/ApplySpec",
            Some(eve),
            Some(&admin_certificate),
        )
        .await;
    assert_eq!(code, Code::PermissionDenied);
    let record = fixture.last_record();
    assert_eq!(record.caller, "eve (viewer)");
    assert_eq!(record.address, "10.0.0.9:4711");
    assert_eq!(record.outcome(), audit_record::Outcome::Denied);
}

#[tokio::test]
async fn forwarded_call_needs_valid_user_certificate() {
    let fixture = Fixture::new();
    let (ada, now) = (user("ada", Role::Admin), SystemTime::now());
    let years_ago = now - Duration::from_secs(800 * 24 * 3600);
    let valid = issue_certificate(&fixture.root_ca, &ada, now);
    // Issue a second certificate to the same user, and revoke only the second certificate.
    let issued = fixture
        .root_ca
        .issue(&IssueRequest::new(ada.clone()))
        .unwrap();
    let parsed = hafleet_identity::certificate::parse_pem(&issued.certificate_pem).unwrap();
    let crl = fixture
        .root_ca
        .revoke(None, &vec![parsed.serial].into(), now)
        .unwrap();
    assert!(fixture.credentials.add_crl(crl.as_bytes()).unwrap());
    let revoked = CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap();
    let invalid_certificates = [
        (
            "another root CA",
            issue_certificate(&create_root_ca("shop"), &ada, now),
        ),
        (
            "another fleet",
            issue_certificate(&create_root_ca("other"), &ada, now),
        ),
        (
            "expired",
            issue_certificate(&fixture.root_ca, &ada, years_ago),
        ),
        ("a node", issue_certificate(&fixture.root_ca, &lb1(), now)),
        ("revoked", revoked),
        ("malformed", CertificateDer::from(vec![1, 2, 3])),
        ("empty", CertificateDer::from(Vec::new())),
    ];
    for (case, certificate) in invalid_certificates {
        let node = fixture.caller(&lb1());
        let code = fixture
            .call(
                "/hafleet.v1.Admin/GetStatus",
                Some(node),
                Some(&certificate),
            )
            .await;
        assert_eq!(code, Code::PermissionDenied, "{case}");
        let record = fixture.last_record();
        assert_eq!(record.outcome(), audit_record::Outcome::Denied, "{case}");
        assert_eq!(record.caller, "node lb1", "{case}");
    }
    assert!(fixture.callers.lock().is_empty());
    let node = fixture.caller(&lb1());
    let code = fixture
        .call("/hafleet.v1.Admin/GetStatus", Some(node), Some(&valid))
        .await;
    assert_eq!(
        code,
        Code::Ok,
        "the user's other certificate is still valid"
    );
}

#[tokio::test]
async fn allowed_read_is_not_audited_but_denied_call_is() {
    let fixture = Fixture::new();
    let viewer = fixture.caller(&user("vic", Role::Viewer));
    fixture
        .call("/hafleet.v1.Admin/GetStatus", Some(viewer.clone()), None)
        .await;
    assert!(fixture.records.0.lock().is_empty());
    // Only nodes may gossip, so this call is denied.
    fixture
        .call("/hafleet.v1.Peer/Gossip", Some(viewer), None)
        .await;
    let record = fixture.last_record();
    assert_eq!(record.method, "/hafleet.v1.Peer/Gossip");
    assert!(record.message.contains("node"), "{}", record.message);
}

#[tokio::test]
async fn forwarded_request_carries_caller_certificate() {
    let fixture = Fixture::new();
    let ada = fixture.caller(&user("ada", Role::Admin));
    let certificate = Arc::clone(&ada.certificate);
    let request = delegation::on_behalf_of(ada, async {
        let mut request = tonic::Request::new(());
        delegation::attach_caller(&mut request);
        request
    });
    let metadata = request.await.into_parts().0;
    let sent = metadata
        .get_bin(ON_BEHALF_OF_BIN)
        .unwrap()
        .to_bytes()
        .unwrap();
    assert_eq!(sent.as_ref(), certificate.as_ref().as_ref());
    assert_eq!(metadata.get(CALLER_ADDRESS).unwrap(), "10.0.0.9:4711");

    let mut request = tonic::Request::new(());
    delegation::attach_caller(&mut request);
    assert!(
        request.metadata().is_empty(),
        "there is no caller outside the scope"
    );
}
