//! The `Join` and `SignIn` services (`proto/hafleet/v1/join.proto`), which issue certificates on a separate port.

use std::fmt;
use std::sync::Arc;

use hafleet_identity::revocation::MAX_LIST_LEN;
use tonic::transport::Channel;

const MAX_REQUEST_BYTES: usize = 64 * 1024;
/// The response size limit, which leaves room for the revocation list of each of the fleet's CAs.
const MAX_RESPONSE_BYTES: usize = 3 * MAX_LIST_LEN;

/// The generated messages, client and server.
#[allow(unreachable_pub, clippy::all, clippy::pedantic, rust_2018_idioms)]
pub mod v1 {
    tonic::include_proto!("hafleet.join.v1");
}

pub fn client(channel: Channel) -> v1::join_client::JoinClient<Channel> {
    v1::join_client::JoinClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub fn server<S: v1::join_server::Join>(service: S) -> v1::join_server::JoinServer<S> {
    v1::join_server::JoinServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES)
}

pub fn sign_in_client(channel: Channel) -> v1::sign_in_client::SignInClient<Channel> {
    v1::sign_in_client::SignInClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub fn sign_in_server<S: v1::sign_in_server::SignIn>(
    service: Arc<S>,
) -> v1::sign_in_server::SignInServer<S> {
    v1::sign_in_server::SignInServer::from_arc(service).max_decoding_message_size(MAX_REQUEST_BYTES)
}

impl fmt::Debug for v1::SignInRequest {
    /// Omits the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SignInRequest")
            .field("provider", &self.provider)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::JoinRequest {
    /// Omits the join token's secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinRequest")
            .field("fleet", &self.fleet)
            .field("token_id", &self.token_id)
            .field("node_id", &self.node_id)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for crate::v1::CreateJoinTokenResponse {
    /// Omits the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateJoinTokenResponse")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}
