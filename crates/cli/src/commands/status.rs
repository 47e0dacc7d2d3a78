//! `hafleet status` and `hafleet node list`: shows the state of the fleet as seen by one agent.

use std::path::Path;

use hafleet_api::v1::{self, apply_status, haproxy_status, node_status};
use hafleet_kit::display;
use hafleet_model::report::STOPPED_REASON;
use tokio_stream::StreamExt as _;

use super::health;
use super::overrides::format_node_drain;
use super::spec::is_from_another_fleet;
use crate::client::{Client, into_message};
use crate::commands::args::StatusArgs;
use crate::failure::{Exit, Failure};
use crate::options::{AGENT_CONFIG_PATH, Target};
use crate::print::{self, Printer, Tone, plain};
use crate::times::format_timestamp;

/// The width of the labels, such as `leader`, that start the lines of the fleet summary.
const LABEL_WIDTH: usize = 8;
/// The hanging indent of the notes below the node table.
const NOTE_INDENT: usize = 2;
const SECONDS_PER_HOUR: i64 = 3_600;
const SECONDS_PER_DAY: i64 = 86_400;

pub(crate) async fn status(
    args: &StatusArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let connection = Client::connect(target).await;
    let mut client =
        connection.map_err(|failure| add_local_diagnosis(failure, Path::new(AGENT_CONFIG_PATH)))?;
    if !args.watch {
        let request = client.request(v1::GetStatusRequest {});
        let status = into_message(client.admin.get_status(request).await)?;
        return printer.print(&status, format_status);
    }
    let mut updates = into_message(client.admin.watch_status(v1::WatchStatusRequest {}).await)?;
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let update = tokio::select! {
            update = updates.next() => update,
            _ = &mut interrupted => return Ok(()),
        };
        match update {
            Some(status) => {
                // Clear the screen only if colours are enabled, because clearing also needs an ANSI escape sequence.
                if printer.is_human_readable() && print::has_colour() {
                    print::clear_screen()?;
                }
                if !printer.print_if_open(&status?, format_status)? {
                    return Ok(());
                }
                if printer.is_human_readable() {
                    print::line("\n")?;
                }
            }
            None => {
                return Err(Failure::new(
                    Exit::Unreachable,
                    "the agent closed the stream; run the command again",
                ));
            }
        }
    }
}

/// Adds an explanation to a connection error if the local agent is *standalone*. A standalone agent manages HAProxy
/// without the fleet, and cannot be queried. The explanation comes from a marker file that the agent writes.
fn add_local_diagnosis(failure: Failure, agent_config_path: &Path) -> Failure {
    let config = hafleet_agent::Config::load(agent_config_path).ok();
    let standalone = config.and_then(|config| hafleet_agent::StandaloneMarker::read(&config));
    match standalone.filter(|_| failure.exit == Exit::Unreachable) {
        Some(standalone) => Failure::new(
            failure.exit,
            format!(
                "{failure}\nthe local agent is managing HAProxy without the fleet: {}",
                standalone.reason
            ),
        ),
        None => failure,
    }
}

pub(crate) async fn list_nodes(target: &Target, printer: Printer) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::GetStatusRequest {});
    let status = into_message(client.admin.get_status(request).await)?;
    printer.print(&status.nodes, |nodes| node_table(nodes))
}

