//! Addresses that move between load balancers, each of which one of them has.

use std::net::IpAddr;

use hafleet_cluster::Member;
use hafleet_controllers::virtual_ip::status::holders_of;
use hafleet_model::report::MachineTrouble;
use hafleet_query::{Level, Problem};

use super::problems::{Scene, at, named, problem};

/// Two nodes have an address for a moment when it moves, and gossip may be late, in milliseconds.
const MOMENT_MS: i64 = 5_000;

pub(super) fn judge(scene: &Scene<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for address in scene.addresses {
        let holders = holders_of(scene.view, *address);
        let since = holders.filter_map(|member| {
            let had = member.report.moving.get(address)?.as_ref()?;
            Some((member.report.id.to_string(), had.since_ms))
        });
        let since: Vec<_> = since.collect();
        let latest = since.iter().map(|(_, since)| *since).max();
        let nodes: Vec<_> = since.into_iter().map(|(id, _)| id).collect();
        let subject = address.to_string();
        match (nodes.as_slice(), latest) {
            ([_, _, ..], Some(since)) if scene.now_ms.saturating_sub(since) > MOMENT_MS => {
                problems.push(Problem {
                    subject,
                    nodes: nodes.clone(),
                    since: at(since),
                    cause: "Their agents can communicate, but the network drops VRRP (IP protocol 112, multicast)"
                        .to_owned(),
                    next: "allow VRRP in firewalls, security groups and switches".to_owned(),
                    ..problem(
                        "address-twice",
                        Level::Critical,
                        format!("{} hold VIP {address} at the same time", named(&nodes)),
                    )
                });
            }
            ([], _) => problems.push(nowhere(scene, *address)),
            _ => {}
        }
    }
    problems
}

/// That no live load balancer has `address`, and why not.
fn nowhere(scene: &Scene<'_>, address: IpAddr) -> Problem {
    let subject = address.to_string();
    let had_it = |member: &&Member| {
        let had = member.report.moving.get(&address);
        !member.liveness.is_live() && matches!(had, Some(Some(_)))
    };
    let could_have_it = |member: &Member| {
        let unserved = member.report.troubles.get(&MachineTrouble::Keepalived);
        member.report.moving.contains_key(&address)
            || unserved.is_some_and(|all| all.split(", ").any(|one| one == subject))
    };
    let unit = "`systemctl status hafleet-vrrp` on the load balancers";
    let (cause, next) = match scene.view.members.iter().find(had_it) {
        Some(last) => {
            let id = &last.report.id;
            (
                format!("Its last holder, {id}, is unreachable and may still hold it"),
                unit,
            )
        }
        None if scene.balancers().any(could_have_it) => {
            ("keepalived has not assigned it to any node".to_owned(), unit)
        }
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
