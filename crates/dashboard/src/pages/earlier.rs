//! The spec against an earlier revision, and the way back to that.

use hafleet_api::v1;
use hafleet_identity::Role;
use hafleet_model::spec::{self, Spec};
use hafleet_query::losses;
use maud::{Markup, html};

use crate::Session;
use crate::fleet::Refused;
use crate::page::{Parts, View};
use crate::words;

/// What changed between the revision that the address asks for and `newest`; for administrators with the way back.
pub(super) async fn compared(
    view: &View<'_>,
    parts: &mut Parts,
    newest: &v1::RevisionInfo,
) -> Result<Option<Markup>, Refused> {
    let from = view.query.text("from");
    if from.is_empty() {
        return Ok(None);
    }
    let earlier = get(view.session, from).await?;
    let info = earlier.revision.unwrap_or_default();
    let request = v1::DiffSpecRequest {
        from_revision: info.revision.clone(),
        to_revision: newest.revision.clone(),
    };
    let diff =
        |mut admin: v1::admin_client::AdminClient<_>| async move { admin.diff_spec(request).await };
    let diff = view.session.fleet.ask(diff).await?;
    let back = match view.may(Role::Admin) && info.revision != newest.revision {
        true => {
            let lost = lost(view.session, newest, earlier.spec).await;
            Some(back(&info, newest, &parts.live("losses", said(&lost))))
        }
        false => None,
    };
    Ok(Some(html! {
        section.panel #compared aria-labelledby="compared-title" {
            header { h2 #compared-title { "Changes since " (info.revision) } }
            @if let Some(back) = back { (back) }
            @if diff.diff.is_empty() { p.quiet { "The revisions are identical." } } @else { (super::spec::marked(&diff.diff)) }
        }
    }))
}

/// The same question as `hafleet rollback` asks. It is about `newest`: where that is not the newest any more, nothing is done.
fn back(info: &v1::RevisionInfo, newest: &v1::RevisionInfo, losses: &Markup) -> Markup {
    html! {
        form.back method="post" action="do/rollback" {
            p {
                b { "Roll back to " (info.revision) "?" } " It was written by " (info.author) " at " (words::time(info.written_at.as_ref()))
                @if !info.comment.is_empty() { ": " (info.comment) }
                ". The changes below will be reverted. All revisions stay in the history."
            }
            (losses)
            input type="hidden" name="revision" value=(info.revision);
            input type="hidden" name="expect" value=(newest.revision);
            p.fields {
                label.grow { "Comment " input name="comment" placeholder="Reason (visible to other users)"; }
                button.do { "Roll back to " (info.revision) }
            }
        }
    }
}

fn said(lost: &[String]) -> Markup {
    html! {
        p.notice.is-bad #losses hidden[lost.is_empty()] { "Clients will lose " (words::names(lost.iter().map(String::as_str))) "." }
    }
}

async fn get(session: &Session, revision: &str) -> Result<v1::GetSpecResponse, Refused> {
    let request = v1::GetSpecRequest {
        revision: revision.to_owned(),
    };
    let get =
        |mut admin: v1::admin_client::AdminClient<_>| async move { admin.get_spec(request).await };
    session.fleet.ask(get).await
}

/// What clients lose when the spec `after` takes the place of `newest`; nothing where one of the two cannot be read here.
async fn lost(session: &Session, newest: &v1::RevisionInfo, after: String) -> Vec<String> {
    let Ok(before) = get(session, &newest.revision).await else {
        return Vec::new();
    };
    let (Some(before), Some(after)) = tokio::join!(read(before.spec), read(after)) else {
        return Vec::new();
    };
    let mut lost = spec::losses(&before, &after);
    let taken = spec::taken(&before, &after);
    if let Some(question) = losses::question(&taken)
        && let Ok(evaluation) = session.fleet.evaluate(&question).await
        && let Ok(answer) = evaluation.outcome
    {
        lost.extend(losses::last_servers(&taken, answer));
    }
    lost
}

async fn read(text: String) -> Option<Spec> {
    #[expect(
        clippy::disallowed_methods,
        reason = "specs have a size limit and load in less than a second"
    )]
    let read = tokio::task::spawn_blocking(move || spec::load(&text).ok());
    Some(read.await.ok()??.spec)
}
