//! The spec: what it says, what a change would do on each node, and its history.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Extension;
use axum::response::{Html, IntoResponse, Redirect, Response};
use hafleet_api::v1;
use hafleet_identity::Role;
use hafleet_model::spec::Finding;
use http::StatusCode;
use maud::{Markup, html};

use super::draft::Draft;
use super::{earlier, route};
use crate::Session;
use crate::fields::{Fields, encoded};
use crate::fits;
use crate::fleet::Refused;
use crate::notice::Notice;
use crate::page::{Parts, Tab, View, frame};
use crate::visit::Visit;
use crate::words;

/// How many revisions are listed.
const HISTORY: u32 = 30;
/// Free lines below the text, for whoever has no script.
const FREE: usize = 8;

pub(crate) async fn page(view: &View<'_>, parts: &mut Parts) -> Result<(String, Markup), Refused> {
    let get = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.get_spec(v1::GetSpecRequest::default()).await
    };
    let has_spec = view.seen.status.spec.is_some();
    let newest = match has_spec {
        true => view.session.fleet.ask(get).await?,
        false => v1::GetSpecResponse::default(),
    };
    let draft = Draft {
        text: newest.spec,
        expect: newest.revision.unwrap_or_default().revision,
        ..Draft::default()
    };
    whole(view, parts, &draft).await
}

async fn whole(
    view: &View<'_>,
    parts: &mut Parts,
    draft: &Draft,
) -> Result<(String, Markup), Refused> {
    let request = v1::ListSpecHistoryRequest { limit: HISTORY };
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_spec_history(request).await
    };
    let history = view.session.fleet.ask(list).await?;
    let may_write = view.may(Role::Admin);
    let newest = view.seen.status.spec.clone().unwrap_or_default();
    let compared = earlier::compared(view, parts, &newest).await?;
    let route = route::asked(view).await;
    let title = match newest.revision.as_str() {
        "" => "The fleet has no spec yet".to_owned(),
        revision => format!("Spec {revision}"),
    };
    let by = html! { @if !newest.author.is_empty() { "by " b { (newest.author) } " at " (words::time(newest.written_at.as_ref())) @if !newest.comment.is_empty() { ": " (newest.comment) } } };
    let before =
        html! { @if may_write && !newest.parent.is_empty() { (roll_back(&newest.parent)) } };
    let body = html! {
        (parts.live("summary", super::title(&title, &[by, before])))
        @if let Some(compared) = compared { (compared) }
        form.columns.halves method="post" action="spec" {
            section.panel aria-labelledby="text-title" {
                header { h2 #text-title { "Editor" } " " @if may_write { button name="do" value="check" { "Check" } } }
                (findings(draft))
                div.editor { div {
                    (lines(draft))
                    textarea name="spec" rows=(draft.text.lines().count() + FREE) cols=(columns(&draft.text)) spellcheck="false" autocapitalize="off"
                        aria-label="Spec editor" aria-describedby="findings" readonly[!may_write] { "\n" (draft.text) }
                } }
            }
            div.stack {
                @if may_write { (fits::none()) }
                (difference(draft))
                (plan(draft))
                @if may_write { (apply(draft)) }
            }
        }
        @if !newest.revision.is_empty() { (route) }
        section.panel #history aria-labelledby="history-title" {
            header { h2 #history-title { "History" } }
            section.scroll tabindex="0" aria-label="Table of revisions" {
                table {
                    thead { tr {
                        th scope="col" { "Revision" } th scope="col" { "Time" } th.less scope="col" { "Author" }
                        th scope="col" { "Comment" } th scope="col" { span.skip { "Actions" } }
                    } }
                    (parts.live("revisions", revisions(&history, &newest.revision, may_write)))
                }
            }
        }
    };
    Ok((title, body))
}

/// Leads to the question whether to go back to `revision`, which says what that would do.
fn roll_back(revision: &str) -> Markup {
    html! { a.button href={ "spec?from=" (encoded(revision)) } { "Roll back to " (revision) "…" } }
}

