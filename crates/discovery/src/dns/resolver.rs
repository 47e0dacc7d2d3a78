//! A stub resolver that tries each name server in turn until one returns a usable reply.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use hafleet_model::spec::Resolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ProtocolConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::DnsHandle;
use hickory_resolver::proto::op::{DnsRequestOptions, DnsResponse, Message, Query};
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};

use super::reply::{self, MAX_CNAME_CHAIN, Records, Reply};
use crate::response::SourceError;

const DNS_PORT: u16 = 53;

const MAX_SERVER_TIMEOUT: Duration = Duration::from_secs(5);

/// A list of name servers with failover. Queries use UDP, and fall back to TCP if the reply is truncated.
pub(super) struct NameServers {
    servers: Vec<NameServer>,
    /// The index of the server that gave the last usable reply. That server is queried first.
    preferred: AtomicUsize,
}

struct NameServer {
    name: String,
    /// A pool with only this server. A `hickory` pool of several servers would not try the next server after SERVFAIL,
    /// so [`NameServers`] implements the failover itself.
    pool: NameServerPool<TokioRuntimeProvider>,
}

impl NameServers {
    /// Uses the name servers in `resolvers`, or the system's name servers if `resolvers` is empty.
    ///
    /// Each server gets an equal timeout, chosen so that trying all servers once takes at most half of `time_limit`.
    ///
    /// # Errors
    /// Fails if the system's resolver configuration is unreadable or has no name servers.
    pub(super) fn new(
        resolvers: &BTreeSet<Resolver>,
        time_limit: Duration,
    ) -> Result<Self, SourceError> {
        let unconfigured = |error: NetError| SourceError::Unconfigured {
            what: "the system resolver".to_owned(),
            reason: format!("{error}: set `resolvers` or check /etc/resolv.conf"),
        };
        let configs = if resolvers.is_empty() {
            let (system, _) = read_system_conf().map_err(unconfigured)?;
            system.name_servers
        } else {
            resolvers
                .iter()
                .map(|Resolver(address)| name_server_config(*address))
                .collect()
        };
        let twice_server_count = u32::try_from(configs.len())
            .unwrap_or(u32::MAX)
            .saturating_mul(2);
        let server_timeout = (time_limit / twice_server_count.max(1)).min(MAX_SERVER_TIMEOUT);
        let servers: Result<_, _> = configs
            .into_iter()
            .map(|server_config| name_server(server_config, server_timeout))
            .collect();
        Ok(Self {
            servers: servers.map_err(unconfigured)?,
            preferred: AtomicUsize::new(0),
        })
    }

    /// Returns all records of a name and type, following CNAMEs.
    ///
    /// # Errors
    /// Returns the last server's error if no name server gives a usable reply.
    pub(super) async fn resolve(
        &self,
        name: &Name,
        record_type: RecordType,
    ) -> Result<Records, SourceError> {
        let mut current_name = name.clone();
        let mut ttls = Vec::new();
        for _ in 0..=MAX_CNAME_CHAIN {
            match self.query_with_failover(&current_name, record_type).await? {
                Reply::Resolved(mut records) => {
                    ttls.extend(records.ttl);
                    records.ttl = ttls.into_iter().min();
                    return Ok(records);
                }
                Reply::Alias(target, ttl) => {
                    ttls.push(ttl);
                    current_name = target;
                }
            }
        }
        Err(SourceError::Malformed {
            what: name.to_string(),
            reason: "CNAME chain is too long or loops".to_owned(),
        })
    }

    async fn query_with_failover(
        &self,
        name: &Name,
        record_type: RecordType,
    ) -> Result<Reply, SourceError> {
        let preferred = self.preferred.load(Ordering::Relaxed);
        let mut last_error = SourceError::Unconfigured {
            what: name.to_string(),
            reason: "no name server is configured".to_owned(),
        };
        for offset in 0..self.servers.len() {
            let index = (preferred + offset) % self.servers.len();
            let server = &self.servers[index];
            match reply::interpret(
                server.query(name, record_type).await,
                &server.name,
                name,
                record_type,
            ) {
                Ok(reply) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

impl NameServer {
    async fn query(&self, name: &Name, record_type: RecordType) -> Result<Message, NetError> {
        let mut options = DnsRequestOptions::default();
        options.use_edns = true;
        let mut replies = self
            .pool
            .lookup(Query::query(name.clone(), record_type), options);
        match replies.next().await {
            Some(reply) => reply.map(DnsResponse::into_message),
            None => Err(NetError::NoConnections),
        }
    }
}

fn name_server_config(address: SocketAddr) -> NameServerConfig {
    let connections = [ProtocolConfig::Udp, ProtocolConfig::Tcp].map(|protocol| {
        let mut connection = ConnectionConfig::new(protocol);
        connection.port = address.port();
        connection
    });
    let trust_negative_responses = true;
    NameServerConfig::new(address.ip(), trust_negative_responses, connections.into())
}

fn name_server(config: NameServerConfig, timeout: Duration) -> Result<NameServer, NetError> {
    let port = config
        .connections
        .first()
        .map_or(DNS_PORT, |first| first.port);
    let address = SocketAddr::new(config.ip, port);
    let mut options = ResolverOpts::default();
    options.timeout = timeout;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
    Ok(NameServer {
        name: format!("name server {address}"),
        pool: NameServerPool::from_config([config], context, TokioRuntimeProvider::default()),
    })
}
