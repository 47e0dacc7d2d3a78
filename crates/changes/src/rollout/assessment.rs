//! Assesses a committed change. A watch, a rollout's last wave and a plain `--wait` all use [`Rollouts::assess_change`].
//!
//! A change fails if a node rejects it, a backend goes down or is left without a source of servers, or the nodes'
//! traffic analyses find a regression. Later revisions do not end the assessment unless they overwrite the whole change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::endpoints::SourceId;
use hafleet_model::overrides::MaintenanceTarget;
use hafleet_model::report::{ApplyState, DataPlaneHealth, NodeReport};
use hafleet_model::rollout::{Conclusion, Verdict};
use hafleet_model::spec::{Backend, LoadedSpec};
use hafleet_model::watch::{ChangeOutcome, OutcomeKind};
use hafleet_model::{Endpoints, NodeId, Revision, Spec};
use hafleet_rollout::{ANALYSIS_TIMEOUT, Assessment, Outage, OutageCheck, Scope, combine};
use hafleet_state::Fleet;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Rollouts;
use super::analysis::scope;
use super::excuses::{Excuses, Expected};
use crate::commit::revert::{Change, overwritten_outcome};

/// How long the sources of a changed backend may take to list a server.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a node that has acquired a floating IP may take to resume its analysis. It polls HAProxy every 5 s.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a node may exceed [`ANALYSIS_TIMEOUT`] before its analysis counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_CACHED_CHECKS: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Depth {
    /// Only rejections and outages fail the change.
    Health,
    Traffic,
}

/// The state of the latest assessments. Losing it, for example with the leadership, only restarts their timers.
#[derive(Clone, Default)]
pub(crate) struct ChangeChecks(Arc<Mutex<BTreeMap<(Revision, Depth), ChangeCheck>>>);

#[derive(Clone)]
struct ChangeCheck {
    started_at: Instant,
    /// When all live nodes were first seen to run the change.
    applied_at: Option<Instant>,
    outages: OutageCheck,
    /// The backends that had servers and now depend on changed sources alone, with those sources.
    changed_sources: Vec<(String, Vec<SourceId>)>,
    excuses: Excuses,
    /// The newest revision that `excuses` and `is_overwritten` reflect.
    compared_with: Revision,
    is_overwritten: bool,
    /// Every placement of a floating IP that has been seen, and when the last new one appeared.
    placements: BTreeSet<(IpAddr, NodeId)>,
    takeover_at: Option<Instant>,
}

impl ChangeCheck {
    fn new(fleet: &Fleet, revision: Revision, depth: Depth) -> Result<Self, Failure> {
        let document = fleet.revision(Some(revision))?;
        let header = document.header();
        let loaded = fleet.specs.read(&document).map_err(Failure::InvalidSpec)?;
        // Without a readable parent, all backends count as added.
        let parent = header
            .parent
            .and_then(|parent| read_spec(fleet, parent.revision));
        let empty = Spec::default();
        let (before, after) = (
            parent.as_ref().map_or(&empty, |parent| &parent.spec),
            &loaded.spec,
        );
        let part_backends = header.changed_parts().map(|selected| {
            let changed = hafleet_model::spec::changed_parts(&before.parts, &after.parts);
            let is_changed = |id: &_| selected.contains(id) && changed.contains(id);
            let is_owned = |backend: &&Backend| backend.part.as_ref().is_some_and(is_changed);
            let owned = before
                .backends
                .iter()
                .chain(&after.backends)
                .filter(is_owned);
            owned.map(|backend| backend.name.clone()).collect()
        });
        let watch_added = part_backends.is_some() && depth != Depth::Health;
        Ok(Self {
            started_at: Instant::now(),
            applied_at: None,
            outages: OutageCheck::between(before, after, watch_added),
            changed_sources: changed_sources(
                before,
                after,
                &fleet.endpoints.newest().readable.endpoints,
            ),
            excuses: Excuses {
                parent: header.parent.map(|parent| parent.revision),
                scope: Arc::new(
                    parent
                        .as_ref()
                        .map_or_else(Scope::global, |parent| scope(parent, &loaded)),
                ),
                part_backends,
                ..Excuses::default()
            },
            compared_with: revision,
            is_overwritten: false,
            placements: fleet.view().floating_ips().collect(),
            takeover_at: None,
        })
    }

