//! What is wrong and what to do, what changed, and the nodes.

use std::collections::BTreeMap;

use hafleet_api::v1::{self, ServerState, node_status::Liveness, problem::Level};
use hafleet_identity::Role;
use maud::{Markup, html};
use pbjson_types::Timestamp;

use super::rollout::Tried;
use super::{curves, drain_question};
use crate::fields::encoded;
use crate::fleet::{Activities, Refused, Seen};
use crate::page::{Parts, View, dialogs, with_commands};
use crate::words;

/// How many problems are told in full.
const IN_FULL: usize = 5;
/// How many changes are told.
const EVENTS: u32 = 8;

pub(crate) async fn page(view: &View<'_>, parts: &mut Parts) -> Result<(String, Markup), Refused> {
    let recent = changes(view).await?;
    let tried = Tried::of(view).await;
    let seen = view.seen;
    let activity = view.session.fleet.activity(seen).await;
    let may_drain = view.may(Role::Operator);
    let asked = seen.status.nodes.iter().filter(|_| may_drain);
    let asked: Vec<_> = asked.map(|node| drain_question(node, seen)).collect();
    let body = html! {
        (parts.live("summary", summary(seen)))
        (parts.live("rollout", tried.panel()))
        div.columns.wide-left {
            (parts.live("problems", problems(seen, view.may(Role::Admin))))
            section.panel aria-labelledby="events-title" {
                header { h2 #events-title { "Recent changes" } " " a href="audit" { "View all" } }
                (parts.live("events", events(&recent)))
            }
        }
        (parts.live("addresses", addresses(&seen.status.addresses)))
        (parts.live("curves", curves::curves(activity.values(), jiff::Timestamp::now().as_second())))
        section.panel aria-labelledby="nodes-title" {
            header { h2 #nodes-title { "Nodes" } }
            section.scroll tabindex="0" aria-label="Table of nodes" {
                table {
                    thead { tr {
                        th scope="col" { "Node" } th scope="col" { "State" } th scope="col" { "Spec" }
                        th scope="col" class="less" { "HAProxy" }
                        th scope="col" class="num less" { "Connections" } th scope="col" class="num" { "Requests" }
                        th scope="col" class="num" { "Errors" }
                        th scope="col" { span.skip { "Actions" } }
                    } }
                    (parts.live("nodes", nodes(seen, &activity, may_drain)))
                }
            }
        }
        (dialogs(parts, asked.iter().chain(&tried.questions)))
    };
    Ok(("Fleet".to_owned(), body))
}

fn summary(seen: &Seen) -> Markup {
    let status = &seen.status;
    let of = |level: Level| {
        status
            .problems
            .iter()
            .filter(move |problem| problem.level() == level)
            .count()
    };
    let (critical, warnings) = (of(Level::Critical), of(Level::Warning));
    let words = match (critical, warnings) {
        (0, 0) => "No problems".to_owned(),
        (0, more) => format!("{}, no client impact", needing(more)),
        (some, 0) => format!("{} with client impact", words::some(some, "problem")),
        (some, more) => format!(
            "{} with client impact, {more} more without",
            words::some(some, "problem")
        ),
    };
    let counted = || status.nodes.iter().filter(|node| !node.removed);
    let live = counted()
        .filter(|node| node.liveness() == Liveness::Live)
        .count();
    let leadership = status.leadership.clone().unwrap_or_default();
    let spec = status.spec.as_ref();
    let runs = spec.map(|spec| {
        let nodes = status.nodes.iter().filter(|node| !node.witness);
        let running = |node: &&v1::NodeStatus| {
            node.apply
                .as_ref()
                .is_some_and(|apply| apply.running_revision == spec.revision)
        };
        (
            &spec.revision,
            nodes.clone().filter(running).count(),
            nodes.count(),
        )
    });
    super::title(
        &words,
        &[
            html! { b { (live) " of " (counted().count()) } " nodes live, quorum is " (status.majority) },
            match leadership.leader.as_str() {
                "" => html! { "no leader " (leadership.reason) },
                leader => html! { "leader " b { (leader) } ", term " (leadership.term) },
            },
            match runs {
                Some((revision, on, all)) => {
                    html! { "spec " b { (revision) } " runs on " (on) " of " (all) }
                }
                None => html! { "no spec yet: " a href="spec" { "create one" } },
            },
        ],
    )
}

fn needing(number: usize) -> String {
    match number {
        1 => "1 warning".to_owned(),
        more => format!("{more} warnings"),
    }
}

fn problems(seen: &Seen, may_go_back: bool) -> Markup {
    let all = seen.status.problems.iter();
    let mut all: Vec<_> = all
        .filter(|problem| problem.level() >= Level::Warning)
        .collect();
    all.sort_by_key(|problem| std::cmp::Reverse(problem.level()));
    html! {
        ol.panel #problems aria-label="Problems" hidden[all.is_empty()] {
            @for problem in all.iter().take(IN_FULL) {
                @let is_bad = problem.level() == Level::Critical;
                li.problem {
                    span.level.state.is-bad[is_bad].is-warn[!is_bad] { @if is_bad { "Critical" } @else { "Warning" } }
                    div {
                        h2 {
                            (problem.sentence)
                            @if let Some(span) = words::ago(problem.since.as_ref()) { " " small { "for " (span) } }
                        }
                        p { (problem.cause) }
                    }
                    div.steps { (step(problem, may_go_back)) }
                }
            }
            @if let Some(more) = all.get(IN_FULL..).filter(|more| !more.is_empty()) {
                li.more { (more.len()) " more: " (words::names(more.iter().map(|problem| problem.sentence.as_str()))) }
            }
        }
    }
}

/// What to do about a problem: a page where it can be done, or a command, or words.
fn step(problem: &v1::Problem, may_go_back: bool) -> Markup {
    let next = problem.next_step.as_str();
    let link = next.strip_prefix("hafleet ").and_then(|command| {
        let (first, rest) = command.split_once(' ').unwrap_or((command, ""));
        Some(match first {
            "servers" => (
                format!("backends?name={}", encoded(rest)),
                format!("Show {rest}"),
            ),
            "rollback" => {
                let revision = rest.split(' ').next().unwrap_or_default();
                let words = match may_go_back {
                    true => format!("Roll back to {revision}…"),
                    false => format!("Show changes since {revision}"),
                };
                (format!("spec?from={}", encoded(revision)), words)
            }
            "spec" | "apply" => ("spec".to_owned(), "Show the spec".to_owned()),
            "sources" => ("sources".to_owned(), "Show sources".to_owned()),
            "dns" => ("dns".to_owned(), "Show DNS".to_owned()),
            "certificate" => ("certificates".to_owned(), "Show certificates".to_owned()),
            _ => return None,
        })
    });
    match link {
        Some((path, words)) => html! { a.button href=(path) { (words) } },
        None if next.starts_with("hafleet ") => html! { code.command { (next) } },
        None => html! { p { (with_commands(next)) } },
    }
}

/// When, and what, as the fleet's documents have it.
async fn changes(view: &View<'_>) -> Result<Vec<(Timestamp, String)>, Refused> {
    let request = v1::ListSpecHistoryRequest { limit: EVENTS };
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_spec_history(request).await
    };
    let specs = view.session.fleet.ask(list).await?;
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_overrides(v1::ListOverridesRequest {}).await
    };
    let by_hand = view.session.fleet.ask(list).await?;
    let specs = specs.revisions.into_iter().filter_map(|info| {
        let words = told(
            &format!("Spec {}", info.revision),
            &info.author,
            &info.comment,
        );
        Some((info.written_at?, words))
    });
    let nodes = by_hand.nodes.into_iter().filter_map(|item| {
        let by = item.provenance?;
        Some((
            by.since?,
            told(
                &format!("{} drained", item.node_id),
                &by.author,
                &by.comment,
            ),
        ))
    });
    let servers = by_hand.servers.into_iter().filter_map(|item| {
        let state = match (item.state(), item.weight) {
            (ServerState::Drain, _) => "drained".to_owned(),
            (ServerState::Maint, _) => "in maintenance".to_owned(),
            (_, Some(weight)) => format!("set to weight {weight}"),
            _ => "ready".to_owned(),
        };
        let by = item.provenance?;
        let what = format!("{} in {} {state}", item.server, item.backend);
        Some((by.since?, told(&what, &by.author, &by.comment)))
    });
    let mut all: Vec<_> = specs.chain(nodes).chain(servers).collect();
    all.sort_by_key(|(at, _)| std::cmp::Reverse(at.seconds));
    all.truncate(usize::try_from(EVENTS).unwrap_or_default());
    Ok(all)
}

