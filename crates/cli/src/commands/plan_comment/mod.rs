//! `hafleet plan --output markdown`: prints a plan as a comment for a pull request.

mod markdown;

use std::process::ExitCode;

use hafleet_api::v1;
use hafleet_model::Digest;
use hafleet_model::spec::Diagnostic;

use self::markdown::{MAX_OVERHEAD_BYTES, code, code_block, collapsed, list};
use super::plan::{
    change_reason, exit_code, format_steps, group_nodes, reload_impact, request_plan,
};
use crate::commands::args::PlanArgs;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, truncated_list};

/// GitHub accepts 65,536 characters per comment. This limit leaves room for a footer that the CI job may add.
const MAX_COMMENT_BYTES: usize = 64_000;

/// The size limit of each section except for the diff, which gets the remaining space.
const MAX_SECTION_BYTES: usize = 4_000;

/// Prints the plan as a comment. If planning fails, prints the failure as a comment instead, so that the CI job can
/// replace the outdated plan of an earlier commit.
pub(crate) async fn run(args: &PlanArgs, target: &Target) -> Result<ExitCode, Failure> {
    let paths = args
        .input
        .files
        .iter()
        .map(|path| path.display().to_string());
    let subject = paths.collect::<Vec<_>>().join(" ");
    // A CI job may have only the viewer role. If a viewer's spec changes `raw` text, the fleet does not validate that
    // spec with HAProxy. Accept an unvalidated plan, so that the comment still shows the diff.
    let allow_unvalidated = true;
    match request_plan(args, target, allow_unvalidated).await {
        Ok((file, plan)) => {
            let format_diagnostic = |diagnostic: &Diagnostic| file.format_diagnostic(diagnostic);
            print::line(&format_plan(&subject, &plan, format_diagnostic))?;
            exit_code(args, &plan)
        }
        Err(failure) => {
            print::line(&format_failure(&subject, &failure))?;
            Err(failure)
        }
    }
}

/// Returns the heading, preceded by an invisible HTML marker. A CI job uses the marker to find its earlier comment
/// about the same files. `subject` is the list of file paths that were passed to `hafleet plan`.
fn heading(subject: &str, outcome: &str) -> String {
    let (id, subject) = (Digest::of(subject.as_bytes()), code(subject));
    format!("<!-- hafleet plan {id} -->\n### Plan for {subject}: {outcome}")
}

fn format_failure(subject: &str, failure: &Failure) -> String {
    let outcome = match failure.exit {
        Exit::Invalid => "rejected",
        Exit::Failed | Exit::Refused | Exit::Unreachable => "could not be computed",
    };
    let max_bytes = MAX_COMMENT_BYTES / 2;
    let errors = code_block("text", &failure.to_string(), max_bytes);
    format!("{}\n\n{errors}", heading(subject, outcome))
}

fn format_plan(
    subject: &str,
    plan: &v1::PlanSpecResponse,
    format_diagnostic: impl Fn(&Diagnostic) -> String,
) -> String {
    let format_finding = |finding: &v1::Finding| code(&format_diagnostic(&finding.clone().into()));
    let warnings = plan.warnings.iter();
    // `plan.undoes` lists other users' changes that this spec would revert. Those entries get their own section, so
    // remove their duplicates from the warnings.
    let warnings = warnings.filter(|warning| !plan.undoes.contains(&warning.message));
    let sections = [
        heading(subject, outcome(plan)),
        section(
            "**Removes parts:**",
            plan.removed_parts.iter().map(|part| code(part)),
        ),
        section(
            "**Exposes:**",
            plan.exposures.iter().map(|exposure| code(exposure)),
        ),
        summary(plan),
        section(
            "**HAProxy did not validate this change.** Only an admin may submit this content to HAProxy, so it is first \
             validated when the change is applied:",
            plan.unvalidated.iter().map(format_finding),
        ),
        section(
            "**Undoes changes by other users:**",
            plan.undoes.iter().map(|undo| code(undo)),
        ),
        section(
            "**Sign-in changes:**",
            plan.sign_in_changes.iter().map(|change| code(change)),
        ),
        section(
            "**Keeps parts that have no file:**",
            plan.kept_parts.iter().map(|part| code(part)),
        ),
        section("**Nodes:**", node_outcomes(plan)),
        section(
            "**Rollout waves:**",
            plan.waves.iter().map(|wave| code(wave)),
        ),
        section(
            "**Certificates to order:**",
            plan.orders.iter().map(|order| code(order)),
        ),
        section("**Warnings:**", warnings.map(format_finding)),
        steps(plan),
    ];
    let sections: Vec<_> = sections
        .into_iter()
        .filter(|text| !text.is_empty())
        .collect();
    let comment = sections.join("\n\n");
    if plan.diff.is_empty() {
        return comment;
    }
    let remaining_bytes = MAX_COMMENT_BYTES.saturating_sub(comment.len() + MAX_OVERHEAD_BYTES);
    let diff = code_block("diff", &plan.diff, remaining_bytes);
    format!("{comment}\n\n{}", collapsed("Diff", &diff))
}

fn outcome(plan: &v1::PlanSpecResponse) -> &'static str {
    let changes_nodes = plan.nodes.iter().any(|node| node.change != "nothing");
    if plan.nodes.iter().any(|node| !node.error.is_empty()) {
        "rejected"
    } else if !plan.unvalidated.is_empty() {
        match plan.formatting_only {
            true => "only formatting or comments change; not validated by HAProxy",
            false => "not validated by HAProxy",
        }
    } else if plan.formatting_only {
        "only formatting or comments change"
    } else if !plan.diff.is_empty() {
        "changes"
    } else if changes_nodes {
        "no changes, but some nodes do not match the spec"
    } else if !plan.kept_parts.is_empty() {
        "no changes, but some parts have no file"
    } else {
        "no changes"
    }
}