    /// Takes the revisions after `revision` into account.
    fn compare_with_newest(&mut self, fleet: &Fleet, revision: Revision) -> Result<(), Failure> {
        let newest = fleet.revision(None)?;
        if newest.revision() <= self.compared_with {
            return Ok(());
        }
        let change = Change::load(fleet, revision);
        self.is_overwritten =
            change.is_ok_and(|change| change.is_overwritten_by(&fleet.specs, &newest));
        if let (Some(changed), Ok(current)) =
            (read_spec(fleet, revision), fleet.specs.read(&newest))
        {
            let (changed, current) = (&changed.spec, &current.spec);
            let team_backends = current
                .backends
                .iter()
                .filter(|backend| backend.part.is_some());
            let later = team_backends.filter(|backend| !changed.backends.contains(backend));
            self.excuses.later_backends = later.map(|backend| backend.name.clone()).collect();
            let team_frontends = current.teams.iter().map(|team| team.frontend.clone());
            self.excuses.team_frontends = team_frontends.collect();
            // Discovery stops reading a source that a later revision has removed.
            self.changed_sources.retain(|(name, ids)| {
                let mut backends = current.backends.iter();
                backends.any(|backend| {
                    backend.name == *name
                        && backend.servers.is_empty()
                        && SourceId::of_backend(current, backend) == *ids
                })
            });
        }
        self.compared_with = newest.revision();
        Ok(())
    }

    /// Checks that each changed backend has a server that its sources list. The removal guard and `keep_healthy` would
    /// hide a mistyped source until the analysis is over.
    fn assess_sources(&self, fleet: &Fleet) -> Option<Assessment> {
        let accept = &self.excuses.expected.accepted;
        let endpoints = fleet.endpoints.newest().readable.endpoints;
        let lists_servers = |id: &SourceId| {
            endpoints
                .sources
                .get(id)
                .is_some_and(|record| !record.servers.is_empty())
        };
        let mut backends = self.changed_sources.iter();
        let (backend, _) = backends
            .find(|(name, ids)| !accept.contains(name) && !ids.iter().any(lists_servers))?;
        Some(match self.started_at.elapsed() < SOURCE_TIMEOUT {
            true => Assessment::Pending(format!("waiting for the sources of {backend}")),
            false => Assessment::Done(Conclusion::failed(format!(
                "the changed sources of backend {backend} list no servers; see `hafleet source list`"
            ))),
        })
    }

    /// Postpones the verdict after a takeover, because the new holder may still report its analysis as finished.
    fn assess_takeovers(&mut self, view: &View) -> Option<Assessment> {
        for placement in view.floating_ips() {
            if self.placements.insert(placement) {
                self.takeover_at = Some(Instant::now());
            }
        }
        (self.takeover_at?.elapsed() < TAKEOVER_TIMEOUT)
            .then(|| Assessment::Pending("clients have just moved to another node".to_owned()))
    }

    fn assess_traffic(&self, view: &View, revision: Revision) -> Assessment {
        let analyses = balancers(view).filter_map(|report| report.analysis_for(revision));
        let alarms: Vec<_> = analyses.flat_map(|analysis| &analysis.alarms).collect();
        combine_analyses(view, revision, |names| {
            self.excuses.covers_alarm(names, &alarms)
        })
    }
}

