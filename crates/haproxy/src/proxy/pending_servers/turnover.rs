//! Decides whether a backend can afford to wait for health checks while a plan changes its servers. This module does no
//! I/O.
//!
//! A server is *usable* if HAProxy can balance new requests to it, and *untested* until its current address is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use hafleet_statistics::{Row, Statistics};

use crate::plan::{ServerRef, Step};
use crate::render::RenderedConfig;

/// The changes that a plan makes to the servers of one backend.
#[derive(Debug, Default)]
pub(super) struct Turnover<'a> {
    /// The new servers that have a health check.
    pub(super) added: Vec<&'a ServerRef>,
    /// The new address of each server that has a health check, by server name.
    readdressed: BTreeMap<&'a str, SocketAddr>,
    /// The servers that are drained, disabled or set to weight 0. They may be shutting down, so they never stay longer.
    drained: BTreeSet<&'a str>,
    /// The servers that are removed. They can serve until their replacements have been checked.
    removed: BTreeSet<&'a str>,
    /// Whether HAProxy's backups are ordinary servers in other zones.
    prefers_own_zone: bool,
}

/// The order in which HAProxy uses a backend's servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Primary,
    Backup,
}

/// What happens to the untested servers of a backend during a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// They get traffic immediately, because no other server can keep it.
    Immediate,
    /// They are pending while other servers serve.
    Pending,
    /// They are pending, and the plan awaits their first checks before it removes the servers that have the traffic.
    Awaited,
}

