//! The production implementation of [`ZoneLookup`]. It opens each zone with the DNS provider that the spec selects.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_model::spec::DnsProvider;

use crate::provider::{Provider, ProviderError, ZoneLookup};
use crate::rfc2136::{NameServer, UpdateKey};
use crate::route53::Route53;

/// Opens zones in Route 53 and on RFC 2136 name servers.
#[derive(Debug, Clone)]
pub struct Providers {
    route53: Route53,
    keys: BTreeMap<String, UpdateKey>,
}

impl Providers {
    /// `keys` are the TSIG keys from `agent.toml`, by name. They sign RFC 2136 requests.
    pub fn new(route53: Route53, keys: BTreeMap<String, UpdateKey>) -> Self {
        Self { route53, keys }
    }
}

#[async_trait]
impl ZoneLookup for Providers {
    async fn open(
        &self,
        provider: &DnsProvider,
        zone: &str,
    ) -> Result<Arc<dyn Provider>, ProviderError> {
        let server = match provider {
            DnsProvider::Route53 => return Ok(Arc::new(self.route53.zone(zone).await?)),
            DnsProvider::Rfc2136(server) => server,
        };
        let key = server.key.as_ref().map(|name| {
            self.keys
                .get(name)
                .cloned()
                .ok_or_else(|| ProviderError::Denied {
                    what: zone.to_owned(),
                    reason: format!("agent.toml has no [dns_keys.{name}] section"),
                })
        });
        let name_server = NameServer::new(server.server, zone, key.transpose()?)?;
        Ok(Arc::new(name_server))
    }
}
