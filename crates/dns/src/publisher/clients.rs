//! The DNS provider clients of one zone. A TSIG key is a shared secret that signs RFC 2136 updates. The spec can
//! specify a different TSIG key for each DNS name in a zone, and each key needs its own client.

use std::sync::Arc;

use tokio::time::Instant;

use super::SpecZone;
use super::retry::RetryState;
use crate::provider::{Provider, ProviderError};
use crate::record::RecordSet;

pub(super) struct ZoneClients {
    first: ZoneClient,
    others: Vec<ZoneClient>,
    /// The client that last read the zone.
    reader: Arc<dyn Provider>,
}

/// The client for one [identity](Provider::identity), such as a TSIG key.
pub(super) struct ZoneClient {
    pub(super) provider: Arc<dyn Provider>,
    /// The entries in the spec that refer to this zone and use this client's key.
    spec_zones: Vec<SpecZone>,
    /// The backoff after an "access denied" error. Unused if the zone has only one client, because the whole zone then
    /// backs off.
    pub(super) retry: RetryState,
}

impl ZoneClient {
    fn new(provider: Arc<dyn Provider>) -> Self {
        Self {
            provider,
            spec_zones: Vec::new(),
            retry: RetryState::default(),
        }
    }

    /// Returns the provider's "access denied" message if the client is still backing off at `now`.
    pub(super) fn denial(&self, now: Instant) -> Option<String> {
        let (retry_at, error) = self.retry.last_failure()?;
        (now < retry_at).then(|| error.to_string())
    }
}

impl ZoneClients {
    pub(super) fn new(provider: Arc<dyn Provider>) -> Self {
        Self {
            reader: Arc::clone(&provider),
            first: ZoneClient::new(provider),
            others: Vec::new(),
        }
    }

    fn iter(&self) -> impl Iterator<Item = &ZoneClient> {
        std::iter::once(&self.first).chain(&self.others)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut ZoneClient> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    pub(super) fn has_single_client(&self) -> bool {
        self.others.is_empty()
    }

    pub(super) fn reader(&self) -> &Arc<dyn Provider> {
        &self.reader
    }

    /// Registers `provider` as the client for `spec_zone`. Returns `true` if no existing client had the same identity.
    pub(super) fn register(&mut self, spec_zone: SpecZone, provider: Arc<dyn Provider>) -> bool {
        let existing = self
            .iter_mut()
            .find(|client| client.provider.identity() == provider.identity());
        if let Some(client) = existing {
            client.spec_zones.push(spec_zone);
            return false;
        }
        let mut client = ZoneClient::new(provider);
        client.spec_zones.push(spec_zone);
        self.others.push(client);
        true
    }

    /// Drops the clients that the spec no longer uses. If the zone has been removed from the spec, keeps all clients,
    /// because the publisher still needs a client to delete the fleet's records from the zone.
    pub(super) fn retain_used(&mut self, is_in_spec: impl Fn(&SpecZone) -> bool) {
        for client in self.iter_mut() {
            client.spec_zones.retain(&is_in_spec);
        }
        if self.iter().all(|client| client.spec_zones.is_empty()) {
            return;
        }
        self.others.retain(|client| !client.spec_zones.is_empty());
        if self.first.spec_zones.is_empty() && !self.others.is_empty() {
            self.first = self.others.remove(0);
        }
        let is_reader = |client: &ZoneClient| Arc::ptr_eq(&client.provider, &self.reader);
        if !self.iter().any(is_reader) {
            self.reader = Arc::clone(&self.first.provider);
        }
    }

    /// Returns the error of a client that is backing off at `now`.
    pub(super) fn backoff_error(&self, now: Instant) -> Option<ProviderError> {
        let mut backing_off = self
            .iter()
            .filter(|client| client.retry.is_backing_off(now));
        backing_off.find_map(|client| client.retry.last_failure().map(|(_, error)| error.clone()))
    }

    /// Returns the client that is registered for `spec_zone`. Falls back to the first client.
    pub(super) fn for_zone(&self, spec_zone: &SpecZone) -> &ZoneClient {
        let mut clients = self.iter();
        let client = clients.find(|client| client.spec_zones.contains(spec_zone));
        client.unwrap_or(&self.first)
    }

    pub(super) fn by_identity(&mut self, identity: &str) -> Option<&mut ZoneClient> {
        let mut clients = self.iter_mut();
        clients.find(|client| client.provider.identity() == identity)
    }

    /// Reads the zone. If `reader` is denied access, tries the other clients.
    pub(super) async fn records(&mut self) -> Result<Vec<RecordSet>, ProviderError> {
        let denial = match self.reader.records().await {
            Err(error @ ProviderError::Denied { .. }) => error,
            other => return other,
        };
        let providers = self.iter().map(|client| &client.provider);
        let fallbacks = providers.filter(|provider| !Arc::ptr_eq(provider, &self.reader));
        let fallbacks: Vec<_> = fallbacks.cloned().collect();
        for provider in fallbacks {
            if let Ok(records) = provider.records().await {
                self.reader = provider;
                return Ok(records);
            }
        }
        Err(denial)
    }
}
