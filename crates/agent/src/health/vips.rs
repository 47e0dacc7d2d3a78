//! Detects VIPs that have no holder or several holders. Exactly one load balancer should hold each VIP.
//!
//! A report's `moving` map has a key for each VIP that the node can hold, with a value while the node holds that VIP.

use std::net::IpAddr;

use hafleet_cluster::Member;
use hafleet_controllers::virtual_ip::status::holders_of;
use hafleet_model::report::NodeCondition;
use hafleet_query::{Level, Problem};

use super::problems::{HealthSnapshot, format_names, problem, timestamp_from_ms};

/// How long two nodes may appear to hold a VIP. Holders overlap briefly during a failover, and gossip can lag.
const MAX_OVERLAP_MS: i64 = 5_000;

pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for address in snapshot.vips {
        let holders = holders_of(snapshot.view, *address);
        let held_since = holders.filter_map(|member| {
            let holding = member.report.moving.get(address)?.as_ref()?;
            Some((member.report.id.to_string(), holding.since_ms))
        });
        let held_since: Vec<_> = held_since.collect();
        let newest_holder_since_ms = held_since.iter().map(|(_, since)| *since).max();
        let nodes: Vec<_> = held_since.into_iter().map(|(id, _)| id).collect();
        let subject = address.to_string();
        match (nodes.as_slice(), newest_holder_since_ms) {
            ([_, _, ..], Some(since)) if snapshot.now_ms.saturating_sub(since) > MAX_OVERLAP_MS => {
                problems.push(Problem {
                    subject,
                    nodes: nodes.clone(),
                    since: timestamp_from_ms(since),
                    cause: "Their agents can communicate, but the network drops VRRP (IP protocol 112, multicast)"
                        .to_owned(),
                    next: "allow VRRP in firewalls, security groups and switches".to_owned(),
                    ..problem(
                        "address-twice",
                        Level::Critical,
                        format!("{} hold VIP {address} at the same time", format_names(&nodes)),
                    )
                });
            }
            ([], _) => problems.push(unassigned_vip_problem(snapshot, *address)),
            // One holder, or a brief overlap.
            _ => {}
        }
    }
    problems
}

/// Reports that no live load balancer holds `address`, with the likely cause.
fn unassigned_vip_problem(snapshot: &HealthSnapshot<'_>, address: IpAddr) -> Problem {
    let subject = address.to_string();
    let is_dead_holder = |member: &&Member| {
        let holding = member.report.moving.get(&address);
        !member.liveness.is_live() && matches!(holding, Some(Some(_)))
    };
    let could_hold_vip = |member: &Member| {
        // While keepalived is not running, this condition's text lists the VIPs that the node could otherwise hold.
        let vips_without_keepalived = member.report.troubles.get(&NodeCondition::Keepalived);
        member.report.moving.contains_key(&address)
            || vips_without_keepalived
                .is_some_and(|vips| vips.split(", ").any(|vip| vip == subject))
    };
    let check_service = "`systemctl status hafleet-vrrp` on the load balancers";
    let (cause, next) = match snapshot.view.members.iter().find(is_dead_holder) {
        Some(last_holder) => {
            let id = &last_holder.report.id;
            (
                format!("Its last holder, {id}, is unreachable and may still hold it"),
                check_service,
            )
        }
        None if snapshot.live_balancers().any(could_hold_vip) => (
            "keepalived has not assigned it to any node".to_owned(),
            check_service,
        ),
        None => (
            "No load balancer reports an interface in its subnet".to_owned(),
            "compare `addresses` in the spec with `ip route` on the load balancers",
        ),
    };
    let sentence = format!("No live load balancer holds VIP {address}");
    Problem {
        subject,
        cause,
        next: next.to_owned(),
        ..problem("address-nowhere", Level::Critical, sentence)
    }
}
