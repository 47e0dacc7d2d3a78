//! Restrictions on the addresses of discovered servers.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use hafleet_model::endpoints::Endpoint;
use hafleet_model::{AgentPorts, Endpoints, Reach};

use crate::answer::LeftOut;
use crate::mapping::Mapped;

/// The address restrictions of one backend.
pub(crate) struct Ground<'a> {
    agents: &'a AgentPorts,
    /// The loopback servers that the backend already has. They are kept, because they may predate the requirement for
    /// `loopback: true`.
    present: BTreeSet<SocketAddr>,
}

impl<'a> Ground<'a> {
    /// Creates the policy for a backend whose servers are `current`.
    pub(crate) fn new(agents: &'a AgentPorts, current: &[Endpoint]) -> Self {
        let socket_addrs = current.iter().map(Endpoint::place);
        let on_loopback = socket_addrs.filter(|socket_addr| agents.judge(*socket_addr) == Reach::Loopback);
        Self {
            agents,
            present: on_loopback.collect(),
        }
    }

    /// Moves servers with forbidden addresses to `mapped.skipped`, and returns them. `allow_loopback` is the source's
    /// `loopback` setting.
    pub(crate) fn admit(&self, mapped: &mut Mapped, allow_loopback: bool) -> Vec<LeftOut> {
        let mut rejected = Vec::new();
        mapped.endpoints.retain(|endpoint| {
            let Some(reason) = self.refusal(endpoint.place(), allow_loopback) else {
                return true;
            };
            let name = endpoint.name.clone();
            rejected.push(LeftOut { what: name, why: reason });
            false
        });
        mapped.left_out.extend(rejected.iter().cloned());
        rejected
    }

    fn refusal(&self, socket_addr: SocketAddr, allow_loopback: bool) -> Option<String> {
        match self.agents.judge(socket_addr) {
            Reach::Closed(reason) => Some(reason),
            Reach::Loopback if !allow_loopback && !self.present.contains(&socket_addr) => {
                Some(on_loopback(socket_addr))
            }
            Reach::Open | Reach::Loopback => None,
        }
    }
}

/// Returns the message for a loopback server whose source does not allow loopback addresses.
pub(crate) fn on_loopback(socket_addr: SocketAddr) -> String {
    format!(
        "{socket_addr} is a loopback address: use another address, or set `loopback: true` in the source"
    )
}

/// Returns `endpoints` without the servers at addresses that are always forbidden, which an earlier leader may have
/// accepted.
pub(crate) fn cleared<'e>(endpoints: &'e Endpoints, agents: &AgentPorts) -> Cow<'e, Endpoints> {
    let is_forbidden = |endpoint: &Endpoint| agents.judge(endpoint.place()).is_closed();
    if !endpoints.backends.values().flatten().any(is_forbidden) {
        return Cow::Borrowed(endpoints);
    }
    let mut filtered = endpoints.clone();
    for servers in filtered.backends.values_mut() {
        servers.retain(|endpoint| !is_forbidden(endpoint));
    }
    Cow::Owned(filtered)
}
