//! Constructors for the `Admin` client and server, and for gRPC reflection.

use bytes::Bytes;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::StdError;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::gate::Authorized;
use crate::v1;
use crate::v1::admin_client::AdminClient;
use crate::v1::admin_server::{Admin, AdminServer};

/// The message size limit in both directions. It fits the largest spec together with its files.
pub(crate) const MAX_MESSAGE_BYTES: usize = 88 * 1024 * 1024;

/// Creates an `Admin` client with the same message size limits as the server.
pub fn client<S>(channel: S) -> AdminClient<S>
where
    S: GrpcService<Body, Error: Into<StdError>>,
    S::ResponseBody:
        tonic::codegen::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
{
    AdminClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// A service that rejects requests that have not passed a [`crate::Gate`].
pub type RequiresGate<S> = InterceptedService<S, GateInterceptor>;

pub(crate) type GateInterceptor = fn(Request<()>) -> Result<Request<()>, Status>;

pub(crate) fn require_gate(request: Request<()>) -> Result<Request<()>, Status> {
    match request.extensions().get::<Authorized>() {
        Some(Authorized) => Ok(request),
        None => Err(Status::unauthenticated(
            "the caller has not been authenticated",
        )),
    }
}

pub fn server<A: Admin>(admin: A) -> RequiresGate<AdminServer<A>> {
    InterceptedService::new(ungated_server(admin), require_gate as GateInterceptor)
}

/// Wraps `admin` as a server that does not require a [`crate::Gate`], for in-process calls.
pub(crate) fn ungated_server<A: Admin>(admin: A) -> AdminServer<A> {
    AdminServer::new(admin)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Creates the gRPC reflection service, for clients that do not have the proto files.
///
/// # Errors
/// Fails if the embedded descriptors cannot be decoded, which does not happen in practice.
pub fn reflection() -> Result<
    tonic_reflection::server::v1::ServerReflectionServer<
        impl tonic_reflection::server::v1::ServerReflection,
    >,
    tonic_reflection::server::Error,
> {
    descriptors().build_v1()
}

/// Creates the older v1alpha reflection service, which grpcio and grpcurl before 1.8.8 use.
///
/// # Errors
/// See [`reflection`].
pub fn reflection_v1alpha() -> Result<
    tonic_reflection::server::v1alpha::ServerReflectionServer<
        impl tonic_reflection::server::v1alpha::ServerReflection,
    >,
    tonic_reflection::server::Error,
> {
    descriptors().build_v1alpha()
}

fn descriptors() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
