//! `hafleet block add|list|remove`: manages the blocklist of client addresses and user agents that every load balancer rejects.
//!
//! A *block* rejects one network, optionally until an expiry time. A program can label its blocks with an *owner*, and
//! later remove only the blocks with that label. A network can therefore have several blocks, one per owner.
//! "Longer" and "shorter" compare the expiry times of blocks, not their prefix lengths.

use std::net::IpAddr;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use hafleet_api::convert::duration;
use hafleet_api::v1;
use hafleet_kit::display::format_seconds;
use hafleet_model::blocks::UserAgentText;
use hafleet_model::spec::{Network, parse_networks};
use jiff::Timestamp;

use super::overrides::format_expiry_countdown;
use super::traffic::share::TrafficShare;
use super::write_output::check_commit;
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::{BasicWriteArgs, Expiry, Target, expiry};
use crate::print::{self, Printer, Tone, note, plain, truncated_list};
use crate::times::format_timestamp;

/// The maximum number of rows in the table of remaining blocks. JSON output has no limit. The remaining blocks are the
/// longer or overlapping blocks that stay in effect after `block add` or `block remove`.
const MAX_REMAINING_SHOWN: usize = 20;

/// Options of `block`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
pub(crate) struct BlocklistArgs {
    /// `None` for the older syntax `block NETWORK`, which means `block add NETWORK`.
    #[command(subcommand)]
    command: Option<BlocklistCommand>,
    /// The arguments of the older syntax. The help omits them.
    #[command(flatten)]
    add: BlockArgs,
}

impl BlocklistArgs {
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
    /// List the blocks and their denied request counts
    List,
    /// Block client IPs or a user agent on all load balancers within a second
    Add(BlockArgs),
    /// Unblock client IPs or a user agent
    Remove(UnblockArgs),
}

/// Options of `block add`.
#[derive(Debug, Default, Args)]
pub(crate) struct BlockArgs {
    /// Addresses, CIDRs or ranges, such as 203.0.113.0/24 or 203.0.113.7-203.0.113.9. An IPv6 address blocks its /64
    #[arg(required_unless_present = "user_agent", value_name = "NETWORK", value_parser = parse_network_arg)]
    pub networks: Vec<NetworkArg>,
    /// Block the HTTP requests whose User-Agent header contains this text, ignoring case
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["networks", "owner"])]
    pub user_agent: Option<UserAgentText>,
    /// Only show the share of the current traffic that --user-agent matches
    #[arg(long, requires = "user_agent", conflicts_with = "networks")]
    pub dry_run: bool,
    /// Unblock after this time, such as 1h or 30d; `forever` blocks indefinitely. An existing longer block is kept
    #[arg(long = "for", value_parser = expiry, value_name = "DURATION", default_value = "1d")]
    pub ttl: Expiry,
    /// Allow blocking your own address, a load balancer, a trusted proxy, a very large network or a common browser
    #[arg(long)]
    pub force: bool,
    /// Label the blocks, so that `block remove --owner` can remove them without affecting other blocks of the same networks
    #[arg(long, value_name = "LABEL", value_parser = NonEmptyStringValueParser::new())]
    pub owner: Option<String>,
    #[command(flatten)]
    pub write: BasicWriteArgs,
}

/// Options of `block remove`.
#[derive(Debug, Args)]
pub(crate) struct UnblockArgs {
    /// Addresses, CIDRs or ranges to unblock
    #[arg(required_unless_present = "user_agent", value_name = "NETWORK", value_parser = parse_network_arg)]
    pub networks: Vec<NetworkArg>,
    /// Remove the block of this user agent
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["networks", "exact", "owner"])]
    pub user_agent: Option<UserAgentText>,
    /// Remove only these entries, and list the overlapping blocks, which stay in effect
    #[arg(long)]
    pub exact: bool,
    /// Remove only the blocks that were added with this label. Implies --exact
    #[arg(long, value_name = "LABEL", value_parser = NonEmptyStringValueParser::new())]
    pub owner: Option<String>,
    #[command(flatten)]
    pub write: BasicWriteArgs,
}

/// The CIDRs that one command-line argument expands to. An address range may expand to several CIDRs.
#[derive(Debug, Clone)]
pub(crate) struct NetworkArg(Vec<Network>);

fn parse_network_arg(text: &str) -> Result<NetworkArg, hafleet_model::ParseValueError> {
    parse_networks(text).map(NetworkArg)
}