fn revisions(history: &v1::ListSpecHistoryResponse, newest: &str, may_write: bool) -> Markup {
    html! {
        tbody #revisions {
            @for info in &history.revisions {
                tr {
                    th scope="row" { a href={ "spec?from=" (encoded(&info.revision)) } { (info.revision) } }
                    td { (words::time(info.written_at.as_ref())) }
                    td.less { (info.author) }
                    td { (info.comment) }
                    td.num {
                        @if info.revision == newest { span.quiet { "current" } } @else if may_write { (roll_back(&info.revision)) }
                    }
                }
            }
        }
    }
}

fn findings(draft: &Draft) -> Markup {
    html! {
        div.notice.is-bad #findings role="alert" hidden[!draft.is_wrong()] {
            div {
                @if !draft.refusal.is_empty() { p { (draft.refusal) } }
                @for finding in &draft.findings {
                    p { b { @match finding.line { Some(line) => { "Line " (line) } None => (finding.path) } ": " } (finding.message) }
                }
            }
        }
    }
}

/// How wide the longest line can be: letters beyond ASCII may take the room of two.
fn columns(text: &str) -> usize {
    let width = |letter| match letter {
        '\t' => 8,
        letter if char::is_ascii(&letter) => 1,
        _ => 2,
    };
    let lines = text.lines();
    let widths = lines.map(|line| line.chars().map(width).sum::<usize>());
    widths.max().unwrap_or_default() + 2
}

/// What lies under the text: a line for each of its own, with what is wrong there.
fn lines(draft: &Draft) -> Markup {
    let found: BTreeMap<u64, &Finding> = draft
        .findings
        .iter()
        .filter_map(|finding| Some((finding.line?, finding)))
        .collect();
    html! {
        pre #lines aria-hidden="true" {
            @for (number, line) in (1..).zip(draft.text.split('\n')) {
                @match found.get(&number) {
                    Some(finding) => { span.wrong { (line) b { (finding.message) } } }
                    None => { span {} }
                }
            }
        }
    }
}

fn difference(draft: &Draft) -> Markup {
    let (base, diff) = match &draft.plan {
        Some(plan) => (&plan.base_revision, plan.diff.as_str()),
        None => (&draft.expect, ""),
    };
    html! {
        section.panel #difference aria-labelledby="diff-title" {
            header { h2 #diff-title { "Changes from " (base) } }
            @if diff.is_empty() { p.quiet { "No changes." } } @else { (marked(diff)) }
        }
    }
}

pub(super) fn marked(diff: &str) -> Markup {
    html! {
        pre.diff tabindex="0" role="region" aria-label="Diff" {
            @for line in diff.lines() {
                @match line.as_bytes().first() {
                    Some(b'+') => { ins { (line) } }
                    Some(b'-') => { del { (line) } }
                    _ => { span { (line) } }
                }
            }
        }
    }
}