impl Rollouts {
    /// Returns the current outcome of the change `revision`, which may be pending. Writes nothing.
    pub(crate) fn assess_change(
        &self,
        revision: Revision,
        depth: Depth,
        expected: Expected,
    ) -> Result<ChangeOutcome, Failure> {
        let key = (revision, depth);
        // Work on a copy, so that the lock is not held while specs are parsed.
        let cached = self.checks.0.lock().get(&key).cloned();
        let mut check =
            cached.map_or_else(|| ChangeCheck::new(&self.fleet, revision, depth), Ok)?;
        check.compare_with_newest(&self.fleet, revision)?;
        check.excuses.expected = expected;
        let maintenance = self.fleet.overrides.unexpired().maintenance.into_keys();
        let backends = maintenance.filter_map(|target| match target {
            MaintenanceTarget::Backend(backend) => Some(backend),
            MaintenanceTarget::Host(_) => None,
        });
        check.excuses.in_maintenance = backends.collect();
        let mut outcome = self.run_checks(&mut check, revision, depth);
        if let Ok(outcome) = &mut outcome
            && depth != Depth::Health
            && matches!(
                outcome.kind,
                OutcomeKind::Pending | OutcomeKind::Inconclusive
            )
        {
            // A takeover restarts the analysis.
            let started_at = check.applied_at.max(check.takeover_at);
            let elapsed = started_at.map(|at| at.elapsed()).unwrap_or_default();
            let view = self.fleet.view();
            let stalled = balancers(&view).filter(|report| has_stalled(report, revision, elapsed));
            outcome.stalled_nodes = stalled.map(|report| report.id.clone()).collect();
        }
        let mut checks = self.checks.0.lock();
        if checks.len() >= MAX_CACHED_CHECKS && !checks.contains_key(&key) {
            checks.pop_first();
        }
        checks.insert(key, check);
        outcome
    }

    fn run_checks(
        &self,
        check: &mut ChangeCheck,
        revision: Revision,
        depth: Depth,
    ) -> Result<ChangeOutcome, Failure> {
        let (fleet, view) = (&self.fleet, self.fleet.view());
        // A plain `--wait` asks only whether the nodes got as far as this revision.
        if check.is_overwritten && depth != Depth::Health {
            return overwritten_outcome(fleet, revision);
        }

        let applied = assess_progress(&view, revision, depth, &check.excuses);
        if applied.is_none() {
            check.applied_at.get_or_insert_with(Instant::now);
        }
        let applied_for = check.applied_at.map(|at| at.elapsed()).unwrap_or_default();
        let mut outages = outages(&view);
        outages.retain(|outage| !check.excuses.covers_outage(&outage.backend));
        let health = check.outages.observe(
            check.started_at.elapsed(),
            applied_for,
            &outages,
            &check.excuses.expected.down_before,
        );
        let mut assessments = Vec::from_iter(applied);
        assessments.push(health);
        if depth != Depth::Health {
            assessments.extend(check.assess_sources(fleet));
            assessments.extend(check.assess_takeovers(&view));
            assessments.push(check.assess_traffic(&view, revision));
        }

        // Any failure decides immediately. Otherwise all checks must finish, and the last one gives the verdict.
        let decisive = assessments
            .into_iter()
            .rev()
            .min_by_key(|assessment| match assessment {
                Assessment::Done(conclusion) if conclusion.verdict == Verdict::Failed => 0,
                Assessment::Pending(_) => 1,
                Assessment::Done(_) => 2,
            });
        Ok(match decisive {
            Some(Assessment::Pending(reason)) => ChangeOutcome::new(OutcomeKind::Pending, reason),
            Some(Assessment::Done(conclusion))
                if depth == Depth::Traffic && conclusion.verdict == Verdict::Passed =>
            {
                describe_partial_revert(fleet, revision)
                    .or_else(|| describe_unreverted(fleet, revision, &check.excuses.scope))
                    .map_or(conclusion, Conclusion::inconclusive)
                    .into()
            }
            Some(Assessment::Done(conclusion))
                if depth != Depth::Health || conclusion.verdict == Verdict::Failed =>
            {
                conclusion.into()
            }
            _ => ChangeOutcome::new(OutcomeKind::Applied, "no backend went down"),
        })
    }
}

