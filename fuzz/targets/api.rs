//! Fuzzes API requests and the responses of other agents. Any input may be rejected, but none may cause a panic.
//!
//! The first line of an input is the *selector*, which determines how the remaining bytes are used:
//!
//! - After a method path, such as `/hafleet.v1.Admin/ApplySpec`, they are the request message.
//! - After `vouched`, they are the user certificate that a node attaches when it forwards a user's call.
//! - After the name of a response type, such as `NodePart`, they are a message of that type.
//! - After `refusal`, they are the details of a gRPC error status.
//!
//! With any other selector, the whole input is sent as an HTTP request to the listener that emulates the lb-agent API.

#![no_main]

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_api::gate::Gated;
use hafleet_api::query::QueryService;
use hafleet_api::{Gate, access, failure, v1};
use hafleet_gateways::lb_agent;
use hafleet_identity::{
    Caller, ConnectionLimits, Credentials, HttpIncoming, Identity, IdentityFiles, IssueRequest,
    Principal, Role, RootCa, UidLookup, UserName,
};
use hafleet_model::{FleetName, NodeId};
use hafleet_query::{Evaluation, PartialResult};
use http_body_util::{BodyExt as _, Full};
use libfuzzer_sys::{Corpus, fuzz_target};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::{Layer as _, Service as _};

#[path = "api/stub_agent.rs"]
mod stub_agent;

const ON_BEHALF_OF_HEADER: &str = hafleet_api::delegation::ON_BEHALF_OF_BIN;

/// The compression flag and the four-byte length that precede each gRPC message.
const GRPC_FRAME_HEADER_LEN: usize = 5;

/// The state that is reused across inputs.
struct Harness {
    runtime: Runtime,
    services: Gated<Routes>,
    lb_agent_address: SocketAddr,
}

thread_local! {
    static HARNESS: OnceCell<Harness> = const { OnceCell::new() };
}

fuzz_target!(|input: &[u8]| -> Corpus {
    HARNESS.with(|harness| {
        let harness = harness.get_or_init(Harness::new);
        // An input without a line break has an empty selector, and so goes to the lb-agent listener.
        let end = input.iter().position(|byte| *byte == b'\n');
        let (selector, payload) = input.split_at(end.unwrap_or(0));
        let payload = payload.get(1..).unwrap_or_default();
        let Ok(selector) = std::str::from_utf8(selector) else {
            return Corpus::Reject;
        };
        if selector == "vouched" {
            harness
                .runtime
                .block_on(harness.call_with_forged_certificate(payload));
            Corpus::Keep
        } else if access::method(selector).is_some() {
            harness.runtime.block_on(harness.call(selector, payload));
            Corpus::Keep
        } else if check_response(selector, payload) {
            Corpus::Keep
        } else {
            harness.runtime.block_on(harness.call_lb_agent(input))
        }
    })
});

impl Harness {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("failed to build the runtime");
        let gate = gate();
        let lb_agent_address = runtime.block_on(serve_lb_agent(gate.clone()));
        let services = Routes::new(hafleet_api::server(stub_agent::StubAgent))
            .add_service(QueryService::server(stub_agent::shared()));
        Self {
            runtime,
            services: gate.layer(services),
            lb_agent_address,
        }
    }

    /// Calls the method at `path` as an admin. The call may fail, but not with a code that indicates a bug.
    async fn call(&self, path: &str, message: &[u8]) {
        let (status, body) = self
            .send(request(path, message, caller(admin_user())))
            .await;
        assert!(
            !matches!(status.code(), Code::Unknown | Code::DataLoss),
            "{status:?}"
        );
        if status.code() == Code::Ok && !body.is_empty() {
            assert!(
                body.len() >= GRPC_FRAME_HEADER_LEN,
                "response is shorter than a gRPC frame header"
            );
        }
        // Decoding the error details must not panic.
        let _ = failure::diagnostics(&status);
    }

    /// Sends a forwarded call with a forged user certificate, which must be rejected.
    async fn call_with_forged_certificate(&self, certificate: &[u8]) {
        let node = Principal::Node(NodeId::new("lb2").expect("invalid node ID"));
        let mut request = request("/hafleet.v1.Admin/GetStatus", b"", caller(node));
        let Ok(header) = http::HeaderValue::from_bytes(certificate) else {
            return;
        };
        request.headers_mut().insert(ON_BEHALF_OF_HEADER, header);
        let (status, _) = self.send(request).await;
        assert_ne!(
            status.code(),
            Code::Ok,
            "a forwarded call with a forged certificate was accepted"
        );
    }

    /// Passes `request` through the gate and the services, and returns the gRPC status and the response body.
    async fn send(&self, request: http::Request<Body>) -> (Status, Vec<u8>) {
        let response = self.services.clone().call(request).await;
        // The error type is `Infallible`.
        let Ok(response) = response;
        let header_status = Status::from_header_map(response.headers());
        let body = response
            .into_body()
            .collect()
            .await
            .expect("failed to read the response body");
        let trailer_status = body.trailers().and_then(Status::from_header_map);
        let status = header_status
            .or(trailer_status)
            .unwrap_or_else(|| Status::unknown("no status"));
        (status, body.to_bytes().to_vec())
    }

    /// Sends `bytes` to the lb-agent listener on a new connection, and reads the response until the connection closes.
    async fn call_lb_agent(&self, bytes: &[u8]) -> Corpus {
        let socket = TcpSocket::new_v4().expect("failed to create a socket");
        // Avoid TIME_WAIT, because the fuzzer opens thousands of connections per second.
        socket.set_zero_linger().expect("failed to set SO_LINGER");
        let mut stream = socket
            .connect(self.lb_agent_address)
            .await
            .expect("failed to connect");
        let mut response = Vec::new();
        if stream.write_all(bytes).await.is_ok() && stream.shutdown().await.is_ok() {
            let read = stream.read_to_end(&mut response);
            let read = tokio::time::timeout(Duration::from_secs(5), read).await;
            assert!(
                read.is_ok(),
                "the server kept a half-closed connection open"
            );
        }
        assert!(
            response.is_empty() || response.starts_with(b"HTTP/1."),
            "response is not HTTP: {}",
            String::from_utf8_lossy(&response)
        );
        Corpus::Keep
    }
}

