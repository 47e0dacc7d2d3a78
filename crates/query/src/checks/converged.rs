//! The `converged` check: whether every node runs the latest spec and endpoints.

use super::{count_with_status, from_verdicts, pluralize, unknown_result};
use crate::answer::{CheckResult, CheckStatus, Datum};
use crate::partial_result::GatheredResults;
use crate::v1::NodePart;

/// Computes the check's result. Each node gets a verdict, which is a status and a message.
pub(super) fn run(gathered: &GatheredResults) -> CheckResult {
    let newest = &gathered.newest_revision;
    if newest.is_empty() {
        return unknown_result("no node has a spec yet");
    }
    let verdicts: Vec<_> = gathered
        .partial_results
        .iter()
        .map(|partial| {
            partial.verdict(evaluate(
                &partial.message,
                newest,
                &gathered.newest_endpoints,
            ))
        })
        .collect();

    let converged = count_with_status(&verdicts, CheckStatus::Ok);
    let total = verdicts.len();
    let summary = if converged == total {
        format!(
            "revision {newest} is running on {}",
            pluralize(total as u64, "load balancer")
        )
    } else {
        format!("revision {newest} is running on {converged} of {total} load balancers")
    };
    let perfdata = Datum {
        max: Some(i64::try_from(total).unwrap_or(i64::MAX)),
        ..Datum::count("converged", converged)
    };
    from_verdicts(verdicts, summary, vec![perfdata])
}

fn evaluate(
    node: &NodePart,
    newest_revision: &str,
    newest_endpoints: &str,
) -> (CheckStatus, String) {
    if !node.apply_error.is_empty() {
        return (CheckStatus::Critical, node.apply_error.clone());
    }
    // The protobuf field `tries` means that the node is a canary, running a rollout's candidate spec.
    if node.tries {
        let message = "running a canary spec; see `hafleet rollout`";
        return (CheckStatus::Warning, message.to_owned());
    }
    if node.applied_revision != newest_revision {
        let message = match node.applied_revision.as_str() {
            // An empty revision does not imply that the node has no spec. The node may be in the middle of applying a
            // revision, for example just after a rollout has ended.
            "" => format!("not running {newest_revision} yet"),
            running => format!("running {running}; the latest is {newest_revision}"),
        };
        return (CheckStatus::Warning, message);
    }
    let has_stale_endpoints =
        !node.applied_endpoints.is_empty() && node.applied_endpoints != newest_endpoints;
    if has_stale_endpoints {
        let applied = &node.applied_endpoints;
        return (
            CheckStatus::Warning,
            format!("running endpoints {applied}; the latest are {newest_endpoints}"),
        );
    }
    (CheckStatus::Ok, format!("running {newest_revision}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_applied_revision_gets_a_warning() {
        let expected = (CheckStatus::Warning, "not running 1.4 yet".to_owned());
        assert_eq!(evaluate(&NodePart::default(), "1.4", ""), expected);
    }
}
