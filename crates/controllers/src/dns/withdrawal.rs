//! Removal of this node from DNS before its agent exits (`drain_on_stop`).

use std::time::Duration;

use hafleet_api::v1;
use hafleet_api::v1::dns_node::Standing;
use hafleet_state::{Fleet, Peer};

use super::requests::DnsHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay after a failed poll.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct Withdrawal {
    pub fleet: Fleet,
    pub dns: DnsHandle,
}

impl Withdrawal {
    /// Announces that this node is stopping, and waits until the leader has removed it from all DNS records.
    ///
    /// Returns immediately if there is nothing to wait for. The caller must apply a timeout.
    pub async fn run(&self) {
        let cluster = &self.fleet.cluster;
        cluster.update_report(|report| report.is_stopping = true);
        while self.can_withdraw() {
            let delay = match self.leader_status().await {
                Some(status) if is_withdrawal_finished(&status, self.fleet.node.as_str()) => return,
                Some(_) => POLL_INTERVAL,
                None => RETRY_INTERVAL,
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns whether DNS records can list this node, and a live peer can take over its clients.
    fn can_withdraw(&self) -> bool {
        let (spec, view) = (self.fleet.specs.newest(), self.fleet.view());
        spec.is_some_and(|loaded| !loaded.spec.dns.records.is_empty())
            && view
                .local_member()
                .is_some_and(|local| !local.report.is_witness)
            && view.live_peers().next().is_some()
    }

    /// Returns the leader's DNS status, or `None` if there is no leader or it does not respond.
    async fn leader_status(&self) -> Option<v1::ListDnsResponse> {
        let view = self.fleet.view();
        let (leader, _) = view.leader()?;
        if *leader == self.fleet.node {
            return self.dns.status();
        }
        let peer = Peer::new(&self.fleet.cluster, leader).ok()?;
        peer.dns_status().await.ok()
    }
}

/// Returns whether `node` has left all records, or must stay in them because no other node is in service (I8).
fn is_withdrawal_finished(status: &v1::ListDnsResponse, node: &str) -> bool {
    // The status describes the last finished round. Until it shows the drain, a round in progress may still add the node.
    let is_drain = |entry: &v1::DnsNode| entry.id == node && entry.standing() == Standing::Draining;
    // A leader that has just been elected does not know the records yet.
    let is_unread = |name: &v1::DnsName| name.read_at.is_none() && name.changed_at.is_none();
    if !status.nodes.iter().any(is_drain) || status.names.iter().any(is_unread) {
        return false;
    }
    let is_published = |name: &v1::DnsName| name.nodes.iter().any(|id| id == node);
    let is_in_service = |other: &v1::DnsNode| other.standing() == Standing::InService;
    let has_left_all_records = !status.names.iter().any(is_published);
    has_left_all_records || !status.nodes.iter().any(is_in_service)
}
