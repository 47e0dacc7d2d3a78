//! Turns *conditions*, the faults that nodes report about themselves, into the problems of `hafleet status`.
//!
//! A report lists its conditions in `troubles`, each with a detail text. [`NodeCondition`] documents the variants,
//! whose released names are terse. In each problem, `sentence` is the symptom and `next` is the remedy.

use std::collections::BTreeMap;

use hafleet_cluster::Member;
use hafleet_model::report::NodeCondition;
use hafleet_query::{Level, Problem};

use super::problems::{format_names, problem, truncate_text};

/// Describes a part of the spec that is not in effect. `detail` has the form `subject: reason`.
fn spec_condition_problem(condition: NodeCondition, detail: &str) -> Problem {
    let (subject, reason) = detail.split_once(": ").unwrap_or((detail, ""));
    let subject = truncate_text(subject);
    let (id, level, sentence, next) = match condition {
        NodeCondition::Unpublished => (
            "dns-unpublished",
            Level::Critical,
            format!("No DNS records: {subject}"),
            "hafleet dns list",
        ),
        NodeCondition::Sources => (
            "source-fails",
            Level::Warning,
            format!("Discovery failed; keeping the last known servers: {subject}"),
            "hafleet source list",
        ),
        NodeCondition::Held => (
            "source-held-back",
            Level::Warning,
            format!("Server removals are waiting for approval: {subject}"),
            "hafleet source list",
        ),
        NodeCondition::Refused => (
            "server-refused",
            Level::Warning,
            format!("Server excluded because of its address: {subject}"),
            "hafleet source list",
        ),
        NodeCondition::Loopback => (
            "server-on-loopback",
            Level::Warning,
            format!("Server has a loopback address that the spec does not allow: {subject}"),
            "hafleet spec get > spec.yaml",
        ),
        NodeCondition::Uncertified => (
            "certificate-missing",
            Level::Critical,
            format!("Certificate not issued yet: {subject}"),
            "hafleet certificate list",
        ),
        NodeCondition::Unrenewed => (
            "certificate-late",
            Level::Warning,
            format!("Certificate renewal is failing: {subject}"),
            "hafleet certificate list",
        ),
        NodeCondition::Stranded => (
            "elastic-ip-stranded",
            Level::Critical,
            format!("Elastic IP not associated with a load balancer in service: {subject}"),
            "hafleet status",
        ),
        NodeCondition::Immovable => (
            "elastic-ip-immovable",
            Level::Warning,
            format!("Elastic IP failover may not work: {subject}"),
            "hafleet explain elastic-ip-immovable",
        ),
        NodeCondition::Ways => (
            "route-tests-fail",
            Level::Warning,
            format!("The spec fails a routing test: {subject}"),
            "hafleet route URL",
        ),
        // `NodeCondition::Names`, the only other condition that is passed here.
        _ => (
            "dns-not-as-wanted",
            Level::Warning,
            format!("DNS records differ from the spec: {subject}"),
            "hafleet dns list",
        ),
    };
    Problem {
        subject,
        cause: truncate_text(reason),
        next: next.to_owned(),
        ..problem(id, level, sentence)
    }
}

/// Describes a faulty address list. `detail` is `file: reason`. An absolute path is a file on `nodes`, not in the spec.
fn address_list_problem(condition: NodeCondition, detail: &str, nodes: Vec<String>) -> Problem {
    let (file, reason) = detail.split_once(": ").unwrap_or((detail, ""));
    let file = truncate_text(file);
    let (id, level, sentence, next) = match condition {
        NodeCondition::Lines => (
            "blocklist-lines",
            Level::Information,
            format!("Some lines of {file} need attention"),
            format!("fix {file} on the node"),
        ),
        // `NodeCondition::Lists`: the list shrank so much that the update was rejected.
        _ => (
            "blocklist-held-back",
            Level::Warning,
            format!("Address list update rejected; keeping the previous list: {file}"),
            match file.starts_with('/') {
                true => format!(
                    "fix {file} on the node. If it is correct: hafleet node reload {}",
                    nodes.join(" ")
                ),
                false => {
                    format!(
                        "if the new list is correct: hafleet file put {file} FILE --allow-shorter"
                    )
                }
            },
        ),
    };
    Problem {
        subject: file,
        cause: truncate_text(reason),
        next,
        nodes,
        ..problem(id, level, sentence)
    }
}

