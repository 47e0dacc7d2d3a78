//! The `converged` check: whether every node runs the latest spec and endpoints.

use super::{count_standing, from_verdicts, pluralize, unknown_answer};
use crate::answer::{Answer, Datum, Standing};
use crate::part::GatheredParts;
use crate::v1::NodePart;

pub(super) fn answer(gathered: &GatheredParts) -> Answer {
    let newest = &gathered.newest_revision;
    if newest.is_empty() {
        return unknown_answer("no node has a spec yet");
    }
    let verdicts: Vec<_> = gathered
        .parts
        .iter()
        .map(|part| part.verdict(evaluate(&part.message, newest, &gathered.newest_endpoints)))
        .collect();
    let converged = count_standing(&verdicts, Standing::Ok);
    let total = verdicts.len();
    let summary = if converged == total {
        format!(
            "revision {newest} is running on {}",
            pluralize(total as u64, "load balancer")
        )
    } else {
        format!("revision {newest} is running on {converged} of {total} load balancers")
    };
    let datum = Datum {
        max: Some(i64::try_from(total).unwrap_or(i64::MAX)),
        ..Datum::count("converged", converged)
    };
    from_verdicts(verdicts, summary, vec![datum])
}

fn evaluate(node: &NodePart, newest_revision: &str, newest_endpoints: &str) -> (Standing, String) {
    if !node.apply_error.is_empty() {
        return (Standing::Critical, node.apply_error.clone());
    }
    // The protobuf field `tries` means that the node is a canary, running a rollout's candidate spec.
    if node.tries {
        let message = "running a canary spec; see `hafleet rollout`";
        return (Standing::Warning, message.to_owned());
    }
    if node.applied_revision != newest_revision {
        let running = match node.applied_revision.as_str() {
            "" => "no spec",
            revision => revision,
        };
        return (
            Standing::Warning,
            format!("running {running}; the latest is {newest_revision}"),
        );
    }
    let has_stale_endpoints =
        !node.applied_endpoints.is_empty() && node.applied_endpoints != newest_endpoints;
    if has_stale_endpoints {
        let applied = &node.applied_endpoints;
        return (
            Standing::Warning,
            format!("running endpoints {applied}; the latest are {newest_endpoints}"),
        );
    }
    (Standing::Ok, format!("running {newest_revision}"))
}
