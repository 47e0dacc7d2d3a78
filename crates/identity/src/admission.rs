//! Admission control: limits on TLS handshakes and connections, per source address and per *identity* (a node or user).
//!
//! Each handshake costs a signing operation, so unauthenticated clients could exhaust an agent's CPU. A client that
//! connects too often or has too many pending handshakes is therefore rejected cheaply, before the handshake. Part of
//! the capacity is reserved for *known* addresses, from which a node or user has authenticated before.
//!
//! This module is synchronous and has no timers. It is unrelated to `admissions.json`, which records certificates.

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::event_counter::EventCounter;
use crate::principal::Identity;
use hafleet_kit::KeyedRateLimiter;

/// The maximum number of known addresses. The least recently authenticated address is evicted first.
const MAX_KNOWN_SOURCES: usize = 4_096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The maximum number of concurrent handshakes. Unknown addresses may use only three quarters of this limit.
    pub handshakes: usize,
    pub handshakes_per_address: usize,
    /// The maximum rate of new handshakes from one address. A burst may have twice this many handshakes.
    pub handshakes_per_second: NonZeroU32,
    /// The maximum number of open connections, including connections whose handshake is still in progress.
    pub connections: usize,
    /// The maximum number of open connections from one address. An IPv6 /64 counts as one address.
    pub connections_per_address: usize,
    pub connections_per_identity: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            handshakes: 256,
            handshakes_per_address: 64,
            handshakes_per_second: const { NonZeroU32::new(100).unwrap() },
            connections: 8_192,
            connections_per_address: 1_024,
            connections_per_identity: 256,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimitError {
    #[error("too many concurrent handshakes")]
    Handshakes,
    #[error("too many concurrent handshakes from this address")]
    AddressHandshakes,
    #[error("connection rate limit exceeded for this address")]
    Rate,
    #[error("too many open connections")]
    Connections,
    #[error("too many open connections from this address")]
    AddressConnections,
    #[error("too many open connections for this node or user")]
    IdentityConnections,
}

/// The key of the per-address limits: an IPv4 address or an IPv6 /64. An IPv6 host can use any address in its /64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SourceKey(IpAddr);

impl From<IpAddr> for SourceKey {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self(address.into()),
            IpAddr::V6(address) => {
                let bits = address.to_bits() & (u128::MAX << 64);
                Self(Ipv6Addr::from_bits(bits).into())
            }
        }
    }
}

/// The admission controller of one listener, which tracks open connections and enforces the limits.
pub(crate) struct Admission {
    limits: ConnectionLimits,
    rates: KeyedRateLimiter<SourceKey>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    handshakes: usize,
    /// The number of `handshakes` that come from unknown addresses.
    unknown_handshakes: usize,
    connections: usize,
    by_source: HashMap<SourceKey, SourceUsage>,
    by_identity: HashMap<Identity, usize>,
    /// The time at which a node or user last authenticated from each address.
    known_sources: HashMap<SourceKey, Instant>,
    rejections: EventCounter,
}

#[derive(Debug, Default)]
struct SourceUsage {
    handshakes: usize,
    connections: usize,
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl Admission {
    pub(crate) fn new(limits: ConnectionLimits) -> Self {
        Self {
            rates: KeyedRateLimiter::per_second(limits.handshakes_per_second),
            limits,
            state: Mutex::default(),
        }
    }

    pub(crate) fn admit(
        self: &Arc<Self>,
        remote: IpAddr,
    ) -> Result<ConnectionPermit, ConnectionLimitError> {
        let source = SourceKey::from(remote);
        let admitted = self.reserve(source);
        if let Err(reason) = admitted {
            self.record_rejection(remote, reason);
        }
        admitted.map(|stage| ConnectionPermit {
            admission: Arc::clone(self),
            source,
            remote,
            stage,
        })
    }

    /// Checks the limits and counts a new handshake from `source`. Returns the connection's initial stage.
    fn reserve(&self, source: SourceKey) -> Result<Stage, ConnectionLimitError> {
        if !self.rates.allow(source, Instant::now()) {
            return Err(ConnectionLimitError::Rate);
        }
        let mut state = self.state.lock();
        let limits = &self.limits;
        let is_unknown_source = !state.known_sources.contains_key(&source);
        let usage = state.by_source.get(&source);
        let (source_handshakes, source_connections) =
            usage.map_or((0, 0), |usage| (usage.handshakes, usage.connections));
        let max_unknown = limits.handshakes.saturating_mul(3).div_ceil(4);
        if state.connections >= limits.connections {
            return Err(ConnectionLimitError::Connections);
        }
        if source_connections >= limits.connections_per_address {
            return Err(ConnectionLimitError::AddressConnections);
        }
        if source_handshakes >= limits.handshakes_per_address {
            return Err(ConnectionLimitError::AddressHandshakes);
        }
        let is_unknown_quota_full = is_unknown_source && state.unknown_handshakes >= max_unknown;
        if is_unknown_quota_full || state.handshakes >= limits.handshakes {
            return Err(ConnectionLimitError::Handshakes);
        }

        state.handshakes += 1;
        state.unknown_handshakes += usize::from(is_unknown_source);
        state.connections += 1;
        let usage = state.by_source.entry(source).or_default();
        usage.handshakes += 1;
        usage.connections += 1;
        Ok(Stage::Handshake { is_unknown_source })
    }

    pub(crate) fn rejected_count(&self) -> u64 {
        self.state.lock().rejections.count()
    }

    /// Counts a rejection and logs it at a limited rate, because there can be thousands per second.
    fn record_rejection(&self, remote: IpAddr, reason: ConnectionLimitError) {
        let totals = self.state.lock().rejections.record(Instant::now());
        if let Some((count, since_last)) = totals {
            tracing::warn!(%remote, %reason, count, since_last, "rejecting connections that exceed a limit");
        }
    }
}

/// A token that counts one connection against the limits until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    admission: Arc<Admission>,
    source: SourceKey,
    remote: IpAddr,
    stage: Stage,
}

