//! One connection to one member of a cluster, for all sources that ask it.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use etcd_client::{Client, Error};
use hafleet_model::with_causes;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::settings::EtcdSettings;
use super::version2::Access;
use crate::answer::SourceError;

/// The members of a cluster, and the connection to one of them while any source uses it.
#[derive(Debug)]
pub(super) struct Cluster {
    endpoints: Vec<String>,
    settings: EtcdSettings,
    link: Mutex<Link>,
}

#[derive(Debug)]
struct Link {
    /// The member that is connected to, or is to be tried next.
    index: usize,
    member: Weak<Member>,
}

/// A connection to a member. It ends with its last holder.
pub(super) struct Member {
    /// Where it is.
    pub(super) url: String,
    /// Its client, which is cheap to clone.
    pub(super) client: Client,
    /// The way to its keys of version 2.
    pub(super) version2: Access,
    /// How long it may take to answer.
    pub(super) patience: Duration,
}

impl Cluster {
    pub(super) fn new(endpoints: &BTreeSet<String>, settings: EtcdSettings) -> Self {
        let index = rand::random_range(0..endpoints.len().max(1));
        Self {
            endpoints: endpoints.iter().cloned().collect(),
            settings,
            link: Mutex::new(Link {
                index,
                member: Weak::new(),
            }),
        }
    }

    /// How many members there are to try.
    pub(super) fn size(&self) -> usize {
        self.endpoints.len()
    }

    /// The connection that there is, or else a new one. One question may take `question`; each member has its share of
    /// that, so that all can be asked within it.
    pub(super) async fn member(&self, question: Duration) -> Result<Arc<Member>, SourceError> {
        let mut link = self.link.lock().await;
        if let Some(member) = link.member.upgrade() {
            return Ok(member);
        }
        let Some(endpoint) = self.endpoints.get(link.index % self.endpoints.len().max(1)) else {
            let why = "no members are configured: set `discovery.etcd.endpoints`";
            return Err(SourceError::unconfigured("etcd", why.to_owned()));
        };
        let share = question / u32::try_from(self.size()).unwrap_or(u32::MAX);
        let patience = share.max(question.min(Duration::from_secs(1)));
        let connected = self.connect(endpoint, patience).await;
        match connected {
            Ok(member) => {
                let member = Arc::new(member);
                link.member = Arc::downgrade(&member);
                Ok(member)
            }
            Err(error) => {
                link.index += 1;
                Err(error)
            }
        }
    }

    /// `member` is of no use: the next connection is to another one.
    pub(super) async fn leave(&self, member: &Arc<Member>) {
        let mut link = self.link.lock().await;
        if link.member.as_ptr() == Arc::as_ptr(member) {
            link.member = Weak::new();
            link.index += 1;
        }
    }

    async fn connect(&self, endpoint: &str, patience: Duration) -> Result<Member, SourceError> {
        let loaded = self.settings.load()?;
        let url = match endpoint.contains("://") {
            true => endpoint.to_owned(),
            false if loaded.has_tls() => format!("https://{endpoint}"),
            false => format!("http://{endpoint}"),
        };
        let options = loaded.options(&url, patience)?;
        let version2 = Access::new(&loaded, &url)?;
        let client = timeout(patience, Client::connect([&url], Some(options)))
            .await
            .map_err(|_| silent(&url, patience))?
            .map_err(|error| source_error(&url, &error))?;
        Ok(Member {
            url,
            client,
            version2,
            patience,
        })
    }
}

impl Member {
    /// The result of `call` within the member's time.
    pub(super) async fn within<T>(
        &self,
        call: impl Future<Output = Result<T, SourceError>>,
    ) -> Result<T, SourceError> {
        timeout(self.patience, call)
            .await
            .unwrap_or_else(|_| Err(silent(&self.url, self.patience)))
    }

    /// `error` as this member's.
    pub(super) fn error(&self, error: &etcd_client::Error) -> SourceError {
        source_error(&self.url, error)
    }
}

/// Codes of gRPC (its guide "Status Codes") that etcd uses (etcd, `api/v3rpc/rpctypes/error.go`).
mod code {
    /// A wrong password, or none where one is wanted.
    pub(super) const INVALID_ARGUMENT: i32 = 3;
    pub(super) const PERMISSION_DENIED: i32 = 7;
    pub(super) const RESOURCE_EXHAUSTED: i32 = 8;
    /// Authentication is not on, but a user is given.
    pub(super) const FAILED_PRECONDITION: i32 = 9;
    /// A revision that was compacted; and, of the client's own, a message that is too large.
    pub(super) const OUT_OF_RANGE: i32 = 11;
    pub(super) const UNAUTHENTICATED: i32 = 16;
}

/// `error` of the member at `url`.
pub(super) fn source_error(url: &str, error: &Error) -> SourceError {
    let what = format!("etcd at {url}");
    let status = match error {
        Error::GRpcStatus(status) => status,
        Error::InvalidUri(_) | Error::InvalidArgs(_) => {
            return SourceError::unconfigured(&what, error.to_string());
        }
        // Connecting is left to the first call, whose errors are statuses: this is about certificates that are none.
        Error::TransportError(cause) => {
            return SourceError::unconfigured(&what, with_causes(cause));
        }
        other => {
            let why = other.to_string();
            return SourceError::Unreachable { what, why };
        }
    };
    let message = status.message().to_owned();
    match i32::from(status.code()) {
        code::INVALID_ARGUMENT
        | code::PERMISSION_DENIED
        | code::FAILED_PRECONDITION
        | code::UNAUTHENTICATED => SourceError::Refused { what, why: message },
        code::RESOURCE_EXHAUSTED => SourceError::Throttled { what, why: message },
        code::OUT_OF_RANGE => SourceError::Malformed { what, why: message },
        _ => SourceError::Unreachable {
            what,
            why: with_causes(status),
        },
    }
}

/// Whether the revision that was read at is gone, or the page was too large for one message.
pub(super) fn is_out_of_range(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if i32::from(status.code()) == code::OUT_OF_RANGE)
}

/// The member at `url` said nothing.
pub(super) fn silent(url: &str, after: std::time::Duration) -> SourceError {
    SourceError::unreachable(
        format!("etcd at {url}"),
        format!("no response within {} ms", after.as_millis()),
    )
}