/// Describes the revert, if any, that has removed from `revision` what it kept from an earlier change of the same spec,
/// part or feed. The traffic since that revert says nothing about `revision` as it was written.
fn describe_partial_revert(fleet: &Fleet, revision: Revision) -> Option<String> {
    let has_same_label = |earlier| {
        let changes = [earlier, revision].map(|revision| Change::load(fleet, revision));
        matches!(changes, [Ok(earlier), Ok(own)] if earlier.label() == own.label())
    };
    let overrides = fleet.overrides.newest().value;
    let record = overrides.watches.records.iter().find(|record| {
        record.revision < revision
            && record.outcome.reverted_by > Some(revision)
            && has_same_label(record.revision)
    })?;
    Some(format!(
        "it builds on revision {}, which has since failed and been reverted; see `hafleet spec diff {}`",
        record.revision, record.outcome.reverted_by?
    ))
}

/// If `revision` is a revert with `own_scope`, describes what it has left of the failed change, for example because a
/// later change overwrote it. The analysis of the revert omits that, so it cannot show that clients have recovered.
fn describe_unreverted(fleet: &Fleet, revision: Revision, own_scope: &Scope) -> Option<String> {
    let overrides = fleet.overrides.newest().value;
    let mut records = overrides.watches.records.iter();
    let failed = records.find(|record| record.outcome.reverted_by == Some(revision))?;
    let change = Change::load(fleet, failed.revision).ok();
    let specs = change.and_then(|change| change.specs(&fleet.specs));
    let failed_scope = specs.map_or_else(Scope::global, |(before, after)| scope(&before, &after));
    let omitted = failed_scope.omitted_by(own_scope)?;
    Some(format!(
        "revision {} also changed {omitted}, which the rollback has not restored",
        failed.revision
    ))
}

fn read_spec(fleet: &Fleet, revision: Revision) -> Option<Arc<LoadedSpec>> {
    let document = fleet.revision(Some(revision)).ok()?;
    fleet.specs.read(&document).ok()
}

/// Returns the reports of the live nodes that run the fleet's spec, as opposed to witnesses, canaries and nodes with a
/// local configuration.
fn balancers(view: &View) -> impl Iterator<Item = &NodeReport> {
    let reports = view.live().map(|member| &*member.report);
    reports.filter(|report| !report.is_witness && report.local_config.is_none())
}

/// Returns whether a live node cannot provide evidence about `revision`, although it has been analysing for `elapsed`.
fn has_stalled(report: &NodeReport, revision: Revision, elapsed: Duration) -> bool {
    let analysis = report.analysis_for(revision);
    let is_unfinished =
        analysis.is_some_and(|analysis| analysis.covers(revision) && analysis.conclusion.is_none());
    let is_overdue = elapsed > ANALYSIS_TIMEOUT + STALL_TIMEOUT;
    let is_down = report.data_plane.health == DataPlaneHealth::Down;
    // A node with an outdated report may have received clients since it finished.
    report.lacks_descriptors() || (is_unfinished && (is_overdue || is_down))
}

