//! Validates a spec with each HAProxy version in the fleet. During an upgrade, nodes run several versions, which accept
//! different directives. Routing test results can differ too: since 2.8, a TLS bind without `alpn` offers HTTP/2.
//!
//! A template can also give nodes different configurations. Nodes with the same version and the same configuration form
//! a *group*, and one node validates the spec for its group.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok, try_join};
use hafleet_api::{Failure, failure};
use hafleet_cluster::Member;
use hafleet_dataplane::{RenderedSpec, SpecOrigin};
use hafleet_haproxy::Version;
use hafleet_kit::abridged;
use hafleet_model::NodeId;
use hafleet_model::report::{ApplyState, DataPlane};
use hafleet_model::spec::{Diagnostic, Diagnostics};
use hafleet_state::{Peer, PeerCallError, Permit};

use super::renderings::{Renderings, depends_on_node};
use super::{HaproxyReport, Validator};

/// The total time to wait for a verdict for one group, regardless of how many of its nodes are queried.
const GROUP_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the request is also sent to the next node of the same group.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
const MAX_NODES_PER_GROUP: usize = 3;
const MAX_LISTED_NODES: usize = 4;

#[derive(Clone, Copy)]
struct PeerRequest<'a> {
    spec: &'a str,
    without_tests: bool,
}

#[derive(Debug)]
struct GroupCheck {
    /// The version and its nodes, such as "HAProxy 3.4.7 on lb2".
    label: String,
    verdict: Verdict,
}

#[derive(Debug)]
enum Verdict {
    /// HAProxy accepts the spec, with these warnings.
    Accepted(Vec<Diagnostic>),
    Rejected {
        errors: Vec<Diagnostic>,
        /// Whether the node is *behind*: it has also failed to apply the fleet's current spec.
        is_behind: bool,
    },
    /// No node returned a result. The string is the reason.
    Unavailable(String),
}

impl Validator {
    /// Validates the spec with the local HAProxy, and on one node of each other group.
    ///
    /// Fails if any group rejects the spec. In two cases, a peer's rejection is only a warning:
    ///
    /// - The spec is not new, but comes from the fleet's history (`SpecOrigin::Stored`).
    /// - The peer has also failed to apply the current spec.
    ///
    /// `permit` limits the concurrent validations on this node. It is released after the local check, without waiting
    /// for the other groups.
    pub(crate) async fn check_all_versions(
        &self,
        rendered: &RenderedSpec,
        spec: &str,
        origin: SpecOrigin,
        permit: Option<Permit>,
    ) -> Result<HaproxyReport, Failure> {
        let renderings = depends_on_node(&rendered.spec).then(|| self.renderings(rendered));
        let renderings = renderings.as_ref();
        let local_check = async {
            let report = self.check_with_haproxy(rendered, spec).await;
            drop(permit);
            report
        };
        let request = PeerRequest {
            spec,
            // A peer runs either all routing tests or none. It runs none if even just the teams' tests must be skipped.
            without_tests: !rendered.enforces_tests || origin.skips_team_tests(),
        };
        // A witness is a node without HAProxy, so it delegates `local_check` to a peer. Only the report tells the
        // witness which peer that was, and thus which groups remain to be checked. Any other node knows its own
        // group, and runs all checks concurrently.
        let (mut report, mut other_checks) = match self.renderer.is_witness {
            true => {
                let report = local_check.await?;
                let other_checks = self
                    .check_other_groups(&report.node, renderings, request)
                    .await;
                (report, other_checks)
            }
            false => {
                let other_checks = self.check_other_groups(&self.fleet.node, renderings, request);
                try_join(local_check, other_checks.map(Ok)).await?
            }
        };
        // A peer's warnings include the routing rules that no test covers. Only `spec validate` should show those, and
        // it reads them from `report.untested`. Remove them from the warnings.
        for check in &mut other_checks {
            if let Verdict::Accepted(warnings) = &mut check.verdict {
                warnings.retain(|warning| !report.untested.contains(warning));
            }
        }
        let is_strict = origin != SpecOrigin::Stored;
        merge_checks(&mut report.warnings, other_checks, is_strict)?;
        Ok(report)
    }

