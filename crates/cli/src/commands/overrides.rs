//! `hafleet overrides list`, and the output shared by all commands that write overrides.

use hafleet_api::v1;
use hafleet_kit::display::format_seconds;
use jiff::Timestamp;

use super::write_output::check_commit;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::BasicWriteArgs;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};
use crate::times::format_timestamp;

pub(crate) async fn run(target: &Target, printer: Printer) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::ListOverridesRequest {});
    let list = into_message(client.admin.list_overrides(request).await)?;
    printer.print(&list, |list| format_overrides(list, Timestamp::now()))
}

/// Prints the result of an override write. The line starts with `summary`, such as `lb1 is drained`. Fails if no quorum
/// has stored the write, unless the write was forced.
pub(crate) fn report_override_write(
    response: &v1::WriteOverrideResponse,
    summary: &str,
    write: &BasicWriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    printer.print(response, |response| format_write_result(response, summary))?;
    check_commit(response, write.force_without_majority)
}

fn format_write_result(response: &v1::WriteOverrideResponse, summary: &str) -> String {
    if response.unchanged && response.committed {
        return format!("{summary}; no change was needed");
    }
    let until = response.until.as_ref();
    let until = until.map(|until| format!(" until {}", format_timestamp(Some(until))));
    format!(
        "{summary}{}; stored by {} of {} nodes: {}",
        until.unwrap_or_default(),
        response.stored_by.len(),
        response.known_nodes,
        response.stored_by.join(", ")
    )
}

fn format_overrides(list: &v1::ListOverridesResponse, now: Timestamp) -> String {
    let nodes = list.nodes.iter().map(|node| {
        let setting = "drain".to_owned();
        row(&node.node_id, setting, node.provenance.as_ref(), now)
    });
    let servers = list.servers.iter().map(|server| {
        let path = format!("{}/{}", server.backend, server.server);
        row(
            &path,
            describe_override(server),
            server.provenance.as_ref(),
            now,
        )
    });
    let maintenance = list.maintenance.iter().map(|entry| {
        let setting = match entry
            .settings
            .clone()
            .unwrap_or_default()
            .except_networks
            .as_slice()
        {
            [] => "maintenance".to_owned(),
            networks => format!("maintenance, except {}", networks.join(", ")),
        };
        row(&entry.target, setting, entry.provenance.as_ref(), now)
    });
    let rows: Vec<_> = nodes.chain(servers).chain(maintenance).collect();
    let mut sections = Vec::new();
    if rows.is_empty() {
        sections.push("no overrides".to_owned());
    } else {
        let header = [
            "target", "override", "author", "since", "expires", "comment",
        ];
        sections.push(print::table(&header, rows));
    }
    let ineffective = describe_ineffective(list);
    if !ineffective.is_empty() {
        sections.push(ineffective.join("\n"));
    }
    if !list.conflicts.is_empty() {
        let lost = list.conflicts.iter().map(|conflict| {
            let (revision, comment) = (&conflict.revision, print::sanitize_line(&conflict.comment));
            format!("  {revision} by {} ({comment})", conflict.author)
        });
        let lost: Vec<_> = lost.collect();
        sections.push(format!(
            "lost in a conflict; set these overrides again:\n{}",
            lost.join("\n")
        ));
    }
    sections.join("\n\n")
}

/// Returns a line for each override that currently has no effect, with the reason.
fn describe_ineffective(list: &v1::ListOverridesResponse) -> Vec<String> {
    let nodes = list.nodes.iter().map(|node| {
        // `without_effect` holds the reason, and is empty if the override is in effect.
        let reason = node.without_effect.as_str();
        (node.node_id.clone(), reason)
    });
    let servers = list.servers.iter().map(|server| {
        let path = format!("{}/{}", server.backend, server.server);
        (path, server.without_effect.as_str())
    });
    let ineffective = nodes
        .chain(servers)
        .chain(
            list.maintenance
                .iter()
                .map(|entry| (entry.target.clone(), entry.without_effect.as_str())),
        )
        .filter(|(_, reason)| !reason.is_empty());
    ineffective
        .map(|(target, reason)| format!("{target}: without effect: {reason}"))
        .collect()
}

fn describe_override(server: &v1::ServerOverride) -> String {
    let state = match server.state() {
        v1::ServerState::Unspecified => None,
        v1::ServerState::Ready => Some("ready".to_owned()),
        v1::ServerState::Drain => Some("drain".to_owned()),
        v1::ServerState::Maint => Some("maint".to_owned()),
    };
    let weight = server.weight.map(|weight| format!("weight {weight}"));
    let settings: Vec<_> = state.into_iter().chain(weight).collect();
    settings.join(", ")
}

fn row(
    target: &str,
    setting: String,
    provenance: Option<&v1::Provenance>,
    now: Timestamp,
) -> Vec<(String, Tone)> {
    let provenance = provenance.cloned().unwrap_or_default();
    vec![
        plain(target),
        (setting, Tone::Warning),
        plain(provenance.author),
        plain(format_timestamp(provenance.since.as_ref())),
        plain(format_expiry_countdown(provenance.until.as_ref(), now)),
        plain(provenance.comment),
    ]
}

pub(super) fn format_expiry_countdown(
    until: Option<&pbjson_types::Timestamp>,
    now: Timestamp,
) -> String {
    let Some(until) = until else {
        return "never".to_owned();
    };
    let remaining = until.seconds.saturating_sub(now.as_second()).max(0);
    let remaining = format_seconds(remaining.unsigned_abs());
    format!("{} (in {remaining})", format_timestamp(Some(until)))
}

pub(crate) fn format_node_drain(node: &str, provenance: &v1::Provenance) -> String {
    let until = provenance.until.as_ref();
    let until = until.map(|until| format!(" until {}", format_timestamp(Some(until))));
    let comment = match provenance.comment.as_str() {
        "" => String::new(),
        text => format!(": {}", print::sanitize_line(text)),
    };
    format!(
        "{node}: drained by {}{}{comment}",
        provenance.author,
        until.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_shows_expiry_and_why_an_override_has_no_effect() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let provenance_expiring_in = |seconds: Option<i64>| v1::Provenance {
            author: "ada (admin)".into(),
            comment: "disks".into(),
            until: seconds.map(|seconds| pbjson_types::Timestamp {
                seconds: now.as_second() + seconds,
                nanos: 0,
            }),
            ..Default::default()
        };
        let list = v1::ListOverridesResponse {
            nodes: vec![v1::NodeOverride {
                node_id: "lb1".into(),
                provenance: Some(provenance_expiring_in(None)),
                ..Default::default()
            }],
            servers: vec![v1::ServerOverride {
                backend: "app".into(),
                server: "s1".into(),
                state: v1::ServerState::Maint.into(),
                weight: Some(7),
                provenance: Some(provenance_expiring_in(Some(600))),
                without_effect: "no such server".into(),
            }],
            ..Default::default()
        };
        let text = format_overrides(&list, now);
        for expected in [
            "lb1",
            "never",
            "app/s1",
            "maint, weight 7",
            "(in 10 min)",
            "disks",
            "app/s1: without effect: no such server",
        ] {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
        assert!(
            format_overrides(&v1::ListOverridesResponse::default(), now).contains("no overrides")
        );
        assert_eq!(
            format_node_drain("lb1", &provenance_expiring_in(None)),
            "lb1: drained by ada (admin): disks"
        );
    }
}
