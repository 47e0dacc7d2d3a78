//! The Sources page, which lists discovery sources and the server removals that await confirmation.

use hafleet_api::v1;
use hafleet_identity::Role;
use maud::{Markup, html};

use crate::client::RequestError;
use crate::formatting;
use crate::page::{Confirmation, LiveParts, PageContext, dialogs};

pub(crate) async fn page(
    context: &PageContext<'_>,
    parts: &mut LiveParts,
) -> Result<(String, Markup), RequestError> {
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_sources(v1::ListSourcesRequest {}).await
    };
    let response = context.session.fleet.call(list).await?;
    let failing = response
        .sources
        .iter()
        .filter(|source| !source.error.is_empty())
        .count();
    // `held` is a backend's removal of servers that awaits confirmation, and its `going` field lists those servers.
    let pending_removals = response
        .backends
        .iter()
        .filter_map(|backend| Some((backend, backend.held.as_ref()?)));
    let pending_removals: Vec<_> = pending_removals.collect();
    let headline = match (response.sources.len(), failing, pending_removals.len()) {
        (0, ..) => "No discovery sources: all servers are listed in the spec".to_owned(),
        (total, 0, 0) => format!(
            "{} up to date",
            formatting::plural_with_verb(total, "source")
        ),
        (_, failing, held) => format!(
            "Failing sources: {failing}; {} held back",
            formatting::plural_with_verb(held, "backend")
        ),
    };
    let may_confirm = context.has_role(Role::Operator);
    let confirmations: Vec<_> = pending_removals
        .iter()
        .filter(|_| may_confirm)
        .map(|(backend, removal)| Confirmation {
            id: format!("confirm-{}", backend.backend),
            label: format!("Remove {} from {}", formatting::plural(removal.going.len(), "server"), backend.backend),
            action: "confirm",
            fields: vec![
                ("backend", backend.backend.clone()),
                ("going", removal.going.join(",")),
            ],
            effect: html! { (formatting::names(removal.going.iter().map(String::as_str))) " will be removed. " (removal.reason) },
            has_duration: false,
        })
        .collect();
    let rows = html! {
        tbody #sources {
            @for (backend, removal) in &pending_removals {
                tr {
                    th scope="row" { (backend.backend) }
                    td.less { (backend.backend) } td.num { (backend.servers) } td.less {}
                    td { span.state.is-warn { (removal.going.len()) " held back" } " " (removal.reason) "; seen in " (removal.seen) " of " (removal.needed) " polls" }
                    td.num { @for confirmation in confirmations.iter().filter(|confirmation| confirmation.id == format!("confirm-{}", backend.backend)) { (confirmation.button()) } }
                }
            }
            @for source in &response.sources {
                tr {
                    th scope="row" { (source.query) }
                    td.less { (formatting::names(source.backends.iter().map(String::as_str))) }
                    td.num { (source.found) }
                    td.less { (formatting::elapsed(source.answered_at.as_ref()).map(|span| format!("{span} ago")).unwrap_or_default()) }
                    td { @if source.error.is_empty() { "up to date" } @else { span.state.is-warn { "failing" } " " (source.error) } }
                    td {}
                }
            }
        }
    };
    let columns = [
        ("Source", ""),
        ("Backends", "less"),
        ("Servers", "num"),
        ("Last response", "less"),
        ("State", ""),
        ("", ""),
    ];
    let body = html! {
        (parts.live("summary", super::title(&headline, &[])))
        (super::table("sources", &columns, &parts.live("sources", rows)))
        (dialogs(parts, &confirmations))
    };
    Ok(("Sources".to_owned(), body))
}
