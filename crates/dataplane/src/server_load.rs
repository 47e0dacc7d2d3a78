//! Limits the load that a large fleet's health checks put on the servers.
//!
//! Every load balancer checks every server, and a new HAProxy process checks all its servers within one second.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_model::spec::{Diagnostic, TimeSpan};
use hafleet_model::{Digest, Header, NodeId, Revision, Spec};

/// The highest rate of health checks per server that causes no warning.
const MAX_CHECKS_PER_SECOND: u32 = 100;
/// The largest number of load balancers that reload without a spread.
const MAX_SMALL_FLEET: u32 = 32;
/// The longest delay of a reload. It must be well within the time that a rollout's last wave allows for its analysis.
const MAX_SPREAD: Duration = Duration::from_secs(3);

/// Counts the members that run HAProxy. A drained node still checks the servers, and so does one whose agent is down.
pub(crate) fn count_load_balancers(view: &View) -> u32 {
    let members = view.members.iter();
    let count = members
        .filter(|member| member.is_counted && !member.report.is_witness)
        .count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Warns about backends whose servers get too many health checks from `nodes` load balancers. The admin's spec and each
/// part get at most one warning, for their shortest interval.
pub(crate) fn check_rate_warnings(spec: &Spec, nodes: u32) -> Vec<Diagnostic> {
    let min_interval = TimeSpan::from_millis(nodes.saturating_mul(1_000) / MAX_CHECKS_PER_SECOND);
    let mut by_part = BTreeMap::<_, Vec<_>>::new();
    for (index, backend) in spec.backends.iter().enumerate() {
        if let Some(check) = &backend.health_check
            && check.interval < min_interval
        {
            by_part
                .entry(&backend.part)
                .or_default()
                .push((check.interval.duration(), index));
        }
    }
    let warnings = by_part.into_values().filter_map(|backends| {
        let (interval, index) = backends.iter().min()?;
        let others = match backends.len() {
            1 => String::new(),
            count => format!(" ({count} backends have a shorter one)"),
        };
        let message = format!(
            "{nodes} load balancers send each server {} health checks per second; to stay within \
             {MAX_CHECKS_PER_SECOND}, use an interval of at least {min_interval}{others}",
            (u128::from(nodes) * 1_000).div_ceil(interval.as_millis().max(1)),
        );
        Some(Diagnostic::new(
            format!("backends[{index}].health_check.interval"),
            message,
        ))
    });
    warnings.collect()
}

/// Delays this node's reloads in a large fleet, so that the nodes do not all reload at the same time.
#[derive(Debug)]
pub(crate) struct ReloadSpread {
    /// The delay, which depends only on the node's ID.
    pub(crate) offset: Duration,
    pub(crate) max_small_fleet: u32,
}

impl ReloadSpread {
    pub(crate) fn new(node: &NodeId) -> Self {
        let hash = Digest::of(node.as_str().as_bytes()).prefix_u32();
        Self {
            offset: MAX_SPREAD * hash / u32::MAX,
            max_small_fleet: MAX_SMALL_FLEET,
        }
    }

    /// Returns for how long the reload from the `running` revision to `desired` waits, if it must wait.
    ///
    /// A reload waits only if it keeps the fleet's spec, or advances it by one revision that is not a rollback. A node
    /// that is further behind may have missed a rollback. Candidates and local configurations start and end on time.
    pub(crate) fn delay(
        &self,
        running: Option<Revision>,
        desired: &Header,
        nodes: u32,
    ) -> Option<Duration> {
        let running = running.filter(|running| *running != Revision::LOCAL)?;
        let is_next = desired
            .parent
            .is_some_and(|parent| parent.revision == running);
        let can_wait = running == desired.id.revision || (is_next && !desired.is_rollback());
        (can_wait && nodes > self.max_small_fleet).then_some(self.offset)
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::feed::{RevisionLabel, rollback_comment, stored_comment};
    use hafleet_model::{DocumentKind, RevisionId, Term};

    use super::*;

    #[test]
    fn warning_names_the_interval_that_avoids_it() {
        let warnings = |interval: &str, nodes| {
            let text = format!(
                "version: 1
backends:
  - {{name: unchecked}}
  - {{name: slow, health_check: {{type: tcp, interval: 5s}}}}
  - {{name: app, health_check: {{type: tcp, interval: {interval}}}}}"
            );
            check_rate_warnings(&hafleet_model::spec::load(&text).unwrap().spec, nodes)
        };
        let message = "500 load balancers send each server 250 health checks per second; to stay within 100, use an \
                       interval of at least 5s";
        let expected = Diagnostic::new("backends[2].health_check.interval", message);
        assert_eq!(warnings("2s", 500), [expected]);
        assert_eq!(warnings("5s", 500), []);
        assert_eq!(warnings("2s", 200), []);
        let both = warnings("2s", 501);
        assert!(
            both.len() == 1
                && both[0]
                    .message
                    .ends_with("5010ms (2 backends have a shorter one)"),
            "{both:?}"
        );
    }

    #[test]
    fn offsets_of_500_nodes_cover_the_spread_evenly() {
        let mut per_second = [0; 3];
        for number in 0..500 {
            let offset = ReloadSpread::new(&format!("lb{number}").parse().unwrap()).offset;
            per_second[usize::try_from(offset.as_secs()).unwrap()] += 1;
        }
        assert!(
            per_second.iter().all(|count| *count < 200),
            "{per_second:?}"
        );
    }

    #[test]
    fn only_ordinary_changes_in_large_fleets_are_delayed() {
        let [first, second, third] = [1, 2, 3].map(|sequence| Revision::new(Term(1), sequence));
        let is_delayed = |running, revision, comment: &str, nodes| {
            let digest = Digest::of(b"");
            let header = Header {
                kind: DocumentKind::Spec,
                id: RevisionId { revision, digest },
                parent: (revision == third).then_some(RevisionId {
                    revision: second,
                    digest,
                }),
                author: "ada".to_owned(),
                comment: comment.to_owned(),
                written_at_ms: 0,
                fleet_id: None,
                attachments: Vec::new(),
            };
            let spread = ReloadSpread::new(&"lb1".parse().unwrap());
            spread.delay(Some(running), &header, nodes).is_some()
        };
        assert!(is_delayed(second, third, "", 33));
        assert!(!is_delayed(second, third, "", 32));
        // Discovered servers can need a reload too.
        assert!(is_delayed(third, third, "roll back", 500));
        assert!(!is_delayed(first, third, "", 500));

        for label in [
            None,
            Some(RevisionLabel::Feed("list")),
            Some(RevisionLabel::Part("shop/*".parse().unwrap())),
        ] {
            for reason in ["", "errors [urgent] again"] {
                let comment = stored_comment(&rollback_comment(Some(first), reason), label.clone());
                assert!(!is_delayed(second, third, &comment, 500), "{comment}");
            }
        }
        let candidate = Revision::LOCAL;
        for (running, desired) in [
            (second, candidate),
            (candidate, candidate),
            (candidate, third),
        ] {
            assert!(!is_delayed(running, desired, "", 500));
        }
    }
}