pub(super) fn format_status(status: &v1::FleetStatus) -> String {
    let leadership = status.leadership.clone().unwrap_or_default();
    let leader = match (leadership.leader.as_str(), leadership.reason.as_str()) {
        ("", "") => "none".to_owned(),
        ("", reason) => format!("none ({reason})"),
        (leader, _) => leader.to_owned(),
    };
    let spec = status.spec.as_ref().map_or_else(
        || "none; create one with `hafleet apply FILE`".to_owned(),
        |spec| {
            format!(
                "{} by {}{}",
                spec.revision,
                spec.author,
                comment_suffix(spec)
            )
        },
    );
    let members = status.nodes.iter().filter(|node| !node.removed);
    let live = members
        .clone()
        .filter(|node| node.liveness() == node_status::Liveness::Live)
        .count();
    // A seed is a peer address in the agent configuration. Each seed that was never reached counts as one more node.
    let unreached_seeds = status.unmet_seeds.len();
    let mut lines = vec![
        format!("leader  {leader}"),
        format!("spec    {spec}"),
        format!(
            "nodes   {live} of {} live; {}",
            members.count() + unreached_seeds,
            status.describe_quorum()
        ),
    ];
    if unreached_seeds > 0 {
        lines.push(format!(
            "seeds   never reached, but counted as nodes: {}",
            status.unmet_seeds.join(", ")
        ));
    }
    let blocks = [
        (status.blocked_networks, "CIDR"),
        (status.blocked_user_agents, "user agent"),
    ];
    let blocks = blocks.into_iter().filter(|(count, _)| *count > 0);
    let blocks =
        Vec::from_iter(blocks.map(|(count, noun)| hafleet_query::checks::pluralize(count, noun)));
    if !blocks.is_empty() {
        lines.push(format!(
            "blocks  {}; see `hafleet block list`",
            blocks.join(" and ")
        ));
    }
    lines.extend(status.addresses.iter().map(format_floating_ip));
    lines.extend(format_teams(&status.teams));
    lines.extend(format_removed_nodes(status));
    lines.extend(format_discovery(status));
    lines.extend(format_conflicts(status));
    let lines: Vec<_> = lines
        .iter()
        .map(|line| print::wrap(line, LABEL_WIDTH))
        .collect();
    let health_summary = health::format_health(status, print::terminal_width());
    let nodes = node_table(&status.nodes);
    format!("{health_summary}\n\n{}\n\n{nodes}", lines.join("\n"))
}

fn format_floating_ip(status: &v1::AddressStatus) -> String {
    let holders = status.holders.iter().map(|holder| {
        let since = format_timestamp(holder.since.as_ref());
        match holder.cause.as_str() {
            "" => format!("{} since {since}", holder.node_id),
            cause => format!(
                "{} since {since}: {}",
                holder.node_id,
                print::sanitize_line(cause)
            ),
        }
    });
    let holders = match holders.collect::<Vec<_>>().join("; ") {
        names if names.is_empty() => "is not held by any live load balancer".to_owned(),
        names => format!("is held by {names}"),
    };
    format!("address {} {holders}", status.address)
}

const MAX_LISTED_TEAMS: usize = 5;

/// Formats one line for each of the first few `teams`, and a final line with the number of remaining teams. The agent
/// lists the most recently changed teams first.
fn format_teams(teams: &[v1::TeamStatus]) -> Vec<String> {
    let mut lines: Vec<_> = teams
        .iter()
        .take(MAX_LISTED_TEAMS)
        .map(format_team)
        .collect();
    if let unlisted @ 1.. = teams.len().saturating_sub(MAX_LISTED_TEAMS) {
        lines.push(format!("team    {unlisted} more; see `hafleet part list`"));
    }
    lines
}

fn format_team(team: &v1::TeamStatus) -> String {
    // `team.backends` is the total number of backends. `team.first_backends` has the names of only the first few.
    let names = team.first_backends.join(", ");
    let backends = match (team.backends as usize).saturating_sub(team.first_backends.len()) {
        0 if names.is_empty() => "no backends".to_owned(),
        0 => names,
        more => format!("{names} and {more} more"),
    };
    let change = match team.changed_part.as_str() {
        "" => String::new(),
        part => {
            let time =
                (team.changed_at.as_ref()).map(|at| format!(" at {}", format_timestamp(Some(at))));
            format!(
                "; {part} changed by {}{}",
                team.changed_by,
                time.unwrap_or_default()
            )
        }
    };
    print::sanitize_line(&format!("team    {} owns {backends}{change}", team.name))
}

const MAX_LISTED_CONFLICTS: usize = 5;

/// Formats the spec revisions that lost a conflict, newest first. One line lists this fleet's revisions. A second line
/// lists the revisions that a joining node brought from another fleet.
fn format_conflicts(status: &v1::FleetStatus) -> Vec<String> {
    let (from_other_fleets, from_this_fleet): (Vec<_>, Vec<_>) = status
        .conflicts
        .iter()
        .partition(|conflict| is_from_another_fleet(conflict, status.spec.as_ref()));
    let from_this_fleet = format_revision_list(&from_this_fleet).map(|revisions| {
        format!(
            "lost    {revisions}, in conflict with the current spec; see `hafleet spec conflicts` \
             for details and next steps"
        )
    });
    let from_other_fleets = format_revision_list(&from_other_fleets).map(|revisions| {
        format!(
            "lost    {revisions}, from another fleet, brought by a node that joined this one; see \
             `hafleet spec conflicts` for details and next steps"
        )
    });
    from_this_fleet
        .into_iter()
        .chain(from_other_fleets)
        .collect()
}