/// Returns the problems for the conditions that the `live` nodes report.
pub(crate) fn condition_problems<'a>(live: impl Iterator<Item = &'a Member>) -> Vec<Problem> {
    let mut problems = Vec::new();
    // Maps each unreachable peer, as `NODE at ADDRESS`, to the nodes that cannot reach it.
    let mut reporters_by_peer: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut lost_address_prefixes = Vec::new();
    let mut reporters_by_list_error: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for member in live {
        let id = &member.report.id;
        for (condition, detail) in &member.report.troubles {
            let (problem_id, sentence, cause, next) = match condition {
                NodeCondition::Disk => (
                    "disk-fails",
                    format!("The disk of {id} is not writable"),
                    truncate_text(detail),
                    "`df -h` and `dmesg` on the node",
                ),
                NodeCondition::Address => {
                    lost_address_prefixes.push(format!("{id} at "));
                    (
                        "address-lost",
                        format!("{id} has lost its IP address"),
                        truncate_text(detail),
                        "restore the address, or update agent.toml on the node and restart the agent",
                    )
                }
                NodeCondition::Twin => (
                    "twins",
                    format!("Duplicate node ID: two machines claim to be {id}"),
                    format!(
                        "{} is active, and {} is rejected",
                        member.report.address,
                        truncate_text(detail)
                    ),
                    "give the duplicate its own node_id, certificate and data_dir",
                ),
                NodeCondition::Keepalived => (
                    "address-not-served",
                    format!("{id} cannot take over VIP {}", truncate_text(detail)),
                    "`hafleet agent vrrp` is not running on the node, so neither is keepalived"
                        .to_owned(),
                    "`apt install keepalived`, then `systemctl restart hafleet-vrrp` on the node",
                ),
                NodeCondition::Users => (
                    "lb-agent-user-unknown",
                    format!(
                        "lb_agent.users on {id} lists an invalid user: {}",
                        truncate_text(detail)
                    ),
                    "The user does not exist on the node, or is a shared account such as `nobody`"
                        .to_owned(),
                    "correct the name in agent.toml or create the user, then restart the agent",
                ),
                NodeCondition::Clear => (
                    "elb-in-clear",
                    format!("Private keys are uploaded to {id} unencrypted"),
                    format!(
                        "elb.tls is false, so anyone who intercepts traffic to {} can read them",
                        truncate_text(detail)
                    ),
                    "remove elb.tls from agent.toml on the node, then restart the agent",
                ),
                NodeCondition::Port => (
                    "port-taken",
                    format!("{id} cannot bind all of its ports"),
                    truncate_text(detail),
                    "`ss -ltnp` on the node shows which process uses the port; it is bound automatically once free",
                ),
                NodeCondition::Tokens => (
                    "scrape-token-refused",
                    format!("{id} cannot use a token file for /metrics"),
                    truncate_text(detail),
                    "create a new token on the node: `openssl rand -hex 32 | install -m 640 -g hafleet /dev/stdin FILE`",
                ),
                NodeCondition::Path => {
                    for peer in detail.split(", ") {
                        reporters_by_peer
                            .entry(peer)
                            .or_default()
                            .push(id.to_string());
                    }
                    continue;
                }
                NodeCondition::Lists | NodeCondition::Lines => {
                    let nodes = reporters_by_list_error
                        .entry((*condition, detail))
                        .or_default();
                    nodes.push(id.to_string());
                    continue;
                }
                NodeCondition::Unpublished
                | NodeCondition::Names
                | NodeCondition::Sources
                | NodeCondition::Held
                | NodeCondition::Refused
                | NodeCondition::Loopback
                | NodeCondition::Uncertified
                | NodeCondition::Unrenewed
                | NodeCondition::Stranded
                | NodeCondition::Immovable
                | NodeCondition::Ways => {
                    problems.push(Problem {
                        nodes: vec![id.to_string()],
                        ..spec_condition_problem(*condition, detail)
                    });
                    continue;
                }
                // A condition of a newer agent version.
                NodeCondition::Other => continue,
            };
            problems.push(Problem {
                nodes: vec![id.to_string()],
                cause,
                next: next.to_owned(),
                ..problem(problem_id, Level::Warning, sentence)
            });
        }
    }
    let reporters_by_list_error = reporters_by_list_error.into_iter();
    problems.extend(
        reporters_by_list_error
            .map(|((condition, detail), nodes)| address_list_problem(condition, detail, nodes)),
    );
    for (peer, reporters) in reporters_by_peer {
        // `address-lost` already explains why this peer is unreachable.
        if lost_address_prefixes
            .iter()
            .any(|prefix| peer.starts_with(prefix))
        {
            continue;
        }
        let verb = if reporters.len() == 1 { "is" } else { "are" };
        let sentence = format!(
            "{} {verb} unable to reach {}",
            format_names(&reporters),
            truncate_text(peer)
        );
        problems.push(Problem {
            cause: "Agent port unreachable; using another path".to_owned(),
            next: "allow the agent port in firewalls and security groups, and check routes"
                .to_owned(),
            nodes: reporters,
            ..problem("path-cut", Level::Warning, sentence)
        });
    }
    problems
}
