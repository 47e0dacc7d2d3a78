//! A spec that some load balancers run before the others: how they do beside them, and what becomes of it.

use std::time::Duration;

use hafleet_api::v1::{self, RolloutTraffic};
use hafleet_identity::Role;
use maud::{Markup, html};
use tokio::time::timeout;

use crate::change::running;
use crate::page::{Question, View};
use crate::words;

/// How long the page waits for figures.
const PATIENCE: Duration = Duration::from_secs(1);

/// What is tried now, and the questions that its buttons open, as far as the person may do it.
pub(super) struct Tried {
    answer: v1::GetRolloutResponse,
    pub(super) questions: Vec<Question>,
}

impl Tried {
    pub(super) async fn of(view: &View<'_>) -> Self {
        let known = v1::GetRolloutResponse {
            rollout: view.seen.status.rollout.clone(),
            ..Default::default()
        };
        if known.rollout.is_none() {
            return Self {
                answer: known,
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
        // The leader alone compares, and there may be none.
        let asked = timeout(PATIENCE, view.session.fleet.ask(get)).await;
        let answer = asked.ok().and_then(Result::ok).unwrap_or(known);
        let questions = match &answer.rollout {
            Some(rollout) => questions(rollout, view),
            None => Vec::new(),
        };
        Self { answer, questions }
    }

    /// Both groups side by side; hidden where nothing is tried.
    pub(super) fn panel(&self) -> Markup {
        let rollout = self.answer.rollout.clone().unwrap_or_default();
        let by = rollout.provenance.clone().unwrap_or_default();
        let comparison = self.answer.comparison.clone().unwrap_or_default();
        let names = names(&rollout);
        html! {
            section.panel #rollout aria-labelledby="rollout-title" hidden[self.answer.rollout.is_none()] {
                header {
                    h2 #rollout-title { (running(&rollout)) " a canary spec" }
                    span.quiet {
                        "by " (by.author) @if !by.comment.is_empty() { ": " (by.comment) }
                        ", until " (words::time(by.until.as_ref()))
                    }
                    span.steps { @for question in &self.questions { (question.button()) } }
                }
                table {
                    thead { tr {
                        th scope="col" { "Metric" } th.num scope="col" { (names) } th.num scope="col" { "Baseline" }
                    } }
                    tbody { @for (name, here, there) in rows(&comparison) {
                        tr { th scope="row" { (name) } td.num { (here) } td.num { (there) } }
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

/// What may be done with it, by role.
fn questions(rollout: &v1::Rollout, view: &View<'_>) -> Vec<Question> {
    let has_waves = !rollout.waves.is_empty();
    let all = [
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
    let allowed = all
        .into_iter()
        .filter(|(fits, role, ..)| *fits && view.may(*role));
    let questions = allowed.map(|(_, _, way, word, effect)| Question {
        id: format!("rollout-{way}"),
        word: word.to_owned(),
        action: "rollout",
        fields: vec![("do", way.to_owned()), ("digest", rollout.digest.clone())],
        effect: html! { (effect) },
        lasts: false,
    });
    questions.collect()
}

/// How far it is; nothing where it waits for a person from the beginning.
fn waves(rollout: &v1::Rollout) -> String {
    let all = rollout.waves.len();
    if all == 0 {
        return String::new();
    }
    let waves = rollout.waves.join(", ");
    let next = match (rollout.waits.as_str(), &rollout.next) {
        ("", None) => String::new(),
        ("", next) => format!(" The next wave starts at {}.", words::time(next.as_ref())),
        (why, _) => format!(" Waiting: {why}."),
    };
    format!("Wave {} of {all} ({waves}).{next}", rollout.wave)
}

fn rows(comparison: &v1::RolloutComparison) -> [(&'static str, String, String); 4] {
    let sides = [comparison.nodes, comparison.others].map(Option::unwrap_or_default);
    let row = |name, of: fn(&RolloutTraffic) -> (u64, u64)| {
        let [here, there] = sides.each_ref().map(|side| match of(side) {
            (count, 0) => words::count(count),
            (count, all) => format!("{} ({})", words::count(count), percent(count, all)),
        });
        (name, here, there)
    };
    [
        row("Requests", |of| (of.requests, 0)),
        row("5xx responses", |of| (of.errors, of.requests)),
        row("4xx responses", |of| (of.refused, of.requests)),
        row("Failed connections", |of| {
            (of.failed_connections, of.connections)
        }),
    ]
}

/// `0.4 %`.
fn percent(count: u64, all: u64) -> String {
    let tenths = count.saturating_mul(1_000) / all;
    format!("{}.{} %", tenths / 10, tenths % 10)
}

fn verdict(
    rollout: &v1::Rollout,
    comparison: &v1::RolloutComparison,
    analysis: Option<&v1::TrafficAnalysis>,
) -> String {
    use v1::rollout_node::State;
    use v1::traffic_analysis::Verdict;
    let refused = rollout
        .nodes
        .iter()
        .find(|node| node.state() == State::Refused);
    if let Some(node) = refused {
        return format!("{} rejected the spec: {}", node.node_id, node.error);
    }
    let lasted = comparison.lasted.as_ref();
    let lasted = words::span(lasted.map_or(0, |lasted| lasted.seconds.unsigned_abs()));
    if !comparison.suspicion.is_empty() {
        let alarm = &comparison.suspicion;
        return format!("Rolled back until a retry confirms this alarm: {alarm}.");
    }
    match analysis.map(|analysis| (analysis.verdict(), &analysis.reason)) {
        Some((Verdict::Passed, reason)) => format!("Passed: {reason}."),
        Some((Verdict::Failed, reason)) => format!("Failed: {reason}."),
        Some((Verdict::Inconclusive, reason)) => format!("Inconclusive: {reason}."),
        Some((Verdict::Unspecified, _)) | None => {
            format!("Analysing traffic ({lasted} so far).")
        }
    }
}
