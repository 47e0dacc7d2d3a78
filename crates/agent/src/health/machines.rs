//! What nodes have found wrong with their machines, or cannot do as the leader.

use std::collections::BTreeMap;

use hafleet_cluster::Member;
use hafleet_model::report::MachineTrouble;
use hafleet_query::{Level, Problem};

use super::problems::{named, problem, short};

/// What is not as the spec wants it. `words` begin with what that is about.
fn of_spec(trouble: MachineTrouble, words: &str) -> Problem {
    let (about, why) = words.split_once(": ").unwrap_or((words, ""));
    let about = short(about);
    let (id, level, sentence, next) = match trouble {
        MachineTrouble::Unpublished => (
            "dns-unpublished",
            Level::Critical,
            format!("No DNS records: {about}"),
            "hafleet dns list",
        ),
        MachineTrouble::Sources => (
            "source-fails",
            Level::Warning,
            format!("Discovery failed; keeping the last known servers: {about}"),
            "hafleet source list",
        ),
        MachineTrouble::Held => (
            "source-held-back",
            Level::Warning,
            format!("Server removals are waiting for approval: {about}"),
            "hafleet source list",
        ),
        MachineTrouble::Refused => (
            "server-refused",
            Level::Warning,
            format!("Server excluded because of its address: {about}"),
            "hafleet source list",
        ),
        MachineTrouble::Loopback => (
            "server-on-loopback",
            Level::Warning,
            format!("Server has a loopback address that the spec does not allow: {about}"),
            "hafleet spec get > spec.yaml",
        ),
        MachineTrouble::Uncertified => (
            "certificate-missing",
            Level::Critical,
            format!("Certificate not issued yet: {about}"),
            "hafleet certificate list",
        ),
        MachineTrouble::Unrenewed => (
            "certificate-late",
            Level::Warning,
            format!("Certificate renewal is failing: {about}"),
            "hafleet certificate list",
        ),
        MachineTrouble::Stranded => (
            "elastic-ip-stranded",
            Level::Critical,
            format!("Elastic IP not associated with a load balancer in service: {about}"),
            "hafleet status",
        ),
        MachineTrouble::Immovable => (
            "elastic-ip-immovable",
            Level::Warning,
            format!("Elastic IP failover may not work: {about}"),
            "hafleet explain elastic-ip-immovable",
        ),
        MachineTrouble::Ways => (
            "route-tests-fail",
            Level::Warning,
            format!("The spec fails a routing test: {about}"),
            "hafleet route URL",
        ),
        _ => (
            "dns-not-as-wanted",
            Level::Warning,
            format!("DNS records differ from the spec: {about}"),
            "hafleet dns list",
        ),
    };
    Problem {
        subject: about,
        cause: short(why),
        next: next.to_owned(),
        ..problem(id, level, sentence)
    }
}

/// What is wrong with a list of blocked clients, as `words` say after its name. One with a path is a file of `nodes`.
fn of_list(trouble: MachineTrouble, words: &str, nodes: Vec<String>) -> Problem {
    let (file, why) = words.split_once(": ").unwrap_or((words, ""));
    let file = short(file);
    let (id, level, sentence, next) = match trouble {
        MachineTrouble::Lines => (
            "blocklist-lines",
            Level::Information,
            format!("Some lines of {file} need attention"),
            format!("fix {file} on the node"),
        ),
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
                    format!("if the new list is correct: hafleet file put {file} FILE --allow-shorter")
                }
            },
        ),
    };
    Problem {
        subject: file,
        cause: short(why),
        next,
        nodes,
        ..problem(id, level, sentence)
    }
}