/// A connection's progress, which determines the counters that its permit releases.
#[derive(Debug)]
enum Stage {
    /// The TLS handshake is in progress. If `is_unknown_source` is set, the handshake also counts towards
    /// `State::unknown_handshakes`.
    Handshake { is_unknown_source: bool },
    /// The connection counts against the limit of `identity`.
    Authenticated { identity: Identity },
    /// The handshake has ended, and no per-identity limit applies.
    Anonymous,
}

impl ConnectionPermit {
    /// Marks the handshake as finished, and counts the connection against the limit of `identity`.
    pub(crate) fn authenticate(
        mut self,
        identity: &Identity,
    ) -> Result<Self, ConnectionLimitError> {
        let admission = Arc::clone(&self.admission);
        let mut state = admission.state.lock();
        state.end_handshake(self.source, &self.stage);
        // The error path below drops `self`. Leave the `Handshake` stage now, so that `Drop` does not release the
        // handshake counters a second time.
        self.stage = Stage::Anonymous;
        state.mark_known(self.source);
        let count = state.by_identity.entry(identity.clone()).or_default();
        if *count >= admission.limits.connections_per_identity {
            // `record_rejection` takes the lock itself.
            drop(state);
            admission.record_rejection(self.remote, ConnectionLimitError::IdentityConnections);
            return Err(ConnectionLimitError::IdentityConnections);
        }
        *count += 1;
        self.stage = Stage::Authenticated {
            identity: identity.clone(),
        };
        drop(state);
        Ok(self)
    }

    /// Marks the handshake as finished for a client without a certificate. Such a client has no per-identity limit.
    pub(crate) fn into_anonymous(mut self) -> Self {
        let admission = Arc::clone(&self.admission);
        admission
            .state
            .lock()
            .end_handshake(self.source, &self.stage);
        self.stage = Stage::Anonymous;
        self
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.end_handshake(self.source, &self.stage);
        if let Stage::Authenticated { identity } = &self.stage
            && let Some(count) = state.by_identity.get_mut(identity)
        {
            *count = count.saturating_sub(1);
            if *count == 0 {
                state.by_identity.remove(identity);
            }
        }
        state.connections = state.connections.saturating_sub(1);
        if let Some(usage) = state.by_source.get_mut(&self.source) {
            usage.connections = usage.connections.saturating_sub(1);
            if usage.connections == 0 {
                state.by_source.remove(&self.source);
            }
        }
    }
}

impl State {
    fn end_handshake(&mut self, source: SourceKey, stage: &Stage) {
        let Stage::Handshake { is_unknown_source } = stage else {
            return;
        };
        self.handshakes = self.handshakes.saturating_sub(1);
        self.unknown_handshakes = self
            .unknown_handshakes
            .saturating_sub(usize::from(*is_unknown_source));
        if let Some(usage) = self.by_source.get_mut(&source) {
            usage.handshakes = usage.handshakes.saturating_sub(1);
        }
    }

    fn mark_known(&mut self, source: SourceKey) {
        self.known_sources.insert(source, Instant::now());
        if self.known_sources.len() > MAX_KNOWN_SOURCES {
            let oldest = self
                .known_sources
                .iter()
                .min_by_key(|(_, authenticated_at)| **authenticated_at);
            if let Some(oldest) = oldest.map(|(source, _)| *source) {
                self.known_sources.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
#[path = "admission_tests.rs"]
mod tests;
