//! The panel on the Spec page that compares the spec with an earlier revision and offers a rollback.

use hafleet_api::v1;
use hafleet_identity::Role;
use hafleet_model::spec::{self, Spec};
use hafleet_query::losses;
use maud::{Markup, html};

use crate::Session;
use crate::fleet::Refused;
use crate::page::{Parts, View};
use crate::words;

/// Renders the diff between the query's `from` revision and `latest`, with a rollback form for admins.
pub(super) async fn compared(
    context: &View<'_>,
    parts: &mut Parts,
    latest: &v1::RevisionInfo,
) -> Result<Option<Markup>, Refused> {
    let from = context.query.text("from");
    if from.is_empty() {
        return Ok(None);
    }
    let earlier = get(context.session, from).await?;
    let info = earlier.revision.unwrap_or_default();
    let request = v1::DiffSpecRequest {
        from_revision: info.revision.clone(),
        to_revision: latest.revision.clone(),
    };
    let diff =
        |mut admin: v1::admin_client::AdminClient<_>| async move { admin.diff_spec(request).await };
    let diff = context.session.fleet.ask(diff).await?;
    let form = match context.may(Role::Admin) && info.revision != latest.revision {
        true => {
            let lost = lost(context.session, latest, earlier.spec).await;
            Some(back(&info, latest, &parts.live("losses", said(&lost))))
        }
        false => None,
    };
    Ok(Some(html! {
        section.panel #compared aria-labelledby="compared-title" {
            header { h2 #compared-title { "Changes since " (info.revision) } }
            @if let Some(form) = form { (form) }
            @if diff.diff.is_empty() { p.quiet { "The revisions are identical." } } @else { (super::spec::marked(&diff.diff)) }
        }
    }))
}

/// Renders the same confirmation as `hafleet rollback`. The rollback is rejected if `latest` has been superseded.
fn back(info: &v1::RevisionInfo, latest: &v1::RevisionInfo, losses: &Markup) -> Markup {
    html! {
        form.back method="post" action="do/rollback" {
            p {
                b { "Roll back to " (info.revision) "?" } " It was written by " (info.author) " at " (words::time(info.written_at.as_ref()))
                @if !info.comment.is_empty() { ": " (info.comment) }
                ". The changes below will be reverted. All revisions stay in the history."
            }
            (losses)
            input type="hidden" name="revision" value=(info.revision);
            input type="hidden" name="expect" value=(latest.revision);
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

/// Returns the ports, backends and DNS records that clients would lose if `after` replaced `latest`. Empty if either
/// spec cannot be loaded.
async fn lost(session: &Session, latest: &v1::RevisionInfo, after: String) -> Vec<String> {
    let Ok(before) = get(session, &latest.revision).await else {
        return Vec::new();
    };
    let (Some(before), Some(after)) = tokio::join!(read(before.spec), read(after)) else {
        return Vec::new();
    };
    let mut lost = spec::losses(&before, &after);
    let removed_servers = spec::taken(&before, &after);
    if let Some(expression) = losses::question(&removed_servers)
        && let Ok(evaluation) = session.fleet.evaluate(&expression).await
        && let Ok(result) = evaluation.outcome
    {
        lost.extend(losses::last_servers(&removed_servers, result));
    }
    lost
}

async fn read(text: String) -> Option<Spec> {
    #[expect(
        clippy::disallowed_methods,
        reason = "specs have a size limit and load in less than a second"
    )]
    let task = tokio::task::spawn_blocking(move || spec::load(&text).ok());
    Some(task.await.ok()??.spec)
}
