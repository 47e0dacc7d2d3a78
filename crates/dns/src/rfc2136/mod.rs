//! The provider for name servers that support dynamic updates (RFC 2136) and zone transfers (RFC 5936), with TSIG
//! authentication (RFC 8945).
//!
//! The provider reads the whole zone with a zone transfer, so it also finds names that are no longer in the spec. All
//! messages use TCP.
//!
//! The server checks an update's prerequisites and applies the update atomically (RFC 2136 section 3.7). Each update is
//! therefore a compare-and-swap. The `fence` module relies on this to stop a replaced leader from writing.

mod axfr;
mod connection;
mod propagation;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::tsig::TsigError;
use tokio::time::timeout;

use crate::capacity::NameCapacity;
use crate::provider::{Change, ChangeId, ChangeStatus, Provider, ProviderError};
use crate::record::{RecordSet, normalize_name};
use connection::Connection;
pub use connection::{KeyError, UpdateKey};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of changes per update. With typical names and values, this many changes fill half of the largest
/// DNS message, which is 64 KiB (RFC 1035 section 4.2.2).
const MAX_CHANGES: usize = 800;

/// The maximum total length of the record values in one update.
const MAX_CHARACTERS: usize = 24_000;

/// The maximum number of addresses in an A or AAAA record set, chosen so that one update can replace all of them.
const MAX_ADDRESSES: usize = 250;

const NO_KEY_HINT: &str = "the server requires a TSIG key; set `key` in `provider`";

/// A client for one zone on its primary name server.
#[derive(Debug, Clone)]
pub struct NameServer {
    server: SocketAddr,
    zone: Name,
    /// The zone's ID, in the form `server/zone`.
    id: String,
    key: Option<UpdateKey>,
}

impl NameServer {
    /// Creates a client for `zone` on its primary `server`, without connecting.
    ///
    /// # Errors
    /// Fails if `zone` is not a valid domain name.
    pub fn new(
        server: SocketAddr,
        zone: &str,
        key: Option<UpdateKey>,
    ) -> Result<Self, ProviderError> {
        let zone = normalize_name(zone);
        let id = format!("{server}/{zone}");
        let name = parse_fqdn(&zone).map_err(|reason| ProviderError::InvalidZone {
            what: id.clone(),
            reason,
        })?;
        Ok(Self {
            server,
            zone: name,
            id,
            key,
        })
    }

    async fn with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, ProviderError>>,
    ) -> Result<T, ProviderError> {
        let result = timeout(REQUEST_TIMEOUT, request).await;
        result.unwrap_or_else(|_| {
            Err(self.unreachable_error(format!("no response within {REQUEST_TIMEOUT:?}")))
        })
    }

    async fn connect(&self) -> Result<Connection, ProviderError> {
        let connection = Connection::connect(self.server, self.key.as_ref()).await;
        connection.map_err(|error| self.unreachable_error(error.to_string()))
    }

    fn unreachable_error(&self, reason: String) -> ProviderError {
        ProviderError::Unreachable {
            what: self.id.clone(),
            reason,
        }
    }

    /// Converts the response code to an error (RFC 2136 section 2.2). Most codes mean that the update was not applied.
    /// After `SERVFAIL` or an unexpected code, the outcome is unknown.
    fn response_error(&self, response: &Message) -> ProviderError {
        use ResponseCode as C;
        let what = self.id.clone();
        let code = response.response_code;
        let reason = format!("{code} ({})", u16::from(code));
        let with_code = |cause: String| format!("{cause} ({reason})");
        match code {
            // A prerequisite did not hold, or the request was malformed.
            C::NXDomain | C::YXDomain | C::YXRRSet | C::NXRRSet | C::FormErr => {
                ProviderError::Rejected { what, reason }
            }
            // `NOTAUTH` means either "not authorised" (RFC 8945) or "not authoritative for the zone" (RFC 2136). A TSIG
            // error in the response indicates the first meaning.
            C::NotAuth => match response
                .signature()
                .and_then(|signature| signature.data.error)
            {
                Some(error) => ProviderError::Denied {
                    what,
                    reason: with_code(self.describe_tsig_error(error)),
                },
                None if self.key.is_none() => ProviderError::Denied {
                    what,
                    reason: with_code(format!(
                        "{NO_KEY_HINT}, or check that the server is the primary for this zone"
                    )),
                },
                None => ProviderError::InvalidZone {
                    what,
                    reason: with_code("the server is not the primary for this zone".to_owned()),
                },
            },
            C::NotZone => ProviderError::InvalidZone { what, reason },
            C::Refused => ProviderError::Denied {
                what,
                reason: with_code(match &self.key {
                    Some(key) => format!(
                        "the key {} is not authorised; allow it to transfer and update the zone",
                        key.name()
                    ),
                    None => NO_KEY_HINT.to_owned(),
                }),
            },
            C::NotImp => ProviderError::Denied {
                what,
                reason: with_code(
                    "the server does not support dynamic updates or zone transfers".to_owned(),
                ),
            },
            C::ServFail => ProviderError::ServerError { what, reason },
            // The server did respond, but `Unreachable` is the general error for an unknown outcome.
            _ => ProviderError::Unreachable { what, reason },
        }
    }

    /// Describes a TSIG error (RFC 8945 section 5.2).
    fn describe_tsig_error(&self, error: TsigError) -> String {
        let key = self.key.as_ref().map(UpdateKey::name).unwrap_or_default();
        match error {
            TsigError::BadKey => {
                format!("the server does not know the key {key}, or has not authorised it")
            }
            TsigError::BadSig => {
                format!("the secret of the key {key} does not match the server's")
            }
            TsigError::BadTime => {
                "the clocks of this node and the server differ by more than five minutes".to_owned()
            }
            TsigError::BadTrunc | TsigError::Unknown(_) => {
                format!("the server rejected the signature of the key {key}: {error:?}")
            }
        }
    }
}

