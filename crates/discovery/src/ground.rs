//! Addresses at which a source may have servers. Pure.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use hafleet_model::endpoints::Endpoint;
use hafleet_model::{AgentPorts, Endpoints, Reach};

use crate::answer::LeftOut;
use crate::mapping::Mapped;

/// The rules for the addresses of one backend's servers.
pub(crate) struct Ground<'a> {
    agents: &'a AgentPorts,
    /// Where it has servers on loopback already. They stay: whoever wrote them was not asked for a person's word.
    present: BTreeSet<SocketAddr>,
}

impl<'a> Ground<'a> {
    /// That of a backend which has the servers `present`.
    pub(crate) fn new(agents: &'a AgentPorts, present: &[Endpoint]) -> Self {
        let places = present.iter().map(Endpoint::place);
        let on_loopback = places.filter(|place| agents.judge(*place) == Reach::Loopback);
        Self {
            agents,
            present: on_loopback.collect(),
        }
    }

    /// Has `mapped` keep what the backend may have; the others are left out, and returned. `loopback` is whether the spec lets the
    /// source have servers there.
    pub(crate) fn admit(&self, mapped: &mut Mapped, loopback: bool) -> Vec<LeftOut> {
        let mut refused = Vec::new();
        mapped.endpoints.retain(|endpoint| {
            let Some(why) = self.refusal(endpoint.place(), loopback) else {
                return true;
            };
            let what = endpoint.name.clone();
            refused.push(LeftOut { what, why });
            false
        });
        mapped.left_out.extend(refused.iter().cloned());
        refused
    }

    fn refusal(&self, place: SocketAddr, loopback: bool) -> Option<String> {
        match self.agents.judge(place) {
            Reach::Closed(why) => Some(why),
            Reach::Loopback if !loopback && !self.present.contains(&place) => {
                Some(on_loopback(place))
            }
            Reach::Open | Reach::Loopback => None,
        }
    }
}

/// The fault of a server at `place` where nobody has allowed it.
pub(crate) fn on_loopback(place: SocketAddr) -> String {
    format!(
        "{place} is a loopback address: use another address, or set `loopback: true` in the source"
    )
}

/// `endpoints` without servers that no source may have: earlier leaders let them in.
pub(crate) fn cleared<'e>(endpoints: &'e Endpoints, agents: &AgentPorts) -> Cow<'e, Endpoints> {
    let is_closed = |endpoint: &Endpoint| agents.judge(endpoint.place()).is_closed();
    if !endpoints.backends.values().flatten().any(is_closed) {
        return Cow::Borrowed(endpoints);
    }
    let mut cleared = endpoints.clone();
    for servers in cleared.backends.values_mut() {
        servers.retain(|endpoint| !is_closed(endpoint));
    }
    Cow::Owned(cleared)
}
