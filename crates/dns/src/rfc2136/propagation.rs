//! Checks whether TXT records have propagated from the primary to all other name servers of a zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, RecordType as WireType};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::connection::Connection;
use super::{NameServer, axfr, parse_fqdn};
use crate::provider::ProviderError;

const DNS_PORT: u16 = 53;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl NameServer {
    /// Returns whether every name server serves `txt_values`, which maps each record name to its expected values.
    ///
    /// # Errors
    /// Fails if a server does not respond and all responding servers have the values.
    pub(super) async fn all_servers_have(
        &self,
        txt_values: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        let servers = self.name_servers().await?;
        let queries = servers.iter().map(|(name, addresses)| async move {
            let mut last_error = format!("{name} has no address");
            for address in addresses {
                match timeout(QUERY_TIMEOUT, self.server_has(*address, txt_values)).await {
                    Ok(Ok(has_all)) => return Ok(has_all),
                    Ok(Err(error)) => last_error = format!("{name}, {address}: {error}"),
                    Err(_) => {
                        last_error =
                            format!("{name}, {address}: no response within {QUERY_TIMEOUT:?}");
                    }
                }
            }
            Err(self.unreachable_error(last_error))
        });
        let results = join_all(queries).await;
        if results.contains(&Ok(false)) {
            return Ok(false);
        }
        for result in results {
            result?;
        }
        Ok(true)
    }

    /// Returns the servers in the zone's NS records, with their addresses.
    async fn name_servers(&self) -> Result<Vec<(Name, Vec<SocketAddr>)>, ProviderError> {
        let response = self.with_timeout(async {
            let response = self.query(self.server, &self.zone, WireType::NS).await;
            response.map_err(|error| self.unreachable_error(error))
        });
        let response = response.await?;
        let names = response
            .answers
            .iter()
            .filter_map(|record| match &record.data {
                RData::NS(name) => Some(name.0.clone()),
                _ => None,
            });
        let mut servers = Vec::new();
        for name in names {
            // Prefer the addresses in the response ("glue" records), and fall back to the system resolver.
            let glue = response
                .additionals
                .iter()
                .filter(|record| record.name == name);
            let glue = glue.filter_map(|record| match &record.data {
                RData::A(address) => Some(IpAddr::V4(address.0)),
                RData::AAAA(address) => Some(IpAddr::V6(address.0)),
                _ => None,
            });
            let mut addresses: Vec<_> = glue.map(|ip| SocketAddr::new(ip, DNS_PORT)).collect();
            if addresses.is_empty() {
                let lookup = timeout(QUERY_TIMEOUT, lookup_host((name.to_ascii(), DNS_PORT))).await;
                if let Ok(Ok(resolved)) = lookup {
                    addresses.extend(resolved);
                }
            }
            for address in &mut addresses {
                // The primary may listen on a custom port. All other servers are assumed to use port 53.
                if address.ip() == self.server.ip() {
                    *address = self.server;
                }
            }
            servers.push((name, addresses));
        }
        Ok(servers)
    }

    async fn server_has(
        &self,
        server: SocketAddr,
        txt_values: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, String> {
        for (name, expected) in txt_values {
            let response = self
                .query(server, &parse_fqdn(name)?, WireType::TXT)
                .await?;
            let served = response.answers.iter();
            let served = served.filter_map(|record| axfr::convert_rdata(&record.data));
            let served: BTreeSet<_> = served.map(|(_, value)| value).collect();
            if !expected.is_subset(&served) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Sends an unsigned query, as a resolver would.
    async fn query(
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
        let connection = Connection::connect(server, None).await;
        let mut connection = connection.map_err(|error| error.to_string())?;
        let sent = connection.send(message).await;
        sent.map_err(|error| error.to_string())?;
        let response = connection
            .receive()
            .await
            .map_err(|error| error.to_string())?;
        match response.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
            code => Err(format!("{code}")),
        }
    }
}