pub(crate) async fn run(
    command: BlocklistCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        BlocklistCommand::List => list(target, printer).await,
        BlocklistCommand::Add(args) => match &args.user_agent {
            Some(text) => block_user_agent(text, &args, target, printer).await,
            None => block(&args, target, printer).await,
        },
        BlocklistCommand::Remove(args) => match &args.user_agent {
            Some(text) => unblock_user_agent(text, &args.write, target, printer).await,
            None => unblock(&args, target, printer).await,
        },
    }
}

async fn block(args: &BlockArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let write = &args.write;
    let Expiry(ttl) = args.ttl;
    let mut client = Client::connect(target).await?;
    let needs_selection = args.owner.is_some();
    let (networks, selection) =
        request_fields(&args.networks, args.owner.as_deref(), needs_selection);
    let request = client.request(v1::BlockNetworksRequest {
        networks,
        owned: selection,
        lasting: ttl.map(duration),
        comment: write.comment.clone(),
        force: args.force,
        force_without_majority: write.force_without_majority,
        caller_address: ssh_client_address()
            .map(|address| address.to_string())
            .unwrap_or_default(),
    });
    let response = client.admin.block_networks(request).await?.into_inner();
    report_block(
        &response,
        &truncated_list(&cidr_strings(&args.networks)),
        args,
        printer,
    )
}

async fn block_user_agent(
    text: &UserAgentText,
    args: &BlockArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    if args.dry_run {
        if let Some(browser) = text.matching_browser() {
            note(&format!(
                "warning: the text also matches {browser}, so blocking it needs --force"
            ));
        }
        return printer.print(
            &TrafficShare::measure(text, target).await?,
            ToString::to_string,
        );
    }
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::BlockUserAgentRequest {
        text: text.to_string(),
        lasting: args.ttl.0.map(duration),
        comment: args.write.comment.clone(),
        force: args.force,
        force_without_majority: args.write.force_without_majority,
    });
    let response = client.admin.block_user_agent(request).await?;
    report_block(
        response.get_ref(),
        &format!("user agent {:?}", text.as_str()),
        args,
        printer,
    )?;
    // Measure afterwards, so that the block takes effect at once. Denied requests are captured too.
    note(&match TrafficShare::measure(text, target).await {
        Ok(share) => share.to_string(),
        Err(failure) => format!("cannot measure the share of matching traffic: {failure}"),
    });
    Ok(())
}

fn report_block(
    response: &v1::WriteBlocksResponse,
    names: &str,
    args: &BlockArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let summary = match args.ttl {
        _ if response.unchanged => format!("already blocked {names} for longer"),
        Expiry(Some(ttl)) => format!("blocked {names} for {}", format_seconds(ttl.as_secs())),
        Expiry(None) => format!("blocked {names} indefinitely"),
    };
    let heading = "these longer blocks stay in effect";
    report_write(response, &summary, heading, &args.write, printer)
}

