//! Calls on behalf of a user. The forwarding agent attaches the user's certificate for the receiver to verify.

use std::sync::Arc;

use hafleet_identity::{Caller, Principal};
use http::HeaderMap;
use tonic::Request;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};

/// The metadata key for the user's certificate (DER). The receiver accepts it only from a node, and verifies it.
pub const ON_BEHALF_OF_BIN: &str = "hafleet-on-behalf-of-bin";
/// The metadata key for the user's address.
pub const CALLER_ADDRESS: &str = "hafleet-caller-address";

tokio::task_local! {
    static CALLER: Arc<Caller>;
}

/// Runs `work` on behalf of `caller`.
///
/// The caller is stored in a task-local variable, because forwarding happens deep in the call stack. Spawned tasks do
/// not inherit the caller. Their calls have only the node's own permissions.
pub async fn on_behalf_of<T>(caller: Caller, work: impl Future<Output = T>) -> T {
    CALLER.scope(Arc::new(caller), work).await
}

pub(crate) fn current_caller() -> Option<Arc<Caller>> {
    CALLER.try_with(Arc::clone).ok()
}

/// Returns the headers that identify the current caller in a forwarded request.
pub(crate) fn headers() -> HeaderMap {
    let mut request = Request::new(());
    attach_caller(&mut request);
    request.into_parts().0.into_headers()
}

/// Adds the current caller's certificate and address to `request`, if the caller is a user.
pub fn attach_caller<T>(request: &mut Request<T>) {
    let Some(caller) = current_caller() else {
        return;
    };
    if !matches!(caller.identity.principal, Principal::User { .. }) {
        return;
    }
    let metadata = request.metadata_mut();
    let certificate = BinaryMetadataValue::from_bytes(caller.certificate.as_ref());
    metadata.insert_bin(ON_BEHALF_OF_BIN, certificate);
    // The conversion cannot fail, because addresses are ASCII.
    if let Ok(address) = AsciiMetadataValue::try_from(caller.remote.to_string()) {
        metadata.insert(CALLER_ADDRESS, address);
    }
}
