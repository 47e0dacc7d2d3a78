//! DNS lookups that end promptly if DNS stops responding. A node follows no server changes while it validates or starts
//! HAProxy, so waiting for one backend's names would fail the requests of other backends.
//!
//! A name may start with [`IPV4_ONLY`] or [`IPV6_ONLY`], which restricts the lookup to that address family.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dns_lookup::{AddrFamily, AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use futures_util::stream::{self, StreamExt as _};

pub(crate) const IPV4_ONLY: &str = "ipv4@";
pub(crate) const IPV6_ONLY: &str = "ipv6@";
/// The usual timeout of [`resolve_all`].
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Each lookup occupies a thread, even after it is abandoned.
const CONCURRENT_LOOKUPS: usize = 128;
/// A lookup that takes this long has probably lost a query.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);

/// The result of a lookup that finished.
#[derive(Debug, Clone)]
pub(crate) struct Lookup {
    /// In the system's order of preference. HAProxy uses the first one.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the name is known to have no address, as opposed to a failure of DNS.
    pub(crate) is_missing: bool,
    pub(crate) is_slow: bool,
}

impl Lookup {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.addresses.first().copied()
    }

    /// Returns whether only the query for the address family of `previous` may have been lost. The system's resolver
    /// then reports success, with the addresses of the other family.
    pub(crate) fn may_have_missed(&self, previous: Option<IpAddr>) -> bool {
        let lacks_family = |previous: IpAddr| {
            self.addresses
                .iter()
                .all(|address| address.is_ipv4() != previous.is_ipv4())
        };
        self.is_slow && !self.addresses.is_empty() && previous.is_some_and(lacks_family)
    }
}

/// Splits `address` after a prefix such as `ipv4@`, which may be absent.
pub(crate) fn split_prefix(address: &str) -> (&str, &str) {
    address.split_at(address.find('@').map_or(0, |at| at + 1))
}

/// Chooses among `addresses`. Prefers `previous`, and then its address family, on which the server is known to listen.
pub(crate) fn closest_address(addresses: &[IpAddr], previous: Option<IpAddr>) -> Option<IpAddr> {
    addresses.iter().copied().min_by_key(|address| {
        previous.map(|previous| {
            (
                *address != previous,
                address.is_ipv4() != previous.is_ipv4(),
            )
        })
    })
}

/// Resolves `names` concurrently. Once no lookup has finished for `timeout`, abandons the rest and omits their names.
pub(crate) async fn resolve_all(
    names: BTreeSet<String>,
    timeout: Duration,
) -> BTreeMap<String, Lookup> {
    let lookups = stream::iter(names).map(|name| {
        #[expect(
            clippy::disallowed_methods,
            reason = "at most CONCURRENT_LOOKUPS per call, each with a timeout"
        )]
        tokio::task::spawn_blocking(move || {
            let lookup = resolve(&name);
            (name, lookup)
        })
    });
    let mut lookups = lookups.buffer_unordered(CONCURRENT_LOOKUPS);
    let mut results = BTreeMap::new();
    while let Ok(Some(Ok((name, lookup)))) = tokio::time::timeout(timeout, lookups.next()).await {
        results.insert(name, lookup);
    }
    results
}

fn resolve(name: &str) -> Lookup {
    let mut hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let (family, host) = split_prefix(name);
    match family {
        IPV4_ONLY => hints.address = AddrFamily::Inet.into(),
        IPV6_ONLY => hints.address = AddrFamily::Inet6.into(),
        _ => {}
    }
    let started_at = Instant::now();
    let result = getaddrinfo(Some(host), None, Some(hints));
    let is_missing = result.as_ref().is_err_and(|error| {
        matches!(
            error.kind(),
            LookupErrorKind::NoName | LookupErrorKind::NoData
        )
    });
    let entries = result.into_iter().flatten().flatten();
    let addresses = entries.map(|entry| entry.sockaddr.ip()).collect();
    Lookup {
        addresses,
        is_missing,
        is_slow: started_at.elapsed() >= SLOW_LOOKUP,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_lookup_may_miss_an_address_family() {
        for (is_slow, previous, expected) in [
            (true, "fd00::1", true),
            (false, "fd00::1", false),
            (true, "10.0.0.2", false),
            (true, "", false),
        ] {
            let lookup = Lookup {
                addresses: vec![[10, 0, 0, 1].into()],
                is_missing: false,
                is_slow,
            };
            assert_eq!(
                lookup.may_have_missed(previous.parse().ok()),
                expected,
                "{previous}"
            );
        }
    }

    #[test]
    fn closest_address_keeps_the_address_or_its_family() {
        let addresses = ["fd00::1", "10.0.0.1", "10.0.0.2"].map(|text| text.parse().unwrap());
        for (previous, expected) in [("", 0), ("fd00::9", 0), ("10.0.0.9", 1), ("10.0.0.2", 2)] {
            let closest = closest_address(&addresses, previous.parse().ok());
            assert_eq!(closest, Some(addresses[expected]), "{previous}");
        }
    }
}
