//! The connection to an etcd cluster. All discovery sources that read from the same cluster share one connection.
//!
//! In this file, a *member* is one etcd server, and an *endpoint* is a member's address. If the connected member fails,
//! the connection moves to the next member.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use etcd_client::{Client, Error};
use hafleet_model::with_causes;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::settings::EtcdSettings;
use super::version2::V2Client;
use crate::response::SourceError;

/// An etcd cluster's endpoints, and a connection to one member that stays open while any source uses it.
#[derive(Debug)]
pub(super) struct Cluster {
    endpoints: Vec<String>,
    settings: EtcdSettings,
    connection: Mutex<ConnectionState>,
}

#[derive(Debug)]
struct ConnectionState {
    /// Selects the member that is connected or will be tried next: `endpoints[index % endpoints.len()]`.
    index: usize,
    /// The open connection, if any. The sources that use it hold the strong references.
    member: Weak<Member>,
}

/// A connection to one member. It closes when the last reference is dropped.
pub(super) struct Member {
    pub(super) url: String,
    /// The v3 gRPC client, which is cheap to clone.
    pub(super) client: Client,
    pub(super) v2_client: V2Client,
    pub(super) request_timeout: Duration,
}

impl Cluster {
    pub(super) fn new(endpoints: &BTreeSet<String>, settings: EtcdSettings) -> Self {
        // Start at a random member, to spread the load.
        let index = rand::random_range(0..endpoints.len().max(1));
        Self {
            endpoints: endpoints.iter().cloned().collect(),
            settings,
            connection: Mutex::new(ConnectionState {
                index,
                member: Weak::new(),
            }),
        }
    }

    pub(super) fn size(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns the existing connection, or tries to connect to the next member. Each member gets only a fraction of
    /// `query_timeout` as its request timeout, so that the caller has time to try the other members.
    pub(super) async fn connected_member(
        &self,
        query_timeout: Duration,
    ) -> Result<Arc<Member>, SourceError> {
        let mut connection = self.connection.lock().await;
        if let Some(member) = connection.member.upgrade() {
            return Ok(member);
        }
        let Some(endpoint) = self
            .endpoints
            .get(connection.index % self.endpoints.len().max(1))
        else {
            let reason = "no members are configured: set `discovery.etcd.endpoints`";
            return Err(SourceError::unconfigured("etcd", reason.to_owned()));
        };
        let timeout_per_member = query_timeout / u32::try_from(self.size()).unwrap_or(u32::MAX);
        // Allow each member at least one second, but never more than `query_timeout`.
        let request_timeout = timeout_per_member.max(query_timeout.min(Duration::from_secs(1)));
        let connected = self.connect(endpoint, request_timeout).await;
        match connected {
            Ok(member) => {
                let member = Arc::new(member);
                connection.member = Arc::downgrade(&member);
                Ok(member)
            }
            Err(error) => {
                connection.index += 1;
                Err(error)
            }
        }
    }

    /// Abandons the connection to `member`, so that the next connection goes to another member. Does nothing if another
    /// discovery source has already abandoned this connection.
    pub(super) async fn fail_over(&self, member: &Arc<Member>) {
        let mut connection = self.connection.lock().await;
        if connection.member.as_ptr() == Arc::as_ptr(member) {
            connection.member = Weak::new();
            connection.index += 1;
        }
    }

    async fn connect(
        &self,
        endpoint: &str,
        request_timeout: Duration,
    ) -> Result<Member, SourceError> {
        let credentials = self.settings.load()?;
        let url = match endpoint.contains("://") {
            true => endpoint.to_owned(),
            false if credentials.has_tls() => format!("https://{endpoint}"),
            false => format!("http://{endpoint}"),
        };
        let options = credentials.connect_options(&url, request_timeout)?;
        let v2_client = V2Client::new(&credentials, &url)?;
        let client = timeout(request_timeout, Client::connect([&url], Some(options)))
            .await
            .map_err(|_| timeout_error(&url, request_timeout))?
            .map_err(|error| source_error(&url, &error))?;
        Ok(Member {
            url,
            client,
            v2_client,
            request_timeout,
        })
    }
}

impl Member {
    pub(super) async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, SourceError>>,
    ) -> Result<T, SourceError> {
        timeout(self.request_timeout, call)
            .await
            .unwrap_or_else(|_| Err(timeout_error(&self.url, self.request_timeout)))
    }

    pub(super) fn error(&self, error: &etcd_client::Error) -> SourceError {
        source_error(&self.url, error)
    }
}

/// The gRPC status codes that etcd uses (etcd, `api/v3rpc/rpctypes/error.go`).
mod code {
    /// The password is wrong or missing.
    pub(super) const INVALID_ARGUMENT: i32 = 3;
    pub(super) const PERMISSION_DENIED: i32 = 7;
    pub(super) const RESOURCE_EXHAUSTED: i32 = 8;
    /// The client sent a user name, but authentication is disabled in etcd.
    pub(super) const FAILED_PRECONDITION: i32 = 9;
    /// The requested etcd revision was compacted. The gRPC client also uses this code for an oversized response.
    pub(super) const OUT_OF_RANGE: i32 = 11;
    pub(super) const UNAUTHENTICATED: i32 = 16;
}

pub(super) fn source_error(url: &str, error: &Error) -> SourceError {
    let what = format!("etcd at {url}");
    let status = match error {
        Error::GRpcStatus(status) => status,
        Error::InvalidUri(_) | Error::InvalidArgs(_) => {
            return SourceError::unconfigured(&what, error.to_string());
        }
        // The client connects lazily, so network failures arrive as `GRpcStatus`. A `TransportError` occurs only while
        // the client is set up, and means that the configured certificates are invalid.
        Error::TransportError(cause) => {
            return SourceError::unconfigured(&what, with_causes(cause));
        }
        other => {
            let reason = other.to_string();
            return SourceError::Unreachable { what, reason };
        }
    };
    let message = status.message().to_owned();
    match i32::from(status.code()) {
        code::INVALID_ARGUMENT
        | code::PERMISSION_DENIED
        | code::FAILED_PRECONDITION
        | code::UNAUTHENTICATED => SourceError::Denied {
            what,
            reason: message,
        },
        code::RESOURCE_EXHAUSTED => SourceError::Throttled {
            what,
            reason: message,
        },
        code::OUT_OF_RANGE => SourceError::Malformed {
            what,
            reason: message,
        },
        _ => SourceError::Unreachable {
            what,
            reason: with_causes(status),
        },
    }
}

/// Returns whether the requested etcd revision was compacted, or the response exceeded the message size limit.
pub(super) fn is_out_of_range(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if i32::from(status.code()) == code::OUT_OF_RANGE)
}

pub(super) fn timeout_error(url: &str, elapsed: Duration) -> SourceError {
    SourceError::unreachable(
        format!("etcd at {url}"),
        format!("no response within {} ms", elapsed.as_millis()),
    )
}
