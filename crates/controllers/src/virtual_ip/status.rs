//! The nodes that hold each floating IP.

use std::net::IpAddr;

use hafleet_api::convert::timestamp;
use hafleet_api::v1;
use hafleet_cluster::{Member, View};
use hafleet_state::Fleet;

/// Who has the addresses of the newest spec that move. Of Elastic IPs the leader knows it.
pub fn addresses(fleet: &Fleet, view: &View) -> Vec<v1::AddressStatus> {
    let spec = fleet.specs.newest();
    let addresses = spec.iter().flat_map(|loaded| loaded.spec.virtual_routers());
    let addresses = addresses.map(|(address, _)| {
        let holders = holders_of(view, address).filter_map(|member| {
            let had = member.report.moving.get(&address)?.as_ref()?;
            Some(v1::AddressHolder {
                node_id: member.report.id.to_string(),
                since: Some(timestamp(had.since_ms)),
                cause: had.cause.clone(),
            })
        });
        v1::AddressStatus {
            address: address.to_string(),
            holders: holders.collect(),
        }
    });
    let leader = view.leadership.leader.as_ref();
    let mut members = view.members.iter();
    let leader = members.find(|member| Some(&member.report.id) == leader);
    let elastic = leader
        .into_iter()
        .flat_map(|leader| &leader.report.elastic_ips);
    let elastic = elastic.map(|(address, placed)| {
        let holder = placed.node.iter().map(|node| v1::AddressHolder {
            node_id: node.to_string(),
            since: Some(timestamp(placed.since_ms)),
            cause: placed.cause.clone(),
        });
        v1::AddressStatus {
            address: address.to_string(),
            holders: holder.collect(),
        }
    });
    addresses.chain(elastic).collect()
}

/// The live nodes that say that they have `address`.
pub fn holders_of(view: &View, address: IpAddr) -> impl Iterator<Item = &Member> {
    let has_it =
        move |member: &&Member| matches!(member.report.moving.get(&address), Some(Some(_)));
    view.live().filter(has_it)
}
