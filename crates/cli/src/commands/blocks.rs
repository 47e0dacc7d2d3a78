//! `hafleet block add|list|remove`: clients that every load balancer refuses.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use hafleet_api::convert::duration;
use hafleet_api::v1;
use hafleet_kit::words::span;
use hafleet_model::spec::{Network, parse_networks};
use jiff::Timestamp;
use tonic::{Code, Status};

use super::overrides::until_words;
use super::spec::time_words;
use crate::client::{Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::{Expiry, SmallWriteArgs, Target, expiry};
use crate::print::{self, Printer, Tone, named, note, plain};

/// Options of `block`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
pub(crate) struct BlocklistArgs {
    /// Absent in the released form `block NETWORK`.
    #[command(subcommand)]
    command: Option<BlocklistCommand>,
    /// The arguments of the released form, which the help omits.
    #[command(flatten)]
    add: BlockArgs,
}

impl BlocklistArgs {
    /// Returns the subcommand, which defaults to `add`.
    pub(crate) fn into_command(self) -> BlocklistCommand {
        self.command.unwrap_or(BlocklistCommand::Add(self.add))
    }
}

impl From<BlocklistCommand> for BlocklistArgs {
    fn from(command: BlocklistCommand) -> Self {
        Self {
            command: Some(command),
            add: BlockArgs::default(),
        }
    }
}

/// The commands of `block`.
#[derive(Debug, Subcommand)]
pub(crate) enum BlocklistCommand {
    /// List blocked client IPs and their denied request counts
    List,
    /// Block client IPs on all load balancers within a second
    Add(BlockArgs),
    /// Unblock client IPs
    Remove(UnblockArgs),
}

/// Options of `block add`.
#[derive(Debug, Default, Args)]
pub(crate) struct BlockArgs {
    /// Addresses, CIDRs or ranges, such as 203.0.113.0/24 or 203.0.113.7-203.0.113.9. An IPv6 address blocks its /64
    #[arg(required = true, value_name = "NETWORK", value_parser = entry)]
    pub networks: Vec<Entry>,
    /// Unblock after this time, such as 1h or 30d; `forever` blocks indefinitely
    #[arg(long = "for", value_parser = expiry, value_name = "DURATION", default_value = "1d")]
    pub lasting: Expiry,
    /// Allow blocking your own address, a load balancer, a trusted proxy or a very large network
    #[arg(long)]
    pub force: bool,
    /// Comment and conditions.
    #[command(flatten)]
    pub write: SmallWriteArgs,
}

/// Options of `block remove`.
#[derive(Debug, Args)]
pub(crate) struct UnblockArgs {
    /// Addresses, CIDRs or ranges to unblock
    #[arg(required = true, value_name = "NETWORK", value_parser = entry)]
    pub networks: Vec<Entry>,
    /// Comment and conditions.
    #[command(flatten)]
    pub write: SmallWriteArgs,
}

/// The CIDRs that one argument stands for.
#[derive(Debug, Clone)]
pub(crate) struct Entry(Vec<Network>);

fn entry(text: &str) -> Result<Entry, hafleet_model::TextError> {
    parse_networks(text).map(Entry)
}

/// Runs one of the `block` commands.
pub(crate) async fn run(
    command: BlocklistCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        BlocklistCommand::List => list(target, printer).await,
        BlocklistCommand::Add(args) => block(&args, target, printer).await,
        BlocklistCommand::Remove(args) => unblock(&args, target, printer).await,
    }
}

/// Blocks networks.
async fn block(args: &BlockArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let (write, Expiry(lasting)) = (&args.write, args.lasting);
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::BlockNetworksRequest {
        networks: texts(&args.networks),
        lasting: lasting.map(duration),
        comment: write.comment.clone(),
        force: args.force,
        force_without_majority: write.force_without_majority,
        caller_address: seat().map(|seat| seat.to_string()).unwrap_or_default(),
    });
    let written = client.admin.block_networks(request).await;
    let written = written.map_err(refused)?.into_inner();
    let until = match lasting {
        Some(lasting) => format!("for {}", span(lasting.as_secs())),
        None => "indefinitely".to_owned(),
    };
    let done = format!("blocked {} {until}", named(&texts(&args.networks)));
    finish(&written, &done, write, printer)
}

/// Takes blocks back.
async fn unblock(args: &UnblockArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let write = &args.write;
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::UnblockNetworksRequest {
        networks: texts(&args.networks),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let written = client.admin.unblock_networks(request).await;
    let written = written.map_err(refused)?.into_inner();
    let done = format!("unblocked {}", named(&texts(&args.networks)));
    finish(&written, &done, write, printer)
}

/// Lists who is blocked.
async fn list(target: &Target, printer: Printer) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::ListBlocksRequest::default());
    let list = answer(client.admin.list_blocks(request).await)?;
    printer.answer(&list, |list| for_people(list, Timestamp::now()))
}

fn texts(entries: &[Entry]) -> Vec<String> {
    let networks = entries.iter().flat_map(|entry| &entry.0);
    networks
        .map(|network| network.of_client().to_string())
        .collect()
}

/// Where somebody sits who has come to this machine by SSH.
fn seat() -> Option<IpAddr> {
    let connection = std::env::var("SSH_CONNECTION").ok()?;
    connection.split(' ').next()?.parse().ok()
}

