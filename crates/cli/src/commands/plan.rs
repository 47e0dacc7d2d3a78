//! `hafleet plan`: previews the changes that applying a spec would make.

use std::process::ExitCode;

use hafleet_api::v1;
use hafleet_kit::display;
use hafleet_model::spec::Diagnostic;

use super::adopt::discarded;
use super::client_impact::fetch_parsed_spec;
use super::write_output::{EXPOSURES, SIGN_IN_CHANGES, format_list, print_warnings};
use super::{directory_parts, part_change};
use crate::client::Client;
use crate::commands::args::PlanArgs;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};
use crate::spec_file::{SpecFile, with_file_contents};

/// With `--exit-code`, the exit status if the local spec differs from the fleet's spec. [`Exit`] already uses 1 to 4.
const EXIT_HAS_CHANGES: u8 = 5;

pub(crate) async fn run(
    args: &PlanArgs,
    target: &Target,
    printer: Printer,
) -> Result<ExitCode, Failure> {
    let allow_unvalidated = false;
    let (file, plan) = request_plan(args, target, allow_unvalidated).await?;
    printer.print(&plan, format_plan)?;
    print_warnings(&plan.warnings, &file);
    exit_code(args, &plan)
}

/// Reads the files in `args`, and requests a plan for them from the fleet.
///
/// The fleet validates some content, such as changed `raw` text, only for an admin. If another user submits such
/// content, the request fails. With `allow_unvalidated`, that user gets a plan that HAProxy has not validated instead.
pub(super) async fn request_plan(
    args: &PlanArgs,
    target: &Target,
    allow_unvalidated: bool,
) -> Result<(SpecFile, v1::PlanSpecResponse), Failure> {
    let mut file = SpecFile::read_input(&args.input)?;
    if file.selection.is_some() {
        let prune = args.input.prune.is_some();
        let plan = part_change::plan(&mut Client::connect(target).await?, &file, prune).await?;
        return Ok((file, plan));
    }

    let mut loaded = file.load()?;
    let files = file.read_referenced_files(&loaded)?;
    let mut client = Client::connect(target).await?;
    if file.inherit_fleet_settings(&mut client).await?.is_some() {
        // The file is a haproxy.cfg, which cannot express all settings of a spec. `inherit_fleet_settings` has copied
        // those settings from the fleet's spec into `file`, so parse it again.
        loaded = file.load()?;
    }
    let parts_warning = directory_parts::compare(&mut client, &mut file).await?;
    let proposed = with_file_contents(loaded.unmerged(), &files);

    let request = client.request(v1::PlanSpecRequest {
        spec: file.text.clone(),
        this_node_only: false,
        parts: file.part_texts(),
        with_parts: file.with_parts,
        allow_unvalidated,
        files,
    });
    let plan = client.admin.plan_spec(request).await;
    let mut plan = plan
        .map_err(|status| file.rpc_failure(&status))?
        .into_inner();

    // The CLI adds its own warnings: if the local parts differ from the fleet's parts, and if the new spec discards
    // configuration that the current spec has.
    plan.warnings.extend(parts_warning.map(whole_spec_warning));
    if let Some(base) = fetch_parsed_spec(&mut client, &plan.base_revision).await {
        let warnings = discarded::warnings(&base, &proposed).into_iter();
        plan.warnings.extend(warnings.map(whole_spec_warning));
    }
    Ok((file, plan))
}

fn whole_spec_warning(message: String) -> v1::Finding {
    Diagnostic::new("", message).into()
}

/// Returns the exit status for `plan`, or an error if a node would reject the spec.
pub(super) fn exit_code(args: &PlanArgs, plan: &v1::PlanSpecResponse) -> Result<ExitCode, Failure> {
    let rejecting_nodes = plan.nodes.iter().filter(|node| !node.error.is_empty());
    match rejecting_nodes.count() {
        0 if args.exit_code && !plan.diff.is_empty() => Ok(EXIT_HAS_CHANGES.into()),
        0 => Ok(ExitCode::SUCCESS),
        failed => Err(Failure::new(
            Exit::Failed,
            format!(
                "{failed} of {} nodes would reject the spec",
                plan.nodes.len()
            ),
        )),
    }
}