#[async_trait]
impl Provider for NameServer {
    fn zone(&self) -> &str {
        &self.id
    }

    fn identity(&self) -> &str {
        self.key.as_ref().map(UpdateKey::name).unwrap_or_default()
    }

    /// Reads the zone with a zone transfer (AXFR), which may span several messages.
    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        self.with_timeout(async {
            let mut connection = self.connect().await?;
            let request = axfr::request(&self.zone);
            let sent = connection.send(request).await;
            sent.map_err(|error| self.unreachable_error(error.to_string()))?;
            let mut transfer = axfr::Transfer::default();
            while !transfer.is_complete() {
                let response = connection.receive().await;
                let response =
                    response.map_err(|error| self.unreachable_error(error.to_string()))?;
                match response.response_code {
                    ResponseCode::NoError => transfer
                        .push_records(response.answers)
                        .map_err(|error| self.unreachable_error(error.to_string()))?,
                    _ => return Err(self.response_error(&response)),
                }
            }
            Ok(transfer.into_sets())
        })
        .await
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        let request =
            update::build_update(&self.zone, batch).map_err(|reason| ProviderError::Rejected {
                what: self.id.clone(),
                reason,
            })?;
        self.with_timeout(async {
            let mut connection = self.connect().await?;
            let sent = connection.send(request).await;
            sent.map_err(|error| self.unreachable_error(error.to_string()))?;
            let response = connection.receive().await;
            let response = response.map_err(|error| self.unreachable_error(error.to_string()))?;
            match response.response_code {
                // DNS has no change IDs. The message ID serves as a placeholder, which `status` ignores.
                ResponseCode::NoError => Ok(ChangeId(response.id.to_string())),
                _ => Err(self.response_error(&response)),
            }
        })
        .await
    }

    /// Always reports `InSync`. The primary applies a change before it responds, and secondary servers are not checked.
    async fn status(&self, _: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        Ok(ChangeStatus::InSync)
    }

    async fn is_propagated(
        &self,
        _: &ChangeId,
        txt_values: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        self.all_servers_have(txt_values).await
    }

    fn max_changes(&self) -> usize {
        MAX_CHANGES
    }

    fn max_characters(&self) -> usize {
        MAX_CHARACTERS
    }

    /// Allows one record set per name and type. Unlike Route 53, standard DNS cannot select among several sets.
    fn capacity(&self) -> NameCapacity {
        NameCapacity {
            max_sets: 1,
            max_values: MAX_ADDRESSES,
        }
    }
}

fn parse_fqdn(name: &str) -> Result<Name, String> {
    Name::from_ascii(format!("{}.", normalize_name(name)))
        .map_err(|error| format!("{name:?}: {error}"))
}