impl<'a> Turnover<'a> {
    pub(super) fn by_backend(
        steps: &'a [Step],
        rendered: &RenderedConfig,
    ) -> BTreeMap<&'a str, Self> {
        let mut turnovers = BTreeMap::<_, Self>::new();
        for step in steps {
            match step {
                Step::AddServer {
                    target,
                    is_checked: true,
                    ..
                } => {
                    let turnover = turnovers.entry(target.backend()).or_default();
                    turnover.added.push(target);
                }
                Step::SetAddress {
                    target,
                    address,
                    port,
                    is_checked: true,
                } => {
                    let turnover = turnovers.entry(target.backend()).or_default();
                    let address = SocketAddr::new(*address, *port);
                    turnover.readdressed.insert(target.name(), address);
                }
                Step::RemoveServer(target) => {
                    let turnover = turnovers.entry(target.backend()).or_default();
                    turnover.removed.insert(target.name());
                }
                _ => {
                    if let Some(target) = step.server_taken_out_of_service() {
                        let turnover = turnovers.entry(target.backend()).or_default();
                        turnover.drained.insert(target.name());
                    }
                }
            }
        }
        for backend in rendered.backends() {
            if let Some(turnover) = turnovers.get_mut(backend.name.as_str()) {
                turnover.prefers_own_zone = backend.last_resorts().is_some();
            }
        }
        turnovers
    }

    pub(super) fn has_new_addresses(&self) -> bool {
        !self.added.is_empty() || !self.readdressed.is_empty()
    }

    pub(super) fn has_departures(&self) -> bool {
        !self.drained.is_empty() || !self.removed.is_empty()
    }

    pub(super) fn is_departing(&self, server: Row<'_>) -> bool {
        self.drained.contains(server.service()) || self.removed.contains(server.service())
    }

    /// Returns whether the admission is [`Admission::Pending`] whichever `primary_count` primaries are usable. The
    /// caller can then skip the query of the backend's servers, which briefly blocks an HAProxy that has many.
    pub(super) fn spares_a_primary(&self, primary_count: u64) -> bool {
        let departing_count = u64::try_from(self.drained.len() + self.removed.len());
        self.readdressed.is_empty() && departing_count.is_ok_and(|count| count < primary_count)
    }

    /// Returns the `servers` that become untested. A server does not if its new address is up under a health check.
    pub(super) fn moving<'r>(&self, servers: &'r Statistics) -> Vec<Row<'r>> {
        let up = servers.rows().filter(|row| row.status().starts_with("UP"));
        let working: BTreeSet<SocketAddr> = up
            .filter_map(|server| server.field("addr")?.parse().ok())
            .collect();
        let is_moving = |server: &Row<'_>| {
            let address = self.readdressed.get(server.service());
            address.is_some_and(|address| !working.contains(address))
        };
        servers.rows().filter(is_moving).collect()
    }

    /// Decides on the added, [moving](Self::moving) and `untested` servers. `servers` is the state before the plan.
    pub(super) fn admission(&self, servers: &Statistics, untested: &[Row<'_>]) -> Admission {
        let moving = self.moving(servers).into_iter().map(Row::service);
        let moving: BTreeSet<_> = moving.collect();
        let unmoved = || servers.rows().filter(|row| !moving.contains(row.service()));
        let undrained = unmoved().filter(|server| !self.drained.contains(server.service()));
        let staying = || unmoved().filter(|server| !self.is_departing(*server));

        let serving_tier = self.best_tier(servers.rows());
        if serving_tier.is_none() || self.best_tier(undrained) != serving_tier {
            return Admission::Immediate;
        }
        if self.best_tier(staying()) == serving_tier {
            return Admission::Pending;
        }
        // Check results are worth a delay only if traffic can then avoid a server that has failed.
        let backup_count = staying().filter(|server| is_usable(*server)).count();
        match self.added.len() + moving.len() + untested.len() + backup_count {
            0 | 1 => Admission::Immediate,
            _ => Admission::Awaited,
        }
    }

    /// Returns those of the `untested` servers without which the departures would leave `servers` with no usable
    /// server, or would move the traffic to the backups.
    pub(super) fn needed<'r>(
        &self,
        servers: &Statistics,
        mut untested: Vec<Row<'r>>,
    ) -> Vec<Row<'r>> {
        let staying = servers.rows().filter(|server| !self.is_departing(*server));
        if let Some(staying_tier) = self.best_tier(staying) {
            let keeps_tier = self.best_tier(servers.rows()) == Some(staying_tier);
            untested.retain(|server| !keeps_tier && self.tier(*server) < staying_tier);
        }
        untested
    }

    /// Returns the tier that has the traffic, or `None` if none of `servers` is usable.
    fn best_tier<'r>(&self, servers: impl Iterator<Item = Row<'r>>) -> Option<Tier> {
        let usable = servers.filter(|server| is_usable(*server));
        usable.map(|server| self.tier(server)).min()
    }

    fn tier(&self, server: Row<'_>) -> Tier {
        match server.number("bck") {
            Some(1) if !self.prefers_own_zone => Tier::Backup,
            _ => Tier::Primary,
        }
    }
}

fn is_usable(server: Row<'_>) -> bool {
    let is_up = server.status().starts_with("UP") || server.status() == "no check";
    is_up && server.number("weight") != Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a primary `old` with the given status, a pending primary `new`, and a usable backup.
    fn servers(old_status: &str) -> Statistics {
        let rows = format!(
            "# pxname,svname,status,bck,type,\napp,new,DOWN,0,2,\napp,old,{old_status},0,2,\napp,spare,UP,1,2,\n"
        );
        Statistics::parse(&rows).unwrap()
    }

    #[test]
    fn backup_covers_the_wait_only_if_it_has_the_traffic_or_is_in_another_zone() {
        for (old_status, prefers_own_zone, expected) in [
            ("UP", false, (Admission::Immediate, 1)),
            ("DOWN", false, (Admission::Pending, 0)),
            ("UP", true, (Admission::Pending, 0)),
        ] {
            let turnover = Turnover {
                drained: ["old"].into(),
                prefers_own_zone,
                ..Turnover::default()
            };
            let servers = servers(old_status);
            let untested = vec![servers.server("app", "new").unwrap()];
            let admission = turnover.admission(&servers, &untested);
            let needed = turnover.needed(&servers, untested);
            assert_eq!((admission, needed.len()), expected, "{turnover:?}");
        }
    }
}
