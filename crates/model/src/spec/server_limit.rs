//! How many connections a server gets at once: from each load balancer, or from all of them together.

use std::fmt;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde::{Deserialize, Serialize};

use super::{RateScope, Spec};

/// The maximum number of concurrent connections to a server: a number per load balancer, or `{fleet: 200}` for a fleet-wide
/// limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ServerLimit {
    /// A limit per load balancer.
    Each(u32),
    /// A fleet-wide limit.
    Fleet(FleetLimit),
}

/// A fleet-wide limit on concurrent connections to a server, divided among the load balancers in service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FleetLimit {
    /// The maximum number of concurrent connections from all load balancers combined.
    pub fleet: u32,
    /// The number of load balancers that share the limit, if known.
    #[serde(skip)]
    among: u32,
}

impl ServerLimit {
    /// The most connections from one load balancer. Each takes one at least.
    pub fn share(self) -> u32 {
        match self {
            Self::Each(most) => most,
            // 0 would mean no limit.
            Self::Fleet(FleetLimit { fleet, among }) => (fleet / among.max(1)).max(1),
        }
    }

    /// The number for all load balancers together, if it has one.
    pub fn of_fleet(self) -> Option<u32> {
        match self {
            Self::Each(_) => None,
            Self::Fleet(limit) => Some(limit.fleet),
        }
    }

    /// The same where so many load balancers are in service.
    #[must_use]
    pub fn among(self, among: u32) -> Self {
        match self {
            Self::Each(_) => self,
            Self::Fleet(limit) => Self::Fleet(FleetLimit { among, ..limit }),
        }
    }
}

impl<'de> Deserialize<'de> for ServerLimit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(LimitVisitor)
    }
}

struct LimitVisitor;

impl<'de> Visitor<'de> for LimitVisitor {
    type Value = ServerLimit;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an integer for a limit per load balancer, or {fleet: 200} for a fleet-wide limit")
    }

    fn visit_u64<E: Error>(self, most: u64) -> Result<ServerLimit, E> {
        let limit = u32::try_from(most).map(ServerLimit::Each);
        limit.map_err(|_| E::custom(format!("{most} is too large: use at most {}", u32::MAX)))
    }

    fn visit_i64<E: Error>(self, most: i64) -> Result<ServerLimit, E> {
        let limit = u64::try_from(most).map_err(|_| E::custom(format!("{most} is negative: use 0 or more")));
        self.visit_u64(limit?)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ServerLimit, A::Error> {
        FleetLimit::deserialize(MapAccessDeserializer::new(map)).map(ServerLimit::Fleet)
    }
}

impl Spec {
    /// The limits of connections that all load balancers share, by their paths.
    pub fn shared_limits(&self) -> impl Iterator<Item = (String, u32)> {
        let backends = self.backends.iter().enumerate();
        backends.flat_map(|(at, backend)| {
            let found = backend.discovered.maxconn.and_then(ServerLimit::of_fleet);
            let found = found.map(|most| (format!("backends[{at}].discovered.maxconn"), most));
            let servers = backend.servers.iter().enumerate();
            let servers = servers.filter_map(move |(index, server)| {
                let most = server.maxconn?.of_fleet()?;
                Some((format!("backends[{at}].servers[{index}].maxconn"), most))
            });
            found.into_iter().chain(servers)
        })
    }

    /// Whether load balancers have to know of each other to run it.
    pub fn counts_over_fleet(&self) -> bool {
        let mut limits = self.frontends.iter().flat_map(|one| &one.rate_limits);
        limits.any(|limit| limit.scope == RateScope::Fleet) || self.shared_limits().next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::load;

    #[test]
    fn load_balancers_share_what_is_for_the_fleet_and_nobody_is_without_a_limit() {
        let spec = |maxconn: &str| {
            load(&format!(
                "version: 1\nbackends: [{{name: app, servers: [{{name: a, address: 192.0.2.1, port: 80, maxconn: {maxconn}}}]}}]\n"
            ))
        };
        let shares = |maxconn: &str| {
            let limit = spec(maxconn).unwrap().spec.backends[0].servers[0].maxconn;
            [0, 1, 3, 500].map(|nodes| limit.unwrap().among(nodes).share())
        };
        assert_eq!(shares("200"), [200; 4]);
        assert_eq!(shares("{fleet: 200}"), [200, 200, 66, 1]);
        for (wrong, told) in [
            ("many", "{fleet: 200}"),
            ("{fleet: 0}", "no limit"),
            ("{flet: 2}", "Did you mean \"fleet\""),
            ("-1", "is negative"),
        ] {
            let error = spec(wrong).unwrap_err().to_string();
            assert!(error.contains(told), "{wrong}: {error}");
        }
    }
}