/// Combines the nodes' traffic analyses of `revision`. [`combine`] describes `is_exempt`.
pub(crate) fn combine_analyses(
    view: &View,
    revision: Revision,
    is_exempt: impl Fn(&[String]) -> bool,
) -> Assessment {
    let silent = view
        .members
        .iter()
        .filter(|member| !member.liveness.is_live());
    let mut silent = silent.map(|member| &*member.report);
    // The alarms of a finished analysis still count. After a partition, they can arrive before their node is live again.
    let has_alarms = |report: &&NodeReport| {
        report.analysis_for(revision).is_some_and(|analysis| {
            analysis.covers(revision)
                && analysis.conclusion.is_some()
                && !analysis.alarms.is_empty()
        })
    };
    let live = balancers(view);
    let analyses: Vec<_> = live
        .chain(silent.clone().filter(has_alarms))
        .map(|report| (&report.id, report.analysis_for(revision)))
        .collect();
    let assessment = combine(revision, &analyses, is_exempt);
    let verdict = match &assessment {
        Assessment::Done(conclusion) if conclusion.verdict != Verdict::Failed => conclusion.verdict,
        _ => return assessment,
    };
    // HAProxy keeps serving without its agent, so wait for a silent node that has clients and has not finished its
    // analysis. A pass on other nodes makes up for it, except for a floating IP, whose clients may use other services.
    let unfinished = silent.find(|report| {
        let analysis = report.analysis_for(revision);
        match analysis.filter(|analysis| analysis.covers(revision)) {
            Some(analysis) if analysis.conclusion.is_some() => false,
            Some(analysis) if analysis.load > 0 && verdict != Verdict::Passed => true,
            _ => {
                may_hold_vip(view, report)
                    || view.floating_ips().any(|(_, holder)| holder == report.id)
            }
        }
    });
    unfinished.map_or(assessment, |report| {
        Assessment::Pending(format!(
            "{} has clients, but its agent has stopped responding",
            report.id
        ))
    })
}

/// Returns whether a silent node last reported holding a VIP that still exists, and that no live node has taken over.
fn may_hold_vip(view: &View, silent: &NodeReport) -> bool {
    let mut held = silent.vips.iter().filter(|(_, owned)| owned.is_some());
    held.any(|(address, _)| {
        let standbys = view
            .live()
            .filter_map(|member| member.report.vips.get(address));
        let mut standbys = standbys.peekable();
        standbys.peek().is_some() && standbys.all(Option::is_none)
    })
}

/// Returns a failure if a node has rejected `revision`, and `None` once all nodes run it or a later revision.
fn assess_progress(
    view: &View,
    revision: Revision,
    depth: Depth,
    excuses: &Excuses,
) -> Option<Assessment> {
    let mut pending = None;
    for report in balancers(view) {
        let NodeReport { id, apply, .. } = report;
        match apply {
            _ if apply.running() >= Some(revision) => {}
            // Such an agent fails to apply any spec, which is no reason to revert this one.
            _ if depth == Depth::Traffic && report.lacks_descriptors() => {
                let reason = format!("waiting for {id}, whose agent lacks file descriptors");
                pending = Some(Assessment::Pending(reason));
            }
            ApplyState::Failed {
                revision: failed,
                error,
                running,
            } if *failed >= revision => {
                if !excuses.covers_rejection(*running) {
                    let reason = format!("{id} rejected it: {error}");
                    return Some(Assessment::Done(Conclusion::failed(reason)));
                }
            }
            _ => pending = Some(Assessment::Pending(format!("waiting for {id} to apply it"))),
        }
    }
    pending
}

/// Returns the backends that have no available server on some node.
fn outages(view: &View) -> Vec<Outage> {
    let serving = balancers(view).filter(|report| report.data_plane.health == DataPlaneHealth::Up);
    let outages = serving.flat_map(|report| {
        let degraded = report.degraded_backends.worst.iter();
        degraded.filter(|entry| entry.is_down).map(|entry| {
            let cause = match entry.cause.as_str() {
                "" => String::new(),
                cause => format!(" ({cause})"),
            };
            Outage {
                backend: entry.backend.clone(),
                description: format!("{} has no server up on {}{cause}", entry.backend, report.id),
            }
        })
    });
    outages.collect()
}

