//! Whether all name servers of a zone have some texts. A primary has a change as soon as it answers, its secondaries later.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, RecordType as WireType};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::exchange::Exchange;
use super::{NameServer, absolute, reading};
use crate::provider::ProviderError;

/// Where name servers listen.
const PORT: u16 = 53;

/// How long one may take to answer.
const LIMIT: Duration = Duration::from_secs(3);

impl NameServer {
    /// Asks all of them.
    ///
    /// # Errors
    /// When one does not answer, and all others have the `texts`.
    pub(super) async fn have_all(
        &self,
        texts: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        let servers = self.servers().await?;
        let asked = servers.iter().map(|(name, addresses)| async move {
            let mut last = format!("{name} has no address");
            for address in addresses {
                match timeout(LIMIT, self.has_all(*address, texts)).await {
                    Ok(Ok(has_all)) => return Ok(has_all),
                    Ok(Err(error)) => last = format!("{name}, {address}: {error}"),
                    Err(_) => last = format!("{name}, {address}: no response within {LIMIT:?}"),
                }
            }
            Err(self.unknown(last))
        });
        let answers = join_all(asked).await;
        match answers.contains(&Ok(false)) {
            true => Ok(false),
            false => answers
                .into_iter()
                .collect::<Result<Vec<_>, _>>()
                .map(|_| true),
        }
    }

    /// The name servers that resolvers ask, with their addresses.
    async fn servers(&self) -> Result<Vec<(Name, Vec<SocketAddr>)>, ProviderError> {
        let answer = self.within(async {
            let answer = self.question(self.server, &self.zone, WireType::NS).await;
            answer.map_err(|error| self.unknown(error))
        });
        let answer = answer.await?;
        let names = answer
            .answers
            .iter()
            .filter_map(|record| match &record.data {
                RData::NS(name) => Some(name.0.clone()),
                _ => None,
            });
        let mut servers = Vec::new();
        for name in names {
            let beside = answer.additionals.iter().filter(|one| one.name == name);
            let beside = beside.filter_map(|record| match &record.data {
                RData::A(address) => Some(IpAddr::V4(address.0)),
                RData::AAAA(address) => Some(IpAddr::V6(address.0)),
                _ => None,
            });
            let mut addresses: Vec<_> = beside.map(|ip| SocketAddr::new(ip, PORT)).collect();
            if addresses.is_empty() {
                let found = timeout(LIMIT, lookup_host((name.to_ascii(), PORT))).await;
                addresses.extend(found.into_iter().flatten().flatten());
            }
            for address in &mut addresses {
                // Only of the primary another port can be known.
                if address.ip() == self.server.ip() {
                    *address = self.server;
                }
            }
            servers.push((name, addresses));
        }
        Ok(servers)
    }

    async fn has_all(
        &self,
        server: SocketAddr,
        texts: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, String> {
        for (name, wanted) in texts {
            let answer = self
                .question(server, &absolute(name)?, WireType::TXT)
                .await?;
            let found = answer.answers.iter();
            let found = found.filter_map(|record| reading::value(&record.data));
            let found: BTreeSet<_> = found.map(|(_, value)| value).collect();
            if !wanted.is_subset(&found) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Asks as everybody does, without a key.
    async fn question(
        &self,
        server: SocketAddr,
        name: &Name,
        wire_type: WireType,
    ) -> Result<Message, String> {
        let mut query = Query::new();
        query
            .set_name(name.clone())
            .set_query_class(DNSClass::IN)
            .set_query_type(wire_type);
        let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        message.add_query(query);
        let exchange = Exchange::connect(server, None).await;
        let mut exchange = exchange.map_err(|error| error.to_string())?;
        let sent = exchange.send(message).await;
        sent.map_err(|error| error.to_string())?;
        let answer = exchange
            .receive()
            .await
            .map_err(|error| error.to_string())?;
        match answer.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer),
            code => Err(format!("{code}")),
        }
    }
}