    /// Sends `request` to one voting member of each group, except the group of `checked_node`. `renderings` is `None`
    /// if all nodes have the same configuration.
    async fn check_other_groups(
        &self,
        checked_node: &NodeId,
        renderings: Option<&Renderings>,
        request: PeerRequest<'_>,
    ) -> Vec<GroupCheck> {
        let view = self.fleet.view();
        let checked_version = view.member(checked_node).and_then(effective_version);
        let have_same_config =
            |a: &NodeId, b: &NodeId| renderings.is_none_or(|renderings| renderings.are_same(a, b));
        let mut groups: Vec<(Version, Vec<&Member>)> = Vec::new();
        let others = view
            .members
            .iter()
            .filter(|member| member.is_counted && !member.is_self);
        for member in others {
            let id = &member.report.id;
            let Some(version) = effective_version(member) else {
                continue;
            };
            if checked_version.is_none_or(|checked| checked == version)
                && have_same_config(id, checked_node)
            {
                continue;
            }
            let group = groups.iter_mut().find(|(other_version, nodes)| {
                let is_same = |other: &&Member| have_same_config(id, &other.report.id);
                *other_version == version && nodes.first().is_some_and(is_same)
            });
            match group {
                Some((_, nodes)) => nodes.push(member),
                None => groups.push((version, vec![member])),
            }
        }
        let groups = groups.into_iter();
        join_all(groups.map(|(version, nodes)| self.check_group(version, nodes, request))).await
    }

    /// Sends `request` to `nodes`, which all run `version`, at staggered times. The first verdict is used.
    async fn check_group(
        &self,
        version: Version,
        nodes: Vec<&Member>,
        request: PeerRequest<'_>,
    ) -> GroupCheck {
        let names = nodes.iter().map(|member| member.report.id.to_string());
        let names = abridged(names, MAX_LISTED_NODES);
        let unavailable = |reason: String| GroupCheck {
            label: format!("HAProxy {version} on {names}"),
            verdict: Verdict::Unavailable(reason),
        };
        let mut live: Vec<_> = nodes
            .into_iter()
            .filter(|member| member.liveness.is_live())
            .collect();
        if live.is_empty() {
            return unavailable("unreachable".to_owned());
        }

        // Query nodes that failed to apply the current spec last, because their rejection would only be a warning.
        live.sort_by_key(|member| has_failed_to_apply(member));
        let attempts = live.into_iter().take(MAX_NODES_PER_GROUP).zip(0..);
        let attempts = attempts.map(|(member, index)| {
            let attempt = async move {
                tokio::time::sleep(HEDGE_DELAY * index).await;
                let verdict = self.check_on_node(member, request).await?;
                let label = format!("HAProxy {version} on {}", member.report.id);
                Ok::<_, String>(GroupCheck { label, verdict })
            };
            attempt.boxed()
        });
        let attempts: Vec<_> = attempts.collect();
        match tokio::time::timeout(GROUP_CHECK_TIMEOUT, select_ok(attempts)).await {
            Ok(Ok((check, _))) => check,
            Ok(Err(reason)) => unavailable(reason),
            Err(_) => unavailable(format!(
                "no response within {} s",
                GROUP_CHECK_TIMEOUT.as_secs()
            )),
        }
    }

    /// Sends `request` to `member`. The error is the reason why the node gave no verdict.
    async fn check_on_node(
        &self,
        member: &Member,
        request: PeerRequest<'_>,
    ) -> Result<Verdict, String> {
        let unreachable = || "the node's agent is unreachable".to_owned();
        let peer = Peer::new(&self.fleet.cluster, &member.report.id);
        let peer = peer.map_err(|_| unreachable())?;
        let PeerRequest {
            spec,
            without_tests,
        } = request;
        match peer
            .check(spec, self.files.new_files(spec), without_tests)
            .await
        {
            Ok(warnings) => Ok(Verdict::Accepted(warnings)),
            Err(PeerCallError::Final(Failure::Remote(status))) => {
                match failure::diagnostics(&status) {
                    errors if errors.is_empty() => Err(status.message().to_owned()),
                    errors => Ok(Verdict::Rejected {
                        errors,
                        is_behind: has_failed_to_apply(member),
                    }),
                }
            }
            Err(PeerCallError::Final(failure)) => Err(failure.to_string()),
            Err(PeerCallError::Retryable(_)) => Err(unreachable()),
        }
    }
}