/// What nodes found wrong with their machines.
pub(crate) fn machines<'a>(live: impl Iterator<Item = &'a Member>) -> Vec<Problem> {
    let mut problems = Vec::new();
    // Who does not answer whom.
    let mut cut: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut lost = Vec::new();
    // What is wrong with which list of blocked clients.
    let mut lists: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for member in live {
        let id = &member.report.id;
        for (trouble, words) in &member.report.troubles {
            let (kind, sentence, cause, next) = match trouble {
                MachineTrouble::Disk => (
                    "disk-fails",
                    format!("The disk of {id} is not writable"),
                    short(words),
                    "`df -h` and `dmesg` on the node",
                ),
                MachineTrouble::Address => {
                    lost.push(format!("{id} at "));
                    (
                        "address-lost",
                        format!("{id} has lost its IP address"),
                        short(words),
                        "restore the address, or update agent.toml on the node and restart the agent",
                    )
                }
                MachineTrouble::Twin => (
                    "twins",
                    format!("Duplicate node ID: two machines claim to be {id}"),
                    format!(
                        "{} is active, and {} is rejected",
                        member.report.address,
                        short(words)
                    ),
                    "give the duplicate its own node_id, certificate and data_dir",
                ),
                MachineTrouble::Keepalived => (
                    "address-not-served",
                    format!("{id} cannot take over VIP {}", short(words)),
                    "`hafleet agent vrrp` is not running on the node, so neither is keepalived".to_owned(),
                    "`apt install keepalived`, then `systemctl restart hafleet-vrrp` on the node",
                ),
                MachineTrouble::Users => (
                    "lb-agent-user-unknown",
                    format!(
                        "lb_agent.users on {id} lists an invalid user: {}",
                        short(words)
                    ),
                    "The user does not exist on the node, or is a shared account such as `nobody`".to_owned(),
                    "correct the name in agent.toml or create the user, then restart the agent",
                ),
                MachineTrouble::Clear => (
                    "elb-in-clear",
                    format!("Private keys are uploaded to {id} unencrypted"),
                    format!(
                        "elb.tls is false, so anyone who intercepts traffic to {} can read them",
                        short(words)
                    ),
                    "remove elb.tls from agent.toml on the node, then restart the agent",
                ),
                MachineTrouble::Port => (
                    "port-taken",
                    format!("{id} cannot bind all of its ports"),
                    short(words),
                    "`ss -ltnp` on the node shows which process uses the port; it is bound automatically once free",
                ),
                MachineTrouble::Tokens => (
                    "scrape-token-refused",
                    format!("{id} cannot use a token file for /metrics"),
                    short(words),
                    "create a new token on the node: `openssl rand -hex 32 | install -m 640 -g hafleet /dev/stdin FILE`",
                ),
                MachineTrouble::Path => {
                    for other in words.split(", ") {
                        cut.entry(other).or_default().push(id.to_string());
                    }
                    continue;
                }
                MachineTrouble::Lists | MachineTrouble::Lines => {
                    let nodes = lists.entry((*trouble, words)).or_default();
                    nodes.push(id.to_string());
                    continue;
                }
                MachineTrouble::Unpublished
                | MachineTrouble::Names
                | MachineTrouble::Sources
                | MachineTrouble::Held
                | MachineTrouble::Refused
                | MachineTrouble::Loopback
                | MachineTrouble::Uncertified
                | MachineTrouble::Unrenewed
                | MachineTrouble::Stranded
                | MachineTrouble::Immovable
                | MachineTrouble::Ways => {
                    problems.push(Problem {
                        nodes: vec![id.to_string()],
                        ..of_spec(*trouble, words)
                    });
                    continue;
                }
                MachineTrouble::Other => continue,
            };
            problems.push(Problem {
                nodes: vec![id.to_string()],
                cause,
                next: next.to_owned(),
                ..problem(kind, Level::Warning, sentence)
            });
        }
    }
    let lists = lists.into_iter();
    problems.extend(lists.map(|((trouble, words), nodes)| of_list(trouble, words, nodes)));
    for (other, by) in cut {
        // That is said already.
        if lost.iter().any(|lost| other.starts_with(lost)) {
            continue;
        }
        let verb = if by.len() == 1 { "is" } else { "are" };
        let sentence = format!("{} {verb} unable to reach {}", named(&by), short(other));
        problems.push(Problem {
            cause: "Agent port unreachable; using another path".to_owned(),
            next: "allow the agent port in firewalls and security groups, and check routes".to_owned(),
            nodes: by,
            ..problem("path-cut", Level::Warning, sentence)
        });
    }
    problems
}
