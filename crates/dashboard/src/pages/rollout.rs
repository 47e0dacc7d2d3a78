//! The panel on the Fleet page that compares a rollout's canaries with the baseline and offers its controls.

use std::time::Duration;

use hafleet_api::v1::{self, RolloutTraffic};
use hafleet_identity::Role;
use maud::{Markup, html};
use tokio::time::timeout;

use crate::change::running;
use crate::page::{Question, View};
use crate::words;

/// How long the page waits for the leader's traffic analysis.
const PATIENCE: Duration = Duration::from_secs(1);

/// The current rollout, and the confirmation dialogs for the actions that the user may take.
pub(super) struct Tried {
    answer: v1::GetRolloutResponse,
    pub(super) questions: Vec<Question>,
}

impl Tried {
    pub(super) async fn of(context: &View<'_>) -> Self {
        let fallback = v1::GetRolloutResponse {
            rollout: context.seen.status.rollout.clone(),
            ..Default::default()
        };
        if fallback.rollout.is_none() {
            return Self {
                answer: fallback,
                questions: Vec::new(),
            };
        }
        let request = v1::GetRolloutRequest {
            brief: true,
            ..Default::default()
        };
        let get = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.get_rollout(request).await
        };
        // Only the leader analyses traffic, and there may be no leader.
        let result = timeout(PATIENCE, context.session.fleet.ask(get)).await;
        let response = result.ok().and_then(Result::ok).unwrap_or(fallback);
        let confirmations = match &response.rollout {
            Some(rollout) => questions(rollout, context),
            None => Vec::new(),
        };
        Self { answer: response, questions: confirmations }
    }

    /// Renders the canaries' and the baseline's metrics side by side. The panel is hidden if there is no rollout.
    pub(super) fn panel(&self) -> Markup {
        let rollout = self.answer.rollout.clone().unwrap_or_default();
        let provenance = rollout.provenance.clone().unwrap_or_default();
        let comparison = self.answer.comparison.clone().unwrap_or_default();
        let canaries = names(&rollout);
        html! {
            section.panel #rollout aria-labelledby="rollout-title" hidden[self.answer.rollout.is_none()] {
                header {
                    h2 #rollout-title { (running(&rollout)) " a canary spec" }
                    span.quiet {
                        "by " (provenance.author) @if !provenance.comment.is_empty() { ": " (provenance.comment) }
                        ", until " (words::time(provenance.until.as_ref()))
                    }
                    span.steps { @for confirmation in &self.questions { (confirmation.button()) } }
                }
                table {
                    thead { tr {
                        th scope="col" { "Metric" } th.num scope="col" { (canaries) } th.num scope="col" { "Baseline" }
                    } }
                    tbody { @for (name, canary, baseline) in rows(&comparison) {
                        tr { th scope="row" { (name) } td.num { (canary) } td.num { (baseline) } }
                    } }
                }
                p { (verdict(&rollout, &comparison, self.answer.analysis.as_ref())) " " (waves(&rollout)) }
            }
        }
    }
}

fn names(rollout: &v1::Rollout) -> String {
    words::names(rollout.nodes.iter().map(|node| node.node_id.as_str()))
}

/// Returns the actions that apply to `rollout` and that the user's role permits.
fn questions(rollout: &v1::Rollout, context: &View<'_>) -> Vec<Question> {
    let has_waves = !rollout.waves.is_empty();
    let actions = [
        (
            has_waves && rollout.paused,
            Role::Admin,
            "resume",
            "Resume",
            "The rollout continues automatically.",
        ),
        (
            has_waves && !rollout.paused,
            Role::Operator,
            "pause",
            "Pause",
            "No further waves start, for up to one day. The current canaries keep the new spec.",
        ),
        (
            has_waves,
            Role::Admin,
            "next",
            "Start next wave",
            "The next wave starts immediately.",
        ),
        (
            true,
            Role::Admin,
            "all",
            "Promote",
            "The canary spec becomes the fleet's spec and is applied to all load balancers.",
        ),
        (
            true,
            Role::Operator,
            "abort",
            "Abort",
            "All load balancers return to the fleet's spec.",
        ),
    ];
    let allowed = actions
        .into_iter()
        .filter(|(applies, role, ..)| *applies && context.may(*role));
    let confirmations = allowed.map(|(_, _, action, label, effect)| Question {
        id: format!("rollout-{action}"),
        word: label.to_owned(),
        action: "rollout",
        fields: vec![("do", action.to_owned()), ("digest", rollout.digest.clone())],
        effect: html! { (effect) },
        lasts: false,
    });
    confirmations.collect()
}

/// Describes the current wave. Empty for a manual canary, which has no waves.
fn waves(rollout: &v1::Rollout) -> String {
    let total = rollout.waves.len();
    if total == 0 {
        return String::new();
    }
    let waves = rollout.waves.join(", ");
    let next = match (rollout.waits.as_str(), &rollout.next) {
        ("", None) => String::new(),
        ("", next) => format!(" The next wave starts at {}.", words::time(next.as_ref())),
        (reason, _) => format!(" Waiting: {reason}."),
    };
    format!("Wave {} of {total} ({waves}).{next}", rollout.wave)
}

fn rows(comparison: &v1::RolloutComparison) -> [(&'static str, String, String); 4] {
    let groups = [comparison.nodes, comparison.others].map(Option::unwrap_or_default);
    let row = |name, metric: fn(&RolloutTraffic) -> (u64, u64)| {
        let [canary, baseline] = groups.each_ref().map(|group| match metric(group) {
            (count, 0) => words::count(count),
            (count, total) => format!("{} ({})", words::count(count), percent(count, total)),
        });
        (name, canary, baseline)
    };
    [
        row("Requests", |traffic| (traffic.requests, 0)),
        row("5xx responses", |traffic| (traffic.errors, traffic.requests)),
        row("4xx responses", |traffic| (traffic.refused, traffic.requests)),
        row("Failed connections", |traffic| {
            (traffic.failed_connections, traffic.connections)
        }),
    ]
}

/// Formats `count` as a percentage of `total`: `0.4 %`.
fn percent(count: u64, total: u64) -> String {
    let tenths = count.saturating_mul(1_000) / total;
    format!("{}.{} %", tenths / 10, tenths % 10)
}

fn verdict(
    rollout: &v1::Rollout,
    comparison: &v1::RolloutComparison,
    analysis: Option<&v1::TrafficAnalysis>,
) -> String {
    use v1::rollout_node::State;
    use v1::traffic_analysis::Verdict;
    let rejecting_node = rollout
        .nodes
        .iter()
        .find(|node| node.state() == State::Refused);
    if let Some(node) = rejecting_node {
        return format!("{} rejected the spec: {}", node.node_id, node.error);
    }
    let elapsed = comparison.lasted.as_ref();
    let elapsed = words::span(elapsed.map_or(0, |elapsed| elapsed.seconds.unsigned_abs()));
    if !comparison.suspicion.is_empty() {
        let alarm = &comparison.suspicion;
        return format!("Rolled back until a retry confirms this alarm: {alarm}.");
    }
    match analysis.map(|analysis| (analysis.verdict(), &analysis.reason)) {
        Some((Verdict::Passed, reason)) => format!("Passed: {reason}."),
        Some((Verdict::Failed, reason)) => format!("Failed: {reason}."),
        Some((Verdict::Inconclusive, reason)) => format!("Inconclusive: {reason}."),
        Some((Verdict::Unspecified, _)) | None => {
            format!("Analysing traffic ({elapsed} so far).")
        }
    }
}