async fn unblock_user_agent(
    text: &UserAgentText,
    write: &BasicWriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::UnblockUserAgentRequest {
        text: text.to_string(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = client.admin.unblock_user_agent(request).await?.into_inner();
    let action = if response.unchanged {
        "found no block of"
    } else {
        "unblocked"
    };
    report_write(
        &response,
        &format!("{action} user agent {:?}", text.as_str()),
        "",
        write,
        printer,
    )
}

async fn unblock(args: &UnblockArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let write = &args.write;
    let mut client = Client::connect(target).await?;
    let needs_selection = args.exact || args.owner.is_some();
    let (networks, selection) =
        request_fields(&args.networks, args.owner.as_deref(), needs_selection);
    let request = client.request(v1::UnblockNetworksRequest {
        networks,
        exact: selection,
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = client.admin.unblock_networks(request).await?.into_inner();
    let names = truncated_list(&cidr_strings(&args.networks));
    let owner = args
        .owner
        .as_ref()
        .map_or_else(String::new, |owner| format!(" with owner {owner}"));
    let is_fully_unblocked = response.remaining.is_empty();
    let summary = match (is_fully_unblocked, response.unchanged) {
        (true, true) => format!("already unblocked {names}"),
        (true, false) => format!("unblocked {names}"),
        (false, true) => format!("found no block of {names}{owner}"),
        (false, false) => format!("removed the block of {names}{owner}"),
    };
    let heading = "these overlapping blocks stay in effect";
    report_write(&response, &summary, heading, write, printer)
}

/// Puts the CIDRs into exactly one of two request fields: the plain `networks` list, or a `BlockSelection`.
///
/// `--owner` and `--exact` need the `BlockSelection`.
fn request_fields(
    networks: &[NetworkArg],
    owner: Option<&str>,
    needs_selection: bool,
) -> (Vec<String>, Option<v1::BlockSelection>) {
    let networks = cidr_strings(networks);
    if !needs_selection {
        return (networks, None);
    }
    let owner = owner.unwrap_or_default().to_owned();
    (Vec::new(), Some(v1::BlockSelection { networks, owner }))
}

async fn list(target: &Target, printer: Printer) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::ListBlocksRequest::default());
    let list = into_message(client.admin.list_blocks(request).await)?;
    printer.print(&list, |list| format_blocklist(list, Timestamp::now()))
}

/// Formats the CIDRs. A single IPv6 address is widened to its /64, because one client usually controls the whole /64.
fn cidr_strings(entries: &[NetworkArg]) -> Vec<String> {
    let networks = entries.iter().flat_map(|entry| &entry.0);
    networks
        .map(|network| network.widen_to_client().to_string())
        .collect()
}

/// Returns the address of the user's SSH client, if any, so that the agent can prevent users from blocking themselves.
fn ssh_client_address() -> Option<IpAddr> {
    let connection = std::env::var("SSH_CONNECTION").ok()?;
    connection.split(' ').next()?.parse().ok()
}

/// Prints the nodes that have applied the write, and the blocks that remain in effect. Fails if no quorum has stored
/// the write, or if a live node has not applied it.
fn report_write(
    response: &v1::WriteBlocksResponse,
    summary: &str,
    remaining_heading: &str,
    write: &BasicWriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let (pending, applied): (Vec<_>, Vec<_>) = response
        .nodes
        .iter()
        .partition(|node| pending_reason(node, response).is_some());
    printer.print(response, |_| {
        let applied: Vec<_> = applied.iter().map(|node| node.node_id.clone()).collect();
        let outcome = match (applied.is_empty(), response.unchanged) {
            (_, true) => format!("{summary}; nothing was written"),
            (true, false) => format!("{summary}, but no load balancer has applied the change yet"),
            (false, false) => format!("{summary} on {}", truncated_list(&applied)),
        };
        match response.remaining.as_slice() {
            [] => outcome,
            remaining => format!(
                "{outcome}\n{remaining_heading}:\n{}",
                format_remaining(remaining, Timestamp::now())
            ),
        }
    })?;

    // A live node that has not applied the write makes the command fail. An unreachable node causes only a note.
    let describe = |node: &&v1::BlocksOnNode| {
        let reason = pending_reason(node, response).unwrap_or_default();
        format!("not applied on {}: {reason}", node.node_id)
    };
    let (live_pending, unreachable): (Vec<_>, Vec<_>) = pending.iter().partition(|node| node.live);
    unreachable.iter().for_each(|node| note(&describe(node)));
    if !response.committed {
        live_pending.iter().for_each(|node| note(&describe(node)));
        return check_commit(response, write.force_without_majority);
    }
    if live_pending.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = live_pending.iter().map(describe).collect();
    Err(Failure::new(Exit::Failed, lines.join("\n")))
}

/// Returns the reason why `node` has not applied the write, or `None` if the write is applied.
fn pending_reason(node: &v1::BlocksOnNode, response: &v1::WriteBlocksResponse) -> Option<String> {
    let parse_revision = |text: &str| text.parse::<hafleet_model::Revision>().ok();
    let written = response
        .revision
        .as_ref()
        .and_then(|info| parse_revision(&info.revision));
    match node.problem.as_str() {
        "" if parse_revision(&node.revision) >= written => None,
        "" => Some("the HAProxy update is pending".to_owned()),
        problem => Some(problem.to_owned()),
    }
}

/// Formats a table of the blocks that stay in effect. `remaining` has only the longest block of each network.
fn format_remaining(remaining: &[v1::BlockedNetwork], now: Timestamp) -> String {
    let rows = remaining.iter().take(MAX_REMAINING_SHOWN).map(|blocked| {
        let provenance = blocked.provenance.clone().unwrap_or_default();
        vec![
            (blocked.network.clone(), Tone::Warning),
            plain(format_author(&provenance.author, &blocked.owner)),
            plain(format_expiry_countdown(provenance.until.as_ref(), now)),
            plain(provenance.comment),
        ]
    });
    let rows: Vec<_> = rows.collect();
    let table = print::table(&["network", "blocked by", "until", "comment"], rows);
    match remaining.len().saturating_sub(MAX_REMAINING_SHOWN) {
        0 => table,
        more => format!("{table}\nand {more} more; see `hafleet block list`"),
    }
}

fn format_author(author: &str, owner: &str) -> String {
    match owner {
        "" => author.to_owned(),
        owner => format!("{author}, owner {owner}"),
    }
}

fn format_blocklist(list: &v1::ListBlocksResponse, now: Timestamp) -> String {
    let rows = list.networks.iter().flat_map(|blocked| {
        let row = |provenance: &Option<v1::Provenance>, owner: &str, denied: String| {
            let provenance = provenance.clone().unwrap_or_default();
            vec![
                (blocked.network.clone(), Tone::Warning),
                plain(format_author(&provenance.author, owner)),
                plain(format_timestamp(provenance.since.as_ref())),
                plain(format_expiry_countdown(provenance.until.as_ref(), now)),
                plain(denied),
                plain(provenance.comment),
            ]
        };
        // A network has one row for its longest block, then one for each shorter block. Denied requests are counted
        // per network, so only the first row shows them.
        let denied = blocked.refused.to_string();
        let mut rows = vec![row(&blocked.provenance, &blocked.owner, denied)];
        let shorter = blocked.shorter.iter();
        rows.extend(shorter.map(|block| row(&block.provenance, &block.owner, String::new())));
        rows
    });
    let rows: Vec<_> = rows.collect();

    let mut parts = Vec::new();
    if !list.user_agents.is_empty() {
        let rows = list.user_agents.iter().map(|blocked| {
            let provenance = blocked.provenance.clone().unwrap_or_default();
            vec![
                (blocked.text.clone(), Tone::Warning),
                plain(provenance.author),
                plain(format_timestamp(provenance.since.as_ref())),
                plain(format_expiry_countdown(provenance.until.as_ref(), now)),
                plain(provenance.comment),
            ]
        });
        let header = ["user agent", "blocked by", "since", "until", "comment"];
        parts.push(print::table(&header, rows.collect::<Vec<_>>()));
    } else if rows.is_empty() {
        parts.push("no clients are blocked".to_owned());
    }
    if !rows.is_empty() {
        let header = [
            "network",
            "blocked by",
            "since",
            "until",
            "denied",
            "comment",
        ];
        parts.push(print::table(&header, rows));
        let since = list.nodes.iter().filter_map(|node| node.counted_since);
        if let Some(since) = since.max_by_key(|since| since.seconds) {
            let since = format_timestamp(Some(&since));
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
        let conflicts = list.conflicts.iter().map(|conflict| {
            let comment = print::sanitize_line(&conflict.comment);
            format!("  {} by {} ({comment})", conflict.revision, conflict.author)
        });
        let conflicts: Vec<_> = conflicts.collect();
        parts.push(format!(
            "these changes were lost in a write conflict and must be repeated:\n{}",
            conflicts.join("\n")
        ));
    }
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_an_older_revision_or_a_problem_are_pending() {
        let response = v1::WriteBlocksResponse {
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
        assert_eq!(pending_reason(&node("3.10", ""), &response), None);
        assert_eq!(pending_reason(&node("3.11", ""), &response), None);
        assert!(pending_reason(&node("3.9", ""), &response).is_some());
        assert!(pending_reason(&node("", ""), &response).is_some());
        assert_eq!(
            pending_reason(&node("3.10", "disk full"), &response).as_deref(),
            Some("disk full")
        );
    }

    #[test]
    fn list_shows_blocks_and_node_problems() {
        let list = v1::ListBlocksResponse {
            networks: vec![v1::BlockedNetwork {
                network: "203.0.113.7".into(),
                refused: 1204,
                ..Default::default()
            }],
            nodes: vec![v1::BlocksOnNode {
                node_id: "lb2".into(),
                problem: "agent is outdated".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let text = format_blocklist(&list, Timestamp::UNIX_EPOCH);
        for expected in ["203.0.113.7", "1204", "lb2: agent is outdated"] {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
    }
}
