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
            format!("Not in DNS: {about}"),
            "hafleet dns",
        ),
        MachineTrouble::Sources => (
            "source-fails",
            Level::Warning,
            format!("Servers are as they were, for want of an answer: {about}"),
            "hafleet sources",
        ),
        MachineTrouble::Held => (
            "source-held-back",
            Level::Warning,
            format!("Removals of servers wait for approval: {about}"),
            "hafleet sources",
        ),
        MachineTrouble::Refused => (
            "server-refused",
            Level::Warning,
            format!("Gets no traffic, for its address: {about}"),
            "hafleet sources",
        ),
        MachineTrouble::Loopback => (
            "server-on-loopback",
            Level::Warning,
            format!("Is on loopback, though no person has allowed it: {about}"),
            "hafleet spec get > spec.yaml",
        ),
        MachineTrouble::Uncertified => (
            "certificate-missing",
            Level::Critical,
            format!("There is no certificate yet: {about}"),
            "hafleet certificate list",
        ),
        MachineTrouble::Unrenewed => (
            "certificate-late",
            Level::Warning,
            format!("Cannot be renewed: {about}"),
            "hafleet certificate list",
        ),
        MachineTrouble::Stranded => (
            "elastic-ip-stranded",
            Level::Critical,
            format!("At no load balancer in service: {about}"),
            "hafleet status",
        ),
        MachineTrouble::Immovable => (
            "elastic-ip-immovable",
            Level::Warning,
            format!("Elastic IPs may not find a new load balancer: {about}"),
            "hafleet explain elastic-ip-immovable",
        ),
        MachineTrouble::Ways => (
            "route-tests-fail",
            Level::Warning,
            format!("A request does not take the way that a test of the spec wants: {about}"),
            "hafleet route URL",
        ),
        _ => (
            "dns-not-as-wanted",
            Level::Warning,
            format!("Not as wanted in DNS: {about}"),
            "hafleet dns",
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
            format!("correct {file} there"),
        ),
        _ => (
            "blocklist-held-back",
            Level::Warning,
            format!("An address list stays as it was: {file}"),
            match file.starts_with('/') {
                true => format!(
                    "mend {file} there. If it is right: hafleet node reload {}",
                    nodes.join(" ")
                ),
                false => {
                    format!("if the new one is right: hafleet file put {file} FILE --allow-shorter")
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
                    format!("The disk of {id} takes no writes"),
                    short(words),
                    "`df -h` and `dmesg` there",
                ),
                MachineTrouble::Address => {
                    lost.push(format!("{id} at "));
                    (
                        "address-lost",
                        format!("{id} has lost its address"),
                        short(words),
                        "give it back, or write the new one into its agent.toml and restart the agent",
                    )
                }
                MachineTrouble::Twin => (
                    "twins",
                    format!("Two machines want to be {id}"),
                    format!(
                        "{} runs, and {} is refused",
                        member.report.address,
                        short(words)
                    ),
                    "give the clone a node_id, a certificate and a data_dir of its own",
                ),
                MachineTrouble::Keepalived => (
                    "address-not-served",
                    format!("{id} cannot take over {}", short(words)),
                    "`hafleet vrrp` does not run there, so keepalived does not".to_owned(),
                    "`apt install keepalived`, then `systemctl restart hafleet-vrrp` there",
                ),
                MachineTrouble::Users => (
                    "lb-agent-user-unknown",
                    format!(
                        "{id} cannot let in whom lb_agent.users names: {}",
                        short(words)
                    ),
                    "Its machine has no such user, or anybody can be it".to_owned(),
                    "correct the name in its agent.toml or make the user, and restart the agent",
                ),
                MachineTrouble::Clear => (
                    "elb-in-clear",
                    format!("Private keys of certificates are uploaded to {id} in clear"),
                    format!(
                        "Whoever listens in at {} reads them: elb.tls is false",
                        short(words)
                    ),
                    "leave elb.tls out of its agent.toml, and restart the agent",
                ),
                MachineTrouble::Port => (
                    "port-taken",
                    format!("{id} does not listen on all its ports"),
                    short(words),
                    "`ss -ltnp` there says who has the port; the agent takes it when it is free",
                ),
                MachineTrouble::Tokens => (
                    "scrape-token-refused",
                    format!("{id} refuses a token of its own for /metrics"),
                    short(words),
                    "make one that it takes: `openssl rand -hex 32 | install -m 640 -g hafleet /dev/stdin FILE` there",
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
        let verb = if by.len() == 1 { "gets" } else { "get" };
        let sentence = format!("{} {verb} no answer from {}", named(&by), short(other));
        problems.push(Problem {
            cause: "The way there is closed; the fleet goes round it".to_owned(),
            next: "open the port there for them: firewall, security group, route".to_owned(),
            nodes: by,
            ..problem("path-cut", Level::Warning, sentence)
        });
    }
    problems
}