fn told(what: &str, author: &str, comment: &str) -> String {
    match comment {
        "" => format!("{what} by {author}"),
        comment => format!("{what} by {author}: {comment}"),
    }
}

fn events(changes: &[(Timestamp, String)]) -> Markup {
    html! {
        ol.events #events {
            @for (at, words) in changes { li { time { (words::time(Some(at))) } " " span { (words) } } }
        }
    }
}

/// Who has the addresses that move.
fn addresses(all: &[v1::AddressStatus]) -> Markup {
    html! {
        section.panel #addresses hidden[all.is_empty()] {
            header { h2 { "Floating IPs" } }
            ul.events {
                @for one in all { li {
                    b { (one.address) } " "
                    @for holder in &one.holders {
                        span { (holder.node_id) " since " time { (words::time(holder.since.as_ref())) } " " (holder.cause) " " }
                    }
                    @if one.holders.is_empty() { span.state.is-bad { "not held by any live node" } }
                } }
            }
        }
    }
}

fn nodes(seen: &Seen, activity: &Activities, may_drain: bool) -> Markup {
    let now = jiff::Timestamp::now().as_second();
    let latest = |id: &str| curves::latest(activity.get(id)?, now);
    let views: BTreeMap<_, _> = seen
        .overview
        .nodes
        .iter()
        .map(|node| (node.id.as_str(), node))
        .collect();
    html! {
        tbody #nodes {
            @for node in &seen.status.nodes {
                @let is_live = node.liveness() == Liveness::Live;
                @let apply = node.apply.clone().unwrap_or_default();
                tr {
                    th scope="row" { (node.id) }
                    td {
                        @if !is_live { span.state.is-warn { "dead" } " " (node.liveness_reason) }
                        @else if node.leader { "leader" } @else { "live" }
                        @if node.witness { ", witness" }
                        @if let Some(drained) = &node.drained { " " span.state.is-hand { "drained" } " by " (drained.author)
                            @if !drained.comment.is_empty() { ": " (drained.comment) } }
                    }
                    td {
                        (apply.running_revision)
                        @if !node.tries.is_empty() { span.state.is-hand { "canary" } }
                        @if !apply.error.is_empty() { " " span.state.is-bad { "rejected " (apply.revision) } " " (apply.error) }
                    }
                    td.less { (node.haproxy.as_ref().map(|haproxy| haproxy.version.as_str()).unwrap_or_default()) }
                    @match views.get(node.id.as_str()) {
                        Some(view) => {
                            td.num.less { (words::count(view.traffic.sessions)) }
                            @let done = latest(&node.id);
                            td.num { @match done { Some(done) => { (words::figure(done.requests)) small { "/s" } } None => "–" } }
                            td.num { @match done { Some(done) => { (words::figure(done.errors)) small { "/s" } } None => "–" } }
                        }
                        None => { td.num.less { "–" } td.num { "–" } td.num { "–" } }
                    }
                    td.num {
                        @if may_drain {
                            @if node.drained.is_some() {
                                (super::undrain(node))
                            } @else { (drain_question(node, seen).button()) }
                        }
                    }
                }
            }
        }
    }
}