fn refused(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => Failure::new(
            Exit::Refused,
            "the leader's version does not support blocks; upgrade it first",
        ),
        _ => status.into(),
    }
}

/// Says on which load balancers it is done.
fn finish(
    written: &v1::WriteBlocksResponse,
    done: &str,
    write: &SmallWriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let (without, with): (Vec<_>, Vec<_>) = written
        .nodes
        .iter()
        .partition(|node| lack(node, written).is_some());
    printer.answer(written, |_| {
        let with: Vec<_> = with.iter().map(|node| node.node_id.clone()).collect();
        match (with.is_empty(), written.unchanged) {
            (_, true) => format!("already {done}; nothing was written"),
            (true, false) => format!("{done}, but no load balancer has applied the change yet"),
            (false, false) => format!("{done} on {}", named(&with)),
        }
    })?;
    let words = |node: &&v1::BlocksOnNode| {
        let lack = lack(node, written).unwrap_or_default();
        format!("not applied on {}: {lack}", node.node_id)
    };
    let (live, away): (Vec<_>, Vec<_>) = without.iter().partition(|node| node.live);
    away.iter().for_each(|node| note(&words(node)));
    if !written.committed {
        live.iter().for_each(|node| note(&words(node)));
        let stored = written.stored_by.len();
        return Failure::not_committed(stored, written.known_nodes, write.force_without_majority);
    }
    if live.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = live.iter().map(words).collect();
    Err(Failure::new(Exit::Failed, lines.join("\n")))
}

/// Why the HAProxy of `node` does not have what was written; none where it has.
fn lack(node: &v1::BlocksOnNode, written: &v1::WriteBlocksResponse) -> Option<String> {
    let revision = |text: &str| text.parse::<hafleet_model::Revision>().ok();
    let wanted = written.revision.as_ref();
    let wanted = wanted.and_then(|wanted| revision(&wanted.revision));
    match node.problem.as_str() {
        "" if revision(&node.revision) >= wanted => None,
        "" => Some("the HAProxy update is pending".to_owned()),
        problem => Some(problem.to_owned()),
    }
}

fn for_people(list: &v1::ListBlocksResponse, now: Timestamp) -> String {
    let rows = list.networks.iter().map(|blocked| {
        let by = blocked.provenance.clone().unwrap_or_default();
        vec![
            (blocked.network.clone(), Tone::Warning),
            plain(by.author),
            plain(time_words(by.since.as_ref())),
            plain(until_words(by.until.as_ref(), now)),
            plain(blocked.refused.to_string()),
            plain(by.comment),
        ]
    });
    let rows: Vec<_> = rows.collect();
    let mut parts = Vec::new();
    if rows.is_empty() {
        parts.push("no clients are blocked".to_owned());
    } else {
        let header = ["network", "blocked by", "since", "until", "denied", "comment"];
        parts.push(print::table(&header, rows));
        let since = list.nodes.iter().filter_map(|node| node.counted_since);
        if let Some(since) = since.max_by_key(|since| since.seconds) {
            let since = time_words(Some(&since));
            parts.push(format!(
                "denied requests are counted across all load balancers since {since}"
            ));
        }
    }
    let problems = list.nodes.iter().filter(|node| !node.problem.is_empty());
    let problems = problems.map(|node| format!("{}: {}", node.node_id, node.problem));
    let problems: Vec<_> = problems.collect();
    if !problems.is_empty() {
        parts.push(problems.join("\n"));
    }
    if !list.conflicts.is_empty() {
        let lost = list.conflicts.iter().map(|lost| {
            let comment = print::within_line(&lost.comment);
            format!("  {} by {} ({comment})", lost.revision, lost.author)
        });
        let lost: Vec<_> = lost.collect();
        parts.push(format!(
            "these changes were lost in a write conflict and must be repeated:\n{}",
            lost.join("\n")
        ));
    }
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lacks_the_revision_is_named_with_the_reason() {
        let written = v1::WriteBlocksResponse {
            revision: Some(v1::RevisionInfo {
                revision: "3.10".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let node = |revision: &str, problem: &str| v1::BlocksOnNode {
            revision: revision.into(),
            problem: problem.into(),
            ..Default::default()
        };
        assert_eq!(lack(&node("3.10", ""), &written), None);
        assert_eq!(lack(&node("3.11", ""), &written), None);
        assert!(lack(&node("3.9", ""), &written).is_some());
        assert!(lack(&node("", ""), &written).is_some());
        assert_eq!(lack(&node("3.10", "no"), &written).as_deref(), Some("no"));
    }

    #[test]
    fn the_list_says_who_is_blocked_and_where_that_is_in_vain() {
        let list = v1::ListBlocksResponse {
            networks: vec![v1::BlockedNetwork {
                network: "203.0.113.7".into(),
                refused: 1204,
                ..Default::default()
            }],
            nodes: vec![v1::BlocksOnNode {
                node_id: "lb2".into(),
                problem: "it is old".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let text = for_people(&list, Timestamp::UNIX_EPOCH);
        for words in ["203.0.113.7", "1204", "lb2: it is old"] {
            assert!(text.contains(words), "{words:?} is not in\n{text}");
        }
    }
}