/// Returns the backends that had servers, and that get all their servers from changed sources in `after`.
fn changed_sources(
    before: &Spec,
    after: &Spec,
    endpoints: &Endpoints,
) -> Vec<(String, Vec<SourceId>)> {
    let discovered = after
        .backends
        .iter()
        .filter(|backend| backend.servers.is_empty() && !backend.sources.is_empty());
    let changed = discovered.filter_map(|backend| {
        let old = before
            .backends
            .iter()
            .find(|old| old.name == backend.name)?;
        let ids = SourceId::of_backend(after, backend);
        let had_servers = !old.servers.is_empty() || !endpoints.servers_of(before, old).is_empty();
        (had_servers && ids != SourceId::of_backend(before, old))
            .then(|| (backend.name.clone(), ids))
    });
    changed.collect()
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;
    use hafleet_cluster::{LeadershipStatus, Liveness, Member, Role};
    use hafleet_model::Term;
    use hafleet_model::report::{ChangeReport, NodeCondition, TrafficAlarm};

    use super::*;

    /// Returns a member that has finished its analysis of `revision` with `alarms`.
    fn member(
        id: &str,
        liveness: Liveness,
        revision: Revision,
        alarms: Vec<TrafficAlarm>,
    ) -> Member {
        let mut report = blank_report(id.parse().unwrap(), 1, ([192, 0, 2, 1], 7440).into());
        report.analysis = Some(ChangeReport {
            revision,
            previous: None,
            load: 1,
            conclusion: Some(Conclusion::inconclusive("finished".to_owned())),
            alarms,
        });
        Member {
            report: Arc::new(report),
            liveness,
            last_seen_ms: 0,
            is_self: false,
            link: None,
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        }
    }

    #[test]
    fn alarm_of_a_silent_node_fails_the_change() {
        let revision = Revision::new(Term(1), 2);
        let outage = TrafficAlarm {
            names: vec!["web".to_owned()],
            description: "all requests failed".to_owned(),
            is_attributable: true,
            is_outage: true,
        };
        let reason = "partitioned".to_owned();
        let view = View {
            members: vec![
                member("lb1", Liveness::Live, revision, Vec::new()),
                member("lb2", Liveness::Dead { reason }, revision, vec![outage]),
            ],
            unreached_seeds: Vec::new(),
            seed_shortfall: None,
            founding_seeds: Vec::new(),
            voting: hafleet_cluster::Voting::default(),
            foreign_nodes: Vec::new(),
            leadership: LeadershipStatus {
                role: Role::Leader(Term(1)),
                leader: None,
                term: Term(1),
            },
        };
        let verdict = |is_exempt| match combine_analyses(&view, revision, |_| is_exempt) {
            Assessment::Done(conclusion) => conclusion.verdict,
            Assessment::Pending(reason) => panic!("{reason}"),
        };
        assert_eq!(verdict(false), Verdict::Failed);
        assert_eq!(verdict(true), Verdict::Inconclusive);
    }

    #[test]
    fn analysis_stalls_if_overdue_or_without_access_to_haproxy() {
        let revision = Revision::new(Term(1), 2);
        let (early, late) = (Duration::from_secs(5), Duration::from_secs(60));
        let mut report = blank_report("lb1".parse().unwrap(), 1, ([192, 0, 2, 1], 7440).into());
        report.data_plane.health = DataPlaneHealth::Up;
        report.analysis = Some(ChangeReport {
            revision,
            previous: None,
            load: 1,
            conclusion: None,
            alarms: Vec::new(),
        });
        assert!(!has_stalled(&report, revision, early));
        assert!(has_stalled(&report, revision, late));
        report.data_plane.health = DataPlaneHealth::Down;
        assert!(has_stalled(&report, revision, early));

        let conclusion = Conclusion::inconclusive("no traffic".to_owned());
        report.analysis.as_mut().unwrap().conclusion = Some(conclusion);
        assert!(!has_stalled(&report, revision, late));
        report
            .conditions
            .insert(NodeCondition::DescriptorsExhausted, String::new());
        assert!(has_stalled(&report, revision, early));
    }
}