fn format_revision_list(conflicts: &[&v1::RevisionInfo]) -> Option<String> {
    let revisions = conflicts.iter().map(|conflict| &conflict.revision);
    (!conflicts.is_empty()).then(|| hafleet_kit::abridged(revisions, MAX_LISTED_CONFLICTS))
}

const MAX_LISTED_REMOVED_NODES: usize = 5;

/// Formats the nodes that left or were removed, most recent first. Omits those that have rejoined since.
fn format_removed_nodes(status: &v1::FleetStatus) -> Option<String> {
    let has_rejoined =
        |removed: &&v1::RemovedNode| status.nodes.iter().any(|node| node.id == removed.node_id);
    let mut absent: Vec<_> = status
        .removed
        .iter()
        .filter(|removed| !has_rejoined(removed))
        .collect();
    let removed_at = |removed: &v1::RemovedNode| {
        let provenance = removed.provenance.as_ref();
        provenance
            .and_then(|provenance| provenance.since)
            .map_or(0, |since| since.seconds)
    };
    absent.sort_by_key(|removed| std::cmp::Reverse(removed_at(removed)));
    let entries = absent.iter().take(MAX_LISTED_REMOVED_NODES).map(|removed| {
        let provenance = removed.provenance.clone().unwrap_or_default();
        let at = format_timestamp(provenance.since.as_ref());
        format!(
            "{} ({} {at}, by {})",
            removed.node_id, removed.reason, provenance.author
        )
    });
    let mut entries: Vec<_> = entries.collect();
    let unlisted_count = absent.len().saturating_sub(MAX_LISTED_REMOVED_NODES);
    if unlisted_count > 0 {
        entries.push(format!("{unlisted_count} more"));
    }
    (!entries.is_empty()).then(|| format!("removed {}", entries.join(", ")))
}

/// Formats how many nodes have applied the latest discovered servers. Returns `None` before the first discovery result.
/// Witness nodes are not counted, because they only vote and run no HAProxy.
fn format_discovery(status: &v1::FleetStatus) -> Option<String> {
    let latest = &status.endpoints.as_ref()?.revision;
    let is_current = |node: &&v1::NodeStatus| {
        let state = node.endpoints.as_ref();
        state.is_some_and(|state| state.applied_revision == *latest)
    };
    let with_haproxy = status.nodes.iter().filter(|node| !node.witness);
    let current_count = with_haproxy.clone().filter(is_current).count();
    let total_count = with_haproxy.count();
    Some(format!(
        "sources the latest discovered servers are applied on {current_count} of {total_count} nodes"
    ))
}

fn comment_suffix(info: &v1::RevisionInfo) -> String {
    if info.comment.is_empty() {
        String::new()
    } else {
        format!(": {}", print::sanitize_line(&info.comment))
    }
}

pub(crate) fn node_table(nodes: &[v1::NodeStatus]) -> String {
    let rows = nodes.iter().map(node_row).collect();
    let table = print::table(
        &[
            "node",
            "address",
            "state",
            "haproxy",
            "pid",
            "spec",
            "last change",
            "cert expiry",
        ],
        rows,
    );
    let notes: Vec<_> = node_notes(nodes)
        .iter()
        .map(|note| print::wrap(note, NOTE_INDENT))
        .collect();
    let notes = notes.join("\n");
    if notes.is_empty() {
        table
    } else {
        format!("{table}\n\n{notes}")
    }
}