/// Returns the HAProxy version that `member` will run after its next reload.
fn effective_version(member: &Member) -> Option<Version> {
    let DataPlane {
        version,
        installed_version: installed,
        ..
    } = &member.report.data_plane;
    installed.as_ref().or(version.as_ref())?.parse().ok()
}

fn has_failed_to_apply(member: &Member) -> bool {
    matches!(member.report.apply, ApplyState::Failed { .. })
}

/// Adds the diagnostics of other groups to `warnings`. Omits a peer's warning if `warnings` already contains it.
///
/// # Errors
/// Fails if another group rejects the spec. A rejection is only a warning if `is_strict` is false, or if it comes
/// from a node that is *behind*. Such a node has failed to apply the current spec too, and must not block all changes.
fn merge_checks(
    warnings: &mut Vec<Diagnostic>,
    others: Vec<GroupCheck>,
    is_strict: bool,
) -> Result<(), Failure> {
    let mut errors = Vec::new();
    for GroupCheck { label, verdict } in others {
        let labelled = |suffix: &str, diagnostic: Diagnostic| Diagnostic {
            message: format!("{label}{suffix}: {}", diagnostic.message),
            ..diagnostic
        };
        match verdict {
            Verdict::Accepted(peer_warnings) => {
                let new_warnings = peer_warnings
                    .into_iter()
                    .filter(|warning| !warnings.contains(warning));
                let new_warnings: Vec<_> =
                    new_warnings.map(|warning| labelled("", warning)).collect();
                warnings.extend(new_warnings);
            }
            Verdict::Rejected {
                errors: rejections,
                is_behind,
            } => {
                let rejections = rejections
                    .into_iter()
                    .map(|error| labelled(" rejects the spec", error));
                match is_strict && !is_behind {
                    true => errors.extend(rejections),
                    false => warnings.extend(rejections),
                }
            }
            Verdict::Unavailable(reason) => {
                warnings.push(Diagnostic::new(
                    "",
                    format!("{label} did not validate the spec: {reason}"),
                ));
            }
        }
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Failure::InvalidSpec(Diagnostics(errors))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_of_other_versions_become_errors_or_warnings() {
        let error = || Diagnostic::new("frontends[0].raw[0]", "unknown keyword 'x'");
        let rejection = |is_behind| GroupCheck {
            label: "HAProxy 3.4.7 on lb2".to_owned(),
            verdict: Verdict::Rejected {
                errors: vec![error()],
                is_behind,
            },
        };
        let local_warnings = || vec![Diagnostic::new("", "known")];
        // In a strict check, a rejection by a node that is not behind is an error.
        let (is_behind, is_strict) = (false, true);
        let Err(Failure::InvalidSpec(errors)) =
            merge_checks(&mut local_warnings(), vec![rejection(is_behind)], is_strict)
        else {
            panic!("the rejection should be an error");
        };
        let message =
            "frontends[0].raw[0]: HAProxy 3.4.7 on lb2 rejects the spec: unknown keyword 'x'";
        assert_eq!(errors.to_string(), message);
        // The rejection is only a warning if the node is behind, or if the check is not strict.
        for (is_behind, is_strict) in [(true, true), (false, false)] {
            let mut warnings = local_warnings();
            merge_checks(&mut warnings, vec![rejection(is_behind)], is_strict).unwrap();
            assert_eq!(warnings[1].to_string(), message);
        }
        // A warning that the local HAProxy also reported is not repeated. An unavailable version adds a warning.
        let mut warnings = local_warnings();
        let others = [
            Verdict::Accepted([local_warnings(), vec![error()]].concat()),
            Verdict::Unavailable("unreachable".to_owned()),
        ];
        let others = others.map(|verdict| GroupCheck {
            label: "HAProxy 3.4.7 on lb2".to_owned(),
            verdict,
        });
        merge_checks(&mut warnings, others.into(), is_strict).unwrap();
        let messages: Vec<_> = warnings.iter().map(ToString::to_string).collect();
        let expected = [
            "known",
            "frontends[0].raw[0]: HAProxy 3.4.7 on lb2: unknown keyword 'x'",
            "HAProxy 3.4.7 on lb2 did not validate the spec: unreachable",
        ];
        assert_eq!(messages, expected);
    }
}