fn summary(plan: &v1::PlanSpecResponse) -> String {
    let base = match plan.base_revision.as_str() {
        "" => "none; the fleet has no spec yet".to_owned(),
        revision => code(revision),
    };
    let nodes = plan.nodes.len();
    let reloading = plan.nodes.iter().filter(|node| node.change == "reload");
    let is_incomplete = nodes == 0 || plan.nodes.iter().any(|node| !node.error.is_empty());
    let reloads = match reloading.count() {
        0 if is_incomplete => "unknown".to_owned(),
        0 => "none".to_owned(),
        reloads => format!("**{reloads} of {nodes} nodes**"),
    };
    let tests = match plan.passed_tests {
        0 => "none ran".to_owned(),
        passed => format!("{passed} passed"),
    };
    let impact = reload_impact(plan).map_or_else(String::new, |impact| format!("; {impact}"));
    format!("- Base revision: {base}\n- Reloads: {reloads}{impact}\n- Routing tests: {tests}")
}

fn section(title: &str, items: impl Iterator<Item = String>) -> String {
    match list(items, MAX_SECTION_BYTES).as_str() {
        "" => String::new(),
        items => format!("{title}\n\n{items}"),
    }
}

/// Describes each group of nodes with the same change. Errors come first, so that the size limit does not hide them.
fn node_outcomes(plan: &v1::PlanSpecResponse) -> impl Iterator<Item = String> {
    let mut groups = group_nodes(&plan.nodes, |node| match node.change.as_str() {
        _ if !node.error.is_empty() => ("error", node.error.clone()),
        "nothing" => ("unchanged", change_reason(node)),
        "runtime" => ("runtime update", change_reason(node)),
        "reload" => ("reload", change_reason(node)),
        "start" => ("start", change_reason(node)),
        _ => ("other change", change_reason(node)),
    });
    groups.sort_by_key(|((change, _), _)| *change != "error");
    groups.into_iter().map(|((change, reason), nodes)| {
        let nodes = code(&truncated_list(&nodes));
        match reason.as_str() {
            "" => format!("{nodes}: {change}"),
            reason => format!("{nodes}: {change} ({})", code(reason)),
        }
    })
}

fn steps(plan: &v1::PlanSpecResponse) -> String {
    match format_steps(plan).as_str() {
        "" => String::new(),
        steps => collapsed("Steps", &code_block("text", steps, MAX_SECTION_BYTES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(plan: &v1::PlanSpecResponse) -> String {
        format_plan("fleet", plan, ToString::to_string)
    }

    /// Returns a plan that has `count` copies of `text` in every list.
    fn plan_with(text: &str, count: usize) -> v1::PlanSpecResponse {
        let texts = vec![text.to_owned(); count];
        let finding = v1::Finding::from(Diagnostic::new(text, format!("{text}!")));
        let node = |number| v1::NodePlan {
            node_id: text.to_owned(),
            change: text.to_owned(),
            reason: format!("{number}{text}"),
            steps: vec![text.to_owned()],
            ..v1::NodePlan::default()
        };
        v1::PlanSpecResponse {
            base_revision: text.to_owned(),
            diff: texts.join("\n"),
            nodes: (0..count).map(node).collect(),
            warnings: vec![finding.clone(); count],
            unvalidated: vec![finding; count],
            waves: texts.clone(),
            orders: texts.clone(),
            sign_in_changes: texts.clone(),
            exposures: texts.clone(),
            removed_parts: texts.clone(),
            kept_parts: texts.clone(),
            undoes: texts,
            ..v1::PlanSpecResponse::default()
        }
    }

    #[test]
    fn comment_fits_the_size_limit() {
        // Each text takes extra space: backticks need a longer code fence, control characters are escaped, and CJK
        // characters have several bytes.
        for text in ["`".repeat(5_000), "\u{1b}".repeat(100), "語".repeat(100)] {
            let comment = format(&plan_with(&text, 300));
            assert!(comment.len() <= MAX_COMMENT_BYTES, "{}", comment.len());
            assert!(comment.ends_with("for the full text.\n\n</details>"));
            let failure = Failure::invalid(vec![text.as_str(); 300].join("\n"));
            assert!(format_failure(&text, &failure).len() <= MAX_COMMENT_BYTES);
        }
    }

    #[test]
    fn every_field_is_shown_as_code() {
        // Outside a code span or block, `@all` would notify users. GitLab could run `/merge` at the start of a line.
        let comment = format(&plan_with("@all\n/merge", 2));
        assert!(!comment.contains("\n/"), "{comment}");
        // Splitting at the backticks yields prose and code alternately. Keep only the prose.
        let outside_blocks: String = comment.split("```").step_by(2).collect();
        let prose: String = outside_blocks.split('`').step_by(2).collect();
        assert!(!prose.contains('@'), "{prose}");
    }

    #[test]
    fn node_errors_are_never_reported_as_success() {
        let node = |change: &str, error: &str| v1::NodePlan {
            node_id: "lb".to_owned(),
            change: change.to_owned(),
            error: error.to_owned(),
            ..v1::NodePlan::default()
        };
        let comment = format(&v1::PlanSpecResponse {
            nodes: vec![node("nothing", ""), node("", "timed out")],
            ..v1::PlanSpecResponse::default()
        });
        let nodes = "- `lb`: error (`timed out`)\n- `lb`: unchanged";
        for expected in [": rejected\n", "Reloads: unknown", nodes] {
            assert!(comment.contains(expected), "{comment}");
        }
    }
}
