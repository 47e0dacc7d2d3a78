//! Any name server that takes dynamic updates (RFC 2136) and zone transfers (RFC 5936) as a provider, with TSIG (RFC 8945).
//!
//! The zone is read by a transfer, so that names which nobody remembers are found too. An update's prerequisites make it the
//! compare-and-swap that the fence needs: the server compares and changes in one step (RFC 2136 section 3.7). All goes over TCP.

mod everywhere;
mod exchange;
mod reading;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::tsig::TsigError;
use tokio::time::timeout;

use crate::provider::{Change, ChangeId, ChangeStatus, Provider, ProviderError};
use crate::record::{RecordSet, normal};
use crate::room::Room;
use exchange::Exchange;
pub use exchange::{KeyError, UpdateKey};

/// How long one update or one transfer may take.
const LIMIT: Duration = Duration::from_secs(10);

/// How many changes go into one update: with names and values of usual length, half of the 64 KiB of a message (RFC 1035 section
/// 4.2.2).
const MAX_CHANGES: usize = 800;

/// How many characters their values have.
const MAX_CHARACTERS: usize = 24_000;

/// So many addresses of either kind can be replaced by one update.
const MAX_ADDRESSES: usize = 250;

/// A remedy for refusals without a key.
const NO_KEY: &str = "the server requires a TSIG key; set `key` in `provider`";

/// One zone of a name server.
#[derive(Debug, Clone)]
pub struct NameServer {
    server: SocketAddr,
    zone: Name,
    /// `server/zone`.
    what: String,
    key: Option<UpdateKey>,
}

impl NameServer {
    /// The zone `zone` of its primary `server`. Nothing is asked yet.
    ///
    /// # Errors
    /// When `zone` is not a name.
    pub fn new(
        server: SocketAddr,
        zone: &str,
        key: Option<UpdateKey>,
    ) -> Result<Self, ProviderError> {
        let zone = normal(zone);
        let what = format!("{server}/{zone}");
        let name = absolute(&zone).map_err(|why| ProviderError::Zone {
            what: what.clone(),
            why,
        })?;
        Ok(Self {
            server,
            zone: name,
            what,
            key,
        })
    }

    async fn within<T>(
        &self,
        work: impl Future<Output = Result<T, ProviderError>>,
    ) -> Result<T, ProviderError> {
        let done = timeout(LIMIT, work).await;
        done.unwrap_or_else(|_| Err(self.unknown(format!("no response within {LIMIT:?}"))))
    }

    async fn exchange(&self) -> Result<Exchange, ProviderError> {
        let connected = Exchange::connect(self.server, self.key.as_ref()).await;
        connected.map_err(|error| self.unknown(error.to_string()))
    }

    fn unknown(&self, why: String) -> ProviderError {
        ProviderError::Unknown {
            what: self.what.clone(),
            why,
        }
    }

    /// The meaning of an answer's code (RFC 2136 section 2.2). All but the server's own failure say that nothing was done.
    fn refusal(&self, answer: &Message) -> ProviderError {
        use ResponseCode as C;
        let what = self.what.clone();
        let code = answer.response_code;
        let why = format!("{code} ({})", u16::from(code));
        let of = |cause: String| format!("{cause} ({why})");
        match code {
            C::NXDomain | C::YXDomain | C::YXRRSet | C::NXRRSet | C::FormErr => {
                ProviderError::Rejected { what, why }
            }
            C::NotAuth => match answer.signature().and_then(|signed| signed.data.error) {
                Some(error) => ProviderError::Refused {
                    what,
                    why: of(self.unsigned(error)),
                },
                None if self.key.is_none() => ProviderError::Refused {
                    what,
                    why: of(format!("{NO_KEY}, or check that the server is the primary for this zone")),
                },
                None => ProviderError::Zone {
                    what,
                    why: of("the server is not the primary for this zone".to_owned()),
                },
            },
            C::NotZone => ProviderError::Zone { what, why },
            C::Refused => ProviderError::Refused {
                what,
                why: of(match &self.key {
                    Some(key) => format!(
                        "the key {} is not authorised; allow it to transfer and update the zone",
                        key.name()
                    ),
                    None => {
                        "the server requires a TSIG key; set `key` in `provider`".to_owned()
                    }
                }),
            },
            C::NotImp => ProviderError::Refused {
                what,
                why: of("the server does not support dynamic updates or zone transfers".to_owned()),
            },
            C::ServFail => ProviderError::Broken { what, why },
            _ => ProviderError::Unknown { what, why },
        }
    }

    /// The fault of a signature (RFC 8945 section 5.2).
    fn unsigned(&self, error: TsigError) -> String {
        let key = self.key.as_ref().map(UpdateKey::name).unwrap_or_default();
        match error {
            TsigError::BadKey => {
                format!("the server does not know the key {key}, or has not authorised it")
            }
            TsigError::BadSig => {
                format!("the secret of the key {key} does not match the server's")
            }
            TsigError::BadTime => {
                "the clocks of this node and the server differ by more than five minutes"
                    .to_owned()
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
        &self.what
    }

    fn identity(&self) -> &str {
        self.key.as_ref().map(UpdateKey::name).unwrap_or_default()
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        self.within(async {
            let mut exchange = self.exchange().await?;
            let request = reading::request(&self.zone);
            let sent = exchange.send(request).await;
            sent.map_err(|error| self.unknown(error.to_string()))?;
            let mut transfer = reading::Transfer::default();
            while !transfer.is_whole() {
                let answer = exchange.receive().await;
                let answer = answer.map_err(|error| self.unknown(error.to_string()))?;
                match answer.response_code {
                    ResponseCode::NoError => transfer
                        .take(answer.answers)
                        .map_err(|error| self.unknown(error.to_string()))?,
                    _ => return Err(self.refusal(&answer)),
                }
            }
            Ok(transfer.sets())
        })
        .await
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        let request =
            update::request(&self.zone, batch).map_err(|why| ProviderError::Rejected {
                what: self.what.clone(),
                why,
            })?;
        self.within(async {
            let mut exchange = self.exchange().await?;
            let sent = exchange.send(request).await;
            sent.map_err(|error| self.unknown(error.to_string()))?;
            let answer = exchange.receive().await;
            let answer = answer.map_err(|error| self.unknown(error.to_string()))?;
            match answer.response_code {
                ResponseCode::NoError => Ok(ChangeId(answer.id.to_string())),
                _ => Err(self.refusal(&answer)),
            }
        })
        .await
    }

    /// The primary has it as soon as it answers. Published names do not wait for its secondaries.
    async fn status(&self, _: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        Ok(ChangeStatus::InSync)
    }

    async fn is_everywhere(
        &self,
        _: &ChangeId,
        texts: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        self.have_all(texts).await
    }

    fn max_changes(&self) -> usize {
        MAX_CHANGES
    }

    fn max_characters(&self) -> usize {
        MAX_CHARACTERS
    }

    /// A name has no sets beside each other here.
    fn room(&self) -> Room {
        Room {
            sets: 1,
            values: MAX_ADDRESSES,
        }
    }
}

/// A name from the root.
fn absolute(name: &str) -> Result<Name, String> {
    Name::from_ascii(format!("{}.", normal(name))).map_err(|error| format!("{name:?}: {error}"))
}