/// What each node would do; those with the same plan share a row.
fn plan(draft: &Draft) -> Markup {
    let mut alike: Vec<(&v1::NodePlan, Vec<&str>)> = Vec::new();
    for node in draft.plan.iter().flat_map(|plan| &plan.nodes) {
        let same = |known: &&mut (&v1::NodePlan, Vec<&str>)| {
            (
                &known.0.change,
                &known.0.reason,
                &known.0.error,
                &known.0.steps,
            ) == (&node.change, &node.reason, &node.error, &node.steps)
        };
        match alike.iter_mut().find(same) {
            Some((_, nodes)) => nodes.push(&node.node_id),
            None => alike.push((node, vec![&node.node_id])),
        }
    }
    html! {
        section.panel #plan aria-labelledby="plan-title" {
            header { h2 #plan-title { "Plan" } }
            @if alike.is_empty() { p.quiet { "The spec is unchanged or has not been checked yet." } }
            @else {
                table {
                    thead { tr { th scope="col" { "Node" } th scope="col" { "Change" } th scope="col" { "Reason" } } }
                    tbody {
                        @for (plan, nodes) in &alike {
                            tr {
                                th scope="row" { (words::names(nodes.iter().copied())) }
                                td { @match (plan.error.is_empty(), plan.change.as_str()) {
                                    (false, _) => span.state.is-bad { "rejected" },
                                    (true, "reload") => span.state.is-warn { "reload" },
                                    (true, change) => (change),
                                } }
                                td {
                                    (plan.reason) (plan.error)
                                    @if !plan.steps.is_empty() {
                                        details { summary { (words::some(plan.steps.len(), "step")) } ul { @for step in plan.steps.iter().take(50) { li { (step) } } } }
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn apply(draft: &Draft) -> Markup {
    html! {
        section.panel #apply aria-labelledby="apply-title" {
            header { h2 #apply-title { "Apply" } }
            p.fields {
                label.grow { "Comment " input name="comment" value=(draft.comment) placeholder="Reason (visible to other users)"; }
                @if !draft.expect.is_empty() {
                    button name="do" value="try" disabled[draft.is_wrong()] { "Start canary" }
                }
                button.do name="do" value="apply" disabled[draft.is_wrong()] { "Apply to all nodes" }
                input type="hidden" name="expect" value=(draft.expect);
            }
        }
    }
}

/// Checks or applies what a form has.
pub(crate) async fn write(Extension(visit): Extension<Arc<Visit>>, body: Bytes) -> Response {
    let session = &visit.session;
    let fields = Fields::read(&body);
    let mut draft = Draft::of(&fields, session).await;
    let mut notice = None;
    let way = fields.text("do");
    if way != "check" && !draft.is_wrong() {
        // Who began without a spec expects none, and a write that expects nothing replaces whatever is there.
        let base = draft.plan.as_ref().map(|plan| plan.base_revision.as_str());
        let first = base.filter(|base| draft.expect.is_empty() && !base.is_empty());
        let written = match first {
            Some(base) => Err(Refused {
                newest: base.parse().ok(),
                ..Refused::default()
            }),
            None if way == "try" => draft.try_out(session).await,
            None => draft.apply(session).await,
        };
        match written {
            Ok(notice) => {
                session.fleet.look_again().await;
                // What only some nodes run is told beside them.
                let page = match notice.revision {
                    Some(_) => "spec",
                    None => "fleet",
                };
                let id = session.notices.put(notice);
                return Redirect::to(&format!("{page}?done={id}")).into_response();
            }
            Err(refused) => match refused.newest {
                Some(newest) => {
                    let words = format!(
                        "another user applied {newest} while you were editing. The diff below is \
                         now against that revision. Check that it does not revert their changes, \
                         then apply again."
                    );
                    notice = Some(Notice::from(Refused::from(words)));
                    draft.expect = newest.to_string();
                }
                None => draft = draft.refused(refused),
            },
        }
    }
    session.fleet.look_again().await;
    let query = match notice {
        Some(notice) => format!("done={}", session.notices.put(notice)),
        None => String::new(),
    };
    let page = drafted(session, &Fields::read(query.as_bytes()), &draft).await;
    let status = match draft.is_wrong() {
        true => StatusCode::UNPROCESSABLE_ENTITY,
        false => StatusCode::OK,
    };
    (status, Html(frame(&visit, Tab::Spec, page))).into_response()
}

async fn drafted(
    session: &Session,
    query: &Fields,
    draft: &Draft,
) -> Result<crate::page::Page, Refused> {
    let seen = session.fleet.seen().await?;
    let view = View {
        session,
        seen: &seen,
        query,
    };
    let mut parts = Parts::default();
    let (title, content) = whole(&view, &mut parts, draft).await?;
    Ok(session.assemble(&view, parts, &title, &content))
}

/// The parts that speak of the text, while somebody writes it.
pub(crate) async fn check(Extension(session): Extension<Arc<Session>>, body: Bytes) -> Response {
    let draft = Draft::of(&Fields::read(&body), &session).await;
    let mut parts = vec![("findings", findings(&draft)), ("lines", lines(&draft))];
    if !draft.is_wrong() {
        parts.extend([("difference", difference(&draft)), ("plan", plan(&draft))]);
    }
    parts.push(("apply", apply(&draft)));
    let parts = parts.into_iter().map(|(id, part)| (id, part.into_string()));
    Json(parts.collect::<Vec<_>>()).into_response()
}