/// Returns the notes below the node table: problems, local configurations and drains.
fn node_notes(nodes: &[v1::NodeStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(nodes.iter().filter_map(node_problem));
    notes.extend(nodes.iter().filter_map(serving_problem));
    notes.extend(nodes.iter().filter_map(certificate_problem));
    notes.extend(nodes.iter().filter_map(clock_problem));
    notes.extend(nodes.iter().filter_map(fitness_problem));
    notes.extend(nodes.iter().filter_map(local_config_note));
    notes.extend(nodes.iter().filter_map(drain_note));
    notes
}

fn serving_problem(node: &v1::NodeStatus) -> Option<String> {
    let reason = print::sanitize_line(&node.cannot_serve);
    (!reason.is_empty()).then(|| format!("{}: cannot serve: {reason}", node.id))
}

/// Describes why the node would be unable to work as the leader. `node.unfit` is that reason, or empty.
fn fitness_problem(node: &v1::NodeStatus) -> Option<String> {
    (!node.unfit.is_empty()).then(|| format!("{}: unfit to lead: {}", node.id, node.unfit))
}

fn drain_note(node: &v1::NodeStatus) -> Option<String> {
    let drained = node.drained.as_ref()?;
    Some(format_node_drain(&node.id, drained))
}

/// Returns whether the node runs a rollout's candidate. The field `tries` is the candidate's digest, or empty.
fn is_canary(node: &v1::NodeStatus) -> bool {
    !node.tries.is_empty()
}

/// Describes the node's *local configuration*: a configuration that a user has set on that node alone, and that runs
/// instead of the fleet's spec.
fn local_config_note(node: &v1::NodeStatus) -> Option<String> {
    let config = node.own_configuration.as_ref()?;
    if is_canary(node) {
        // On a canary, `own_configuration` describes the candidate, not a local configuration.
        return None;
    }
    let (id, description) = (&node.id, describe_local_config(config));
    let error_suffix = match config.error.as_str() {
        "" => String::new(),
        error => format!("; HAProxy is not running it: {error}"),
    };
    Some(format!(
        "{id}: running {description}{error_suffix}; switch to the fleet's spec with `hafleet node follow-fleet {id}`"
    ))
}

pub(crate) fn describe_local_config(config: &v1::OwnConfiguration) -> String {
    let comment = match config.comment.as_str() {
        "" => String::new(),
        comment => format!(" ({})", print::sanitize_line(comment)),
    };
    let since = format_timestamp(config.since.as_ref());
    format!(
        "a local configuration, set by {} at {since}{comment}",
        config.author
    )
}

fn node_row(node: &v1::NodeStatus) -> Vec<(String, Tone)> {
    let pid = match node.haproxy.as_ref().map_or(0, |haproxy| haproxy.pid) {
        0 => "-".to_owned(),
        pid => pid.to_string(),
    };
    let last_change = node.apply.clone().unwrap_or_default().change;
    vec![
        plain(&node.id),
        plain(&node.address),
        state_cell(node),
        haproxy_cell(node),
        plain(pid),
        spec_cell(node),
        plain(last_change),
        certificate_cell(node),
    ]
}

fn state_cell(node: &v1::NodeStatus) -> (String, Tone) {
    let is_live = node.liveness() == node_status::Liveness::Live;
    let (mut label, mut tone) = match (is_live, node.leader) {
        (true, true) => ("leader".to_owned(), Tone::Good),
        (true, false) => ("live".to_owned(), Tone::Good),
        (false, _) => ("dead".to_owned(), Tone::Bad),
    };
    // `removed` marks a node that was removed from the fleet and has reconnected since. It does not count toward the
    // quorum until it is readmitted.
    if node.removed {
        label.push_str(", not in quorum yet");
        tone = Tone::Warning;
    } else if node.votes == Some(false) {
        label.push_str(", not voting");
    }
    if node.witness {
        label.push_str(", witness");
    }
    if is_live && node.drained.is_some() {
        label.push_str(", drained");
        tone = Tone::Warning;
    }
    (label, tone)
}

fn haproxy_cell(node: &v1::NodeStatus) -> (String, Tone) {
    if node.witness {
        return plain("-");
    }
    if node.liveness() != node_status::Liveness::Live {
        return ("?".to_owned(), Tone::Warning);
    }
    let haproxy = node.haproxy.clone().unwrap_or_default();
    // Strip the distribution's suffix, such as `-1+deb12u4`.
    let version = haproxy.version.split(['-', '+', '~']).next();
    let version = version.unwrap_or_default();
    match haproxy.health() {
        haproxy_status::Health::Up => (format!("up {version}"), Tone::Good),
        haproxy_status::Health::Down => (format!("down {version}"), Tone::Bad),
        _ => (format!("idle {version}"), Tone::Plain),
    }
}

fn spec_cell(node: &v1::NodeStatus) -> (String, Tone) {
    let apply = node.apply.clone().unwrap_or_default();
    match apply.state() {
        apply_status::State::Applied => (apply.revision.clone(), Tone::Good),
        apply_status::State::Applying => (format!("{} applying", apply.revision), Tone::Warning),
        apply_status::State::Failed => (format!("{} rejected", apply.revision), Tone::Bad),
        _ if is_canary(node) => ("canary".to_owned(), Tone::Warning),
        _ if node.own_configuration.is_some() => ("local".to_owned(), Tone::Warning),
        _ => ("-".to_owned(), Tone::Plain),
    }
}

fn certificate_cell(node: &v1::NodeStatus) -> (String, Tone) {
    let Some(certificate) = &node.certificate else {
        return ("?".to_owned(), Tone::Plain);
    };
    let seconds = seconds_left(certificate);
    let label = match seconds {
        ..=0 => "expired".to_owned(),
        _ if seconds < 2 * SECONDS_PER_DAY => format!("{} h", seconds / SECONDS_PER_HOUR),
        _ => format!("{} d", seconds / SECONDS_PER_DAY),
    };
    let expires_soon = certificate.ending;
    let tone = if !certificate.error.is_empty() {
        Tone::Bad
    } else if expires_soon {
        Tone::Warning
    } else {
        Tone::Good
    };
    (label, tone)
}

fn seconds_left(certificate: &v1::NodeCertificate) -> i64 {
    let expiry = certificate.not_after.as_ref().map_or(0, |at| at.seconds);
    expiry.saturating_sub(jiff::Timestamp::now().as_second())
}

fn certificate_problem(node: &v1::NodeStatus) -> Option<String> {
    let certificate = node.certificate.as_ref()?;
    if node.liveness() != node_status::Liveness::Live {
        return None;
    }
    if !certificate.error.is_empty() {
        return Some(format!("{}: certificate: {}", node.id, certificate.error));
    }
    let expiry = certificate.not_after.as_ref().map_or(0, |at| at.seconds);
    let expiry = jiff::Timestamp::from_second(expiry).unwrap_or_default();
    let expires_soon = certificate.ending;
    expires_soon.then(|| {
        format!(
            "{}: certificate expires at {expiry}, after which its connections will be rejected",
            node.id
        )
    })
}

fn clock_problem(node: &v1::NodeStatus) -> Option<String> {
    let seconds = node.clock_ahead.as_ref()?.seconds;
    let direction = if seconds < 0 { "behind" } else { "ahead of" };
    Some(format!(
        "{}: clock is {} {direction} the other nodes; synchronise it with NTP (chrony, systemd-timesyncd)",
        node.id,
        display::format_seconds(seconds.unsigned_abs())
    ))
}

fn node_problem(node: &v1::NodeStatus) -> Option<String> {
    if node.liveness() != node_status::Liveness::Live {
        return Some(match node.liveness_reason.as_str() {
            STOPPED_REASON => format!(
                "{}: agent was stopped; HAProxy may still be serving",
                node.id
            ),
            reason => format!("{}: dead: {reason}", node.id),
        });
    }
    let has_failed = |apply: &&v1::ApplyStatus| apply.state() == apply_status::State::Failed;
    match node.apply.as_ref().filter(has_failed) {
        Some(apply) => Some(format_rejection(node, apply)),
        None => endpoints_problem(node),
    }
}

fn endpoints_problem(node: &v1::NodeStatus) -> Option<String> {
    let endpoints = node.endpoints.as_ref();
    let endpoints = endpoints.filter(|endpoints| !endpoints.error.is_empty())?;
    Some(format!(
        "{}: keeping the previous discovered servers: {}",
        node.id, endpoints.error
    ))
}

fn format_rejection(node: &v1::NodeStatus, apply: &v1::ApplyStatus) -> String {
    let running = match apply.running_revision.as_str() {
        "" => "no revision is running on this node".to_owned(),
        running => format!("still running {running}"),
    };
    format!(
        "{}: rejected {}: {}; {running}",
        node.id, apply.revision, apply.error
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_with_conflicts(count: u32) -> v1::FleetStatus {
        let conflicts = (1..=count).rev().map(|number| v1::RevisionInfo {
            revision: format!("3.{number}"),
            ..v1::RevisionInfo::default()
        });
        v1::FleetStatus {
            conflicts: conflicts.collect(),
            ..v1::FleetStatus::default()
        }
    }

    #[test]
    fn only_newest_conflicts_are_listed() {
        assert!(format_conflicts(&status_with_conflicts(0)).is_empty());
        let few = format_conflicts(&status_with_conflicts(2)).concat();
        assert!(few.starts_with("lost    3.2, 3.1, in conflict"), "{few}");
        let many = format_conflicts(&status_with_conflicts(246)).concat();
        let expected = "3.246, 3.245, 3.244, 3.243, 3.242 and 241 more, ";
        assert!(many.contains(expected), "{many}");
        assert!(many.contains("`hafleet spec conflicts`"), "{many}");
    }
}
