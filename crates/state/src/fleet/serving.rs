//! Which nodes remain to serve the clients of a node that is drained or failing.

use hafleet_model::NodeId;

use super::Fleet;

/// Whether other load balancers can take over one node's clients. Each text names a node and gives its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Substitutes {
    /// A node that is not drained is known to serve.
    Available,
    /// A node that is not drained may serve, but there is no current evidence.
    Unconfirmed(String),
    /// All other nodes are drained or cannot serve, and at least one cannot.
    Failing(String),
    /// All other nodes are drained, or there are none.
    Absent,
}

impl Fleet {
    /// Returns the backends that respond to some requests with status 503 because of maintenance.
    pub fn backends_in_maintenance(&self) -> Vec<String> {
        let overrides = self.overrides.newest();
        let (maintenance, now_ms) = (&overrides.value.maintenance, overrides.clock.now_ms());
        let Some(loaded) = self.specs.newest().filter(|_| !maintenance.is_empty()) else {
            return Vec::new();
        };
        let spec = hafleet_haproxy_config::elb::expanded(&loaded.spec);
        let active = maintenance
            .iter()
            .filter(|(_, entry)| entry.provenance.is_active(now_ms));
        active
            .flat_map(|(target, _)| target.backends(&spec))
            .collect()
    }

    pub fn substitutes_for(&self, node: &NodeId) -> Substitutes {
        let (view, drained) = (self.view(), self.overrides.unexpired().nodes);
        let (mut unconfirmed, mut failing) = (None, None);
        for member in view.members.iter().filter(|member| member.is_counted) {
            let (id, fault) = (&member.report.id, member.report.serving_fault());
            match fault {
                _ if id == node || member.report.is_witness => {}
                // The last report of an unreachable node counts too, so that a restart of its agent changes nothing.
                Some(fault) if fault.is_certain() => failing = Some(format!("{id}: {fault}")),
                _ if drained.contains_key(id) => {}
                _ if !member.liveness.is_live() => {
                    unconfirmed = Some(format!("{id}: the agent is unreachable"));
                }
                Some(fault) => unconfirmed = Some(format!("{id}: {fault}")),
                None => return Substitutes::Available,
            }
        }
        let unconfirmed = unconfirmed.map(Substitutes::Unconfirmed);
        let failing = failing.map(Substitutes::Failing);
        unconfirmed.or(failing).unwrap_or(Substitutes::Absent)
    }

    /// Returns why a drain of `node` cannot complete: its agent cannot act on the drain, or the node can serve and no
    /// substitute is known to.
    pub fn drain_blocker(&self, node: &NodeId) -> Option<String> {
        let view = self.view();
        let member = view.live().find(|member| member.report.id == *node)?;
        match self.substitutes_for(node) {
            _ if member.report.cannot_serve() => None,
            _ if member.report.lacks_descriptors() => Some(format!(
                "{node} keeps any VIPs that it holds, because its agent lacks file descriptors; restart that agent"
            )),
            Substitutes::Unconfirmed(reason) | Substitutes::Failing(reason) => Some(format!(
                "{node} is still needed, because no other node is known to serve ({reason})"
            )),
            Substitutes::Available | Substitutes::Absent => None,
        }
    }
}
