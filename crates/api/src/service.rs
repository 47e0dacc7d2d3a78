//! Constructors for the `Admin` client and server.

use bytes::Bytes;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::StdError;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::gate::Authorized;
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
