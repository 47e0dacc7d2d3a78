//! Whether every node runs the newest spec with the newest endpoints.

use super::{counted, of_standing, of_verdicts};
use crate::answer::{Answer, Datum, Standing};
use crate::part::Asked;
use crate::v1::NodePart;

pub(super) fn answer(asked: &Asked) -> Answer {
    let newest = &asked.newest_revision;
    if newest.is_empty() {
        return Answer::unknown("", "no node has a spec yet");
    }
    let verdicts: Vec<_> = asked
        .parts
        .iter()
        .map(|part| part.verdict(judge(&part.message, newest, &asked.newest_endpoints)))
        .collect();
    let done = of_standing(&verdicts, Standing::Ok);
    let all = verdicts.len();
    let summary = if done == all {
        format!("revision {newest} is running on {}", counted(all as u64, "load balancer"))
    } else {
        format!("revision {newest} is running on {done} of {all} load balancers")
    };
    let figure = Datum {
        max: Some(i64::try_from(all).unwrap_or(i64::MAX)),
        ..Datum::count("converged", done)
    };
    of_verdicts(verdicts, summary, vec![figure])
}

fn judge(node: &NodePart, newest: &str, newest_endpoints: &str) -> (Standing, String) {
    if !node.apply_error.is_empty() {
        return (Standing::Critical, node.apply_error.clone());
    }
    if node.tries {
        let words = "running a canary spec; see `hafleet rollout`";
        return (Standing::Warning, words.to_owned());
    }
    let or_none = |revision: &str| {
        if revision.is_empty() {
            "no spec".to_owned()
        } else {
            revision.to_owned()
        }
    };
    if node.applied_revision != newest {
        let runs = or_none(&node.applied_revision);
        return (
            Standing::Warning,
            format!("running {runs}; the latest is {newest}"),
        );
    }
    let has_others =
        !node.applied_endpoints.is_empty() && node.applied_endpoints != newest_endpoints;
    if has_others {
        let has = &node.applied_endpoints;
        return (
            Standing::Warning,
            format!("running endpoints {has}; the latest are {newest_endpoints}"),
        );
    }
    (Standing::Ok, format!("running {newest}"))
}
