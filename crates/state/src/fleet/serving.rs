//! Which nodes remain to serve the clients of a node that is drained or failing.

use hafleet_cluster::Member;
use hafleet_model::NodeId;

use super::Fleet;

/// The state of the nodes that could take over one node's clients: the other live load balancers that are not drained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Substitutes {
    /// At least one of them is not known to fail clients.
    Available,
    /// None of them can serve. The text gives the first one's reason.
    Failing(String),
    /// There are none.
    Absent,
}

impl Fleet {
    pub fn substitutes_for(&self, node: &NodeId) -> Substitutes {
        let (view, drained) = (self.view(), self.overrides.unexpired().nodes);
        let is_substitute = |member: &&Member| {
            let id = &member.report.id;
            id != node && !member.report.is_witness && !drained.contains_key(id)
        };
        let mut substitutes = Substitutes::Absent;
        for report in view
            .live()
            .filter(is_substitute)
            .map(|member| &member.report)
        {
            let Some(fault) = report.serving_fault().filter(|fault| fault.is_certain()) else {
                return Substitutes::Available;
            };
            if substitutes == Substitutes::Absent {
                substitutes = Substitutes::Failing(format!("{}: {fault}", report.id));
            }
        }
        substitutes
    }

    /// Returns why `node` must keep its clients even if it is drained: it can serve, and its substitutes cannot.
    pub fn last_resort_reason(&self, node: &NodeId) -> Option<String> {
        let view = self.view();
        let member = view.live().find(|member| member.report.id == *node)?;
        match self.substitutes_for(node) {
            Substitutes::Failing(reason) if !member.report.cannot_serve() => {
                Some(format!("no other node can serve ({reason})"))
            }
            _ => None,
        }
    }
}
