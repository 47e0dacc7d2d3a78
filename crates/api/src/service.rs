//! The `Admin` service as it is served and called: behind the gate, with messages as large as specs are.

use bytes::Bytes;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::StdError;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::gate::Admitted;
use crate::v1;
use crate::v1::admin_client::AdminClient;
use crate::v1::admin_server::{Admin, AdminServer};

/// The largest message taken or sent, in bytes: a spec of the largest size with the most that it may have in files.
pub(crate) const MAX_MESSAGE_BYTES: usize = 88 * 1024 * 1024;

/// A client of the administration API over `channel`, which takes and sends messages as large as the service does.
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

/// A service that answers only what a [`crate::Gate`] let through.
pub type Behind<S> = InterceptedService<S, OnlyAdmitted>;

pub(crate) type OnlyAdmitted = fn(Request<()>) -> Result<Request<()>, Status>;

pub(crate) fn only_admitted(request: Request<()>) -> Result<Request<()>, Status> {
    match request.extensions().get::<Admitted>() {
        Some(Admitted) => Ok(request),
        None => Err(Status::unauthenticated("the caller has not been authenticated")),
    }
}

/// `admin` as a service for a server's router. It answers nothing that has not come through a [`crate::Gate`].
pub fn server<A: Admin>(admin: A) -> Behind<AdminServer<A>> {
    InterceptedService::new(inside(admin), only_admitted as OnlyAdmitted)
}

/// The same for the agent itself.
pub(crate) fn inside<A: Admin>(admin: A) -> AdminServer<A> {
    AdminServer::new(admin)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// gRPC server reflection of the administration API, for clients without its proto files.
///
/// # Errors
/// Never in practice: when the descriptors that were built in cannot be read.
pub fn reflection() -> Result<
    tonic_reflection::server::v1::ServerReflectionServer<
        impl tonic_reflection::server::v1::ServerReflection,
    >,
    tonic_reflection::server::Error,
> {
    descriptors().build_v1()
}

/// The same in the older form that grpcurl before 1.8.8 and grpcio's own client speak.
///
/// # Errors
/// As [`reflection`].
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