fn format_plan(plan: &v1::PlanSpecResponse) -> String {
    let certificate_orders = plan
        .orders
        .iter()
        .map(|order| format!("would order certificate {order}"));
    let rows = group_nodes(&plan.nodes, outcome_cells).into_iter();
    let rows =
        rows.map(|(cells, nodes)| [vec![plain(print::truncated_list(&nodes))], cells].concat());
    let waves = match plan.waves.as_slice() {
        [] => String::new(),
        waves => format!("would roll out in waves: {}", waves.join(", then ")),
    };
    let mut sections = vec![
        summary(plan),
        format_list("Removes parts", &plan.removed_parts),
        format_list(EXPOSURES, &plan.exposures),
        format_list(
            "Keeps parts that have no file (--prune removes them)",
            &plan.kept_parts,
        ),
        plan.diff.trim_end().to_owned(),
        format_list(SIGN_IN_CHANGES, &plan.sign_in_changes),
        certificate_orders.collect::<Vec<_>>().join("\n"),
        print::table(&["nodes", "change", "reason"], rows.collect()),
        reload_impact(plan).map_or_else(String::new, |impact| format!("The reload {impact}")),
        waves,
        format_steps(plan),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

/// Describes how many connections the reloads may close, as in "may close 3 open connections after 10 min".
pub(super) fn reload_impact(plan: &v1::PlanSpecResponse) -> Option<String> {
    let nodes = || plan.nodes.iter().filter(|node| node.open_connections > 0);
    let limits = nodes().filter_map(|node| node.hard_stop_after.as_ref());
    let limit = display::format_seconds(limits.map(|limit| limit.seconds).min()?.unsigned_abs());
    let connections = match nodes().map(|node| u64::from(node.open_connections)).sum() {
        1_u64 => "1 open connection".to_owned(),
        count => format!("{count} open connections"),
    };
    Some(format!(
        "may close {connections} after {limit} (hard_stop_after)"
    ))
}

/// Lists the planned steps. Nodes with identical steps share one list, and nodes without steps are omitted.
pub(super) fn format_steps(plan: &v1::PlanSpecResponse) -> String {
    let steps = group_nodes(&plan.nodes, |node| node.steps.clone()).into_iter();
    let steps = steps
        .filter(|(steps, _)| !steps.is_empty())
        .map(|(steps, nodes)| {
            format!(
                "{}:\n  {}",
                print::truncated_list(&nodes),
                steps.join("\n  ")
            )
        });
    steps.collect::<Vec<_>>().join("\n")
}

/// Summarises in one line whether the spec changes and which nodes change. The two are independent: a new YAML comment
/// changes the spec but no node, and an identical spec still changes a node that has drifted.
fn summary(plan: &v1::PlanSpecResponse) -> String {
    let spec = match (plan.base_revision.as_str(), plan.diff.is_empty()) {
        ("", _) => "the fleet has no spec yet".to_owned(),
        (base, true) => format!("the spec is identical to revision {base}"),
        (base, false) => format!("the spec differs from revision {base}"),
    };
    let actions = group_nodes(&plan.nodes, |node| match node.change.as_str() {
        _ if !node.error.is_empty() => "with errors".to_owned(),
        "nothing" => "unchanged".to_owned(),
        "runtime" => "to update at runtime".to_owned(),
        change => format!("to {change}"),
    });
    let counts = actions.iter().map(|(action, nodes)| match nodes.len() {
        1 => format!("1 node {action}"),
        count => format!("{count} nodes {action}"),
    });
    match counts.collect::<Vec<_>>().as_slice() {
        [] => format!("Plan: {spec}; no load balancer responded"),
        counts => format!("Plan: {spec}; {}", counts.join(", ")),
    }
}

/// Groups the nodes by `key_of`, and returns `(key, node IDs)` pairs in order of first appearance.
pub(super) fn group_nodes<K: PartialEq>(
    nodes: &[v1::NodePlan],
    key_of: impl Fn(&v1::NodePlan) -> K,
) -> Vec<(K, Vec<String>)> {
    let mut groups: Vec<(K, Vec<String>)> = Vec::new();
    for node in nodes {
        let key = key_of(node);
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, ids)) => ids.push(node.node_id.clone()),
            None => groups.push((key, vec![node.node_id.clone()])),
        }
    }
    groups
}