/// Decodes `bytes` as the response that the selector `name` stands for, and runs the code that processes such a
/// response. Returns `false` if `name` is not the selector of a response.
fn check_response(name: &str, bytes: &[u8]) -> bool {
    match name {
        "NodePart" => {
            if let Some(partial) = decode_as::<v1::NodePart, PartialResult>(bytes) {
                let converted = v1::NodePart::from(partial.clone());
                let converted =
                    PartialResult::try_from(converted).expect("NodePart does not round-trip");
                assert_eq!(converted.message, partial.message);
            }
        }
        "EvaluateAnswer" => {
            if let Some(evaluation) = decode_as::<v1::EvaluateAnswer, Evaluation>(bytes) {
                let _ = v1::EvaluateAnswer::from(evaluation);
            }
        }
        "CheckAnswer" => {
            if let Ok(response) = v1::CheckAnswer::decode(bytes) {
                let _ = response.plugin_output();
            }
        }
        "refusal" => {
            let details = bytes::Bytes::copy_from_slice(bytes);
            let status = Status::with_details(Code::InvalidArgument, "rejected", details);
            let _ = (
                failure::diagnostics(&status),
                failure::is_no_leader(&status),
            );
        }
        _ => return false,
    }
    true
}

fn decode_as<M, V>(bytes: &[u8]) -> Option<V>
where
    M: Message + Default,
    V: TryFrom<M>,
{
    V::try_from(M::decode(bytes).ok()?).ok()
}

fn admin_user() -> Principal {
    let name = UserName::new("ada").expect("invalid user name");
    Principal::User {
        name,
        role: Role::Admin,
    }
}

fn caller(principal: Principal) -> Caller {
    Caller {
        identity: Identity {
            fleet: FleetName::new("shop").expect("invalid fleet name"),
            principal,
        },
        remote: ([127, 0, 0, 1], 1).into(),
        addresses: Vec::new(),
        certificate: Arc::new(Vec::new().into()),
        via: None,
    }
}

/// Builds a gRPC request as it would arrive after `caller` has passed the TLS handshake.
fn request(path: &str, message: &[u8], caller: Caller) -> http::Request<Body> {
    let length = u32::try_from(message.len()).expect("input is too long");
    let compression_flag = 0;
    let framed = [
        &[compression_flag],
        length.to_be_bytes().as_slice(),
        message,
    ]
    .concat();
    http::Request::post(path)
        .header("content-type", "application/grpc")
        .extension(caller)
        .body(Body::new(Full::from(framed)))
        .expect("invalid request")
}

/// Returns a gate that trusts only a newly generated root CA, so no input can contain a valid certificate.
fn gate() -> Gate {
    let root_ca = RootCa::create(FleetName::new("shop").expect("invalid fleet name"))
        .expect("failed to create the root CA");
    let node = IssueRequest::new(Principal::Node(
        NodeId::new("lb1").expect("invalid node ID"),
    ));
    let now = SystemTime::now();
    let issued = root_ca
        .issue_at(&node, now)
        .expect("failed to issue a certificate");
    let pem = [
        root_ca.certificate_pem().as_bytes(),
        issued.certificate_pem.as_bytes(),
        issued.key_pem.as_bytes(),
    ];
    // The PEM texts are passed directly, so this directory is never read.
    let files = IdentityFiles::from_directory("/nowhere".as_ref());
    let credentials = Credentials::from_pem(pem, &files, now).expect("invalid credentials");
    Gate::new(Arc::new(credentials), stub_agent::shared())
}

/// Starts the lb-agent listener and returns its address. The listener treats every client as the local root user.
async fn serve_lb_agent(gate: Gate) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind");
    let address = listener.local_addr().expect("no local address");
    let limits = ConnectionLimits {
        handshakes_per_second: NonZeroU32::MAX,
        ..ConnectionLimits::default()
    };
    let settings = r#"{"default_backend": "app", "scope": "node"}"#;
    let settings = serde_json::from_str(settings).expect("invalid settings");
    let always_root = Some(Arc::new(|_: &TcpStream| Some(0_u32)) as UidLookup);
    let clients =
        HttpIncoming::listen(listener, None, limits, always_root).expect("failed to listen");
    let stop = CancellationToken::new();
    tokio::spawn(lb_agent::serve(
        clients,
        stub_agent::shared(),
        gate,
        settings,
        Duration::from_secs(5),
        stop,
    ));
    address
}
