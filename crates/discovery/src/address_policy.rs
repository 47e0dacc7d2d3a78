//! Restrictions on the addresses of discovered servers. Some addresses, such as agent ports, are always forbidden.
//! Loopback addresses are allowed only if the source sets `loopback: true`. A team's servers must be within its grant.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use hafleet_model::endpoints::Endpoint;
use hafleet_model::spec::ServerPolicy;
use hafleet_model::{AddressVerdict, AgentPorts};

use crate::mapping::MappedServers;
use crate::response::SkippedItem;

/// The address restrictions of one backend.
pub(crate) struct AddressPolicy<'a> {
    agents: &'a AgentPorts,
    /// The grant, if the backend belongs to a team.
    team: Option<ServerPolicy>,
    /// The backend's current loopback servers. They stay allowed even without `loopback: true`, because older releases
    /// did not require that setting.
    existing_loopback: BTreeSet<SocketAddr>,
}

impl<'a> AddressPolicy<'a> {
    pub(crate) fn new<'e>(
        agents: &'a AgentPorts,
        current: impl Iterator<Item = &'e Endpoint>,
        team: Option<ServerPolicy>,
    ) -> Self {
        let socket_addrs = current.map(Endpoint::socket_addr);
        let on_loopback = socket_addrs
            .filter(|socket_addr| agents.check(*socket_addr) == AddressVerdict::Loopback);
        Self {
            agents,
            team,
            existing_loopback: on_loopback.collect(),
        }
    }

    /// Moves the servers that violate this policy to `mapped.skipped`, and also returns those servers. `allow_loopback`
    /// is the source's `loopback` setting.
    pub(crate) fn enforce(
        &self,
        mapped: &mut MappedServers,
        allow_loopback: bool,
    ) -> Vec<SkippedItem> {
        let mut rejected = Vec::new();
        mapped.endpoints.retain(|endpoint| {
            let Some(reason) = self.rejection_reason(endpoint.socket_addr(), allow_loopback) else {
                return true;
            };
            let name = endpoint.name.clone();
            rejected.push(SkippedItem { name, reason });
            false
        });
        mapped.skipped.extend(rejected.iter().cloned());
        rejected
    }

    /// Returns the `stored` servers that are not forbidden, and that the team's grant still covers. The other servers
    /// must be removed immediately. They are dropped here, before [`crate::guard`] can defer their removal.
    pub(crate) fn usable(&self, stored: &[Endpoint]) -> Vec<Endpoint> {
        let allow_loopback = true;
        let is_usable = |server: &&Endpoint| {
            self.rejection_reason(server.socket_addr(), allow_loopback)
                .is_none()
        };
        stored.iter().filter(is_usable).cloned().collect()
    }

    fn grant_violation(&self, socket_addr: SocketAddr) -> Option<String> {
        self.team.as_ref()?.rejection(socket_addr, self.agents)
    }

    fn rejection_reason(&self, socket_addr: SocketAddr, allow_loopback: bool) -> Option<String> {
        if let Some(reason) = self.grant_violation(socket_addr) {
            return Some(reason);
        }
        match self.agents.check(socket_addr) {
            AddressVerdict::Forbidden(reason) => Some(reason),
            AddressVerdict::Loopback
                if !allow_loopback && !self.existing_loopback.contains(&socket_addr) =>
            {
                Some(loopback_message(socket_addr))
            }
            AddressVerdict::Allowed | AddressVerdict::Loopback => None,
        }
    }
}

pub(crate) fn loopback_message(socket_addr: SocketAddr) -> String {
    format!(
        "{socket_addr} is a loopback address: use another address, or set `loopback: true` in the source"
    )
}