/// Returns the `change` and `reason` cells of a node.
fn outcome_cells(node: &v1::NodePlan) -> Vec<(String, Tone)> {
    if !node.error.is_empty() {
        return vec![("rejected".to_owned(), Tone::Bad), plain(&node.error)];
    }
    let tone = match node.change.as_str() {
        "nothing" | "runtime" => Tone::Good,
        _ => Tone::Warning,
    };
    vec![(node.change.clone(), tone), plain(change_reason(node))]
}

pub(super) fn change_reason(node: &v1::NodePlan) -> String {
    let port_conflicts = node
        .taken_ports
        .iter()
        .map(|conflict| conflict.message.as_str());
    let reasons: Vec<_> = [node.reason.as_str()]
        .into_iter()
        .chain(port_conflicts)
        .filter(|reason| !reason.is_empty())
        .collect();
    reasons.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, change: &str, steps: &[&str]) -> v1::NodePlan {
        v1::NodePlan {
            node_id: id.to_owned(),
            change: change.to_owned(),
            steps: steps.iter().map(|step| (*step).to_owned()).collect(),
            ..v1::NodePlan::default()
        }
    }

    fn plan(diff: &str, nodes: Vec<v1::NodePlan>) -> v1::PlanSpecResponse {
        v1::PlanSpecResponse {
            base_revision: "1.4".into(),
            diff: diff.to_owned(),
            nodes,
            ..v1::PlanSpecResponse::default()
        }
    }

    #[test]
    fn port_conflict_without_a_reason_has_no_leading_separator() {
        let mut node_plan = node("lb1", "start", &[]);
        node_plan.taken_ports.push(v1::Finding {
            message: "port 80 is in use".into(),
            ..v1::Finding::default()
        });
        assert_eq!(change_reason(&node_plan), "port 80 is in use");
        node_plan.reason = "new bind".into();
        assert_eq!(change_reason(&node_plan), "new bind; port 80 is in use");
    }

    #[test]
    fn only_nodes_with_equal_steps_are_grouped() {
        let nodes = vec![
            node("lb1", "runtime", &["add s3"]),
            node("lb2", "runtime", &["add s2", "add s3"]),
            node("lb3", "runtime", &["add s3"]),
        ];
        let text = format_plan(&plan("+s3", nodes));
        let summary = "Plan: the spec differs from revision 1.4; 3 nodes to update at runtime\n";
        assert!(text.starts_with(summary), "{text}");
        let steps = "lb1, lb3:\n  add s3\nlb2:\n  add s2\n  add s3";
        assert!(text.ends_with(steps), "{text}");
    }

    #[test]
    fn summary_reports_node_changes_even_if_spec_is_identical() {
        let failed = v1::NodePlan {
            error: "timed out".into(),
            ..node("lb3", "", &[])
        };
        let nodes = vec![
            node("lb1", "nothing", &[]),
            node("lb2", "reload", &[]),
            failed,
        ];
        assert_eq!(
            summary(&plan("", nodes)),
            "Plan: the spec is identical to revision 1.4; 1 node unchanged, 1 node to reload, 1 node with errors"
        );
    }
}
