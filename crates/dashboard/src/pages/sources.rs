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
    // `held` is a removal that awaits confirmation, and its `going` lists the servers to remove.
    let held = response
        .backends
        .iter()
        .filter_map(|backend| Some((backend, backend.held.as_ref()?)));
    let held: Vec<_> = held.collect();
    let headline = match (response.sources.len(), failing, held.len()) {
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
    let confirmations: Vec<_> = held
        .iter()
        .filter(|_| may_confirm)
        .map(|(backend, held)| Confirmation {
            id: format!("confirm-{}", backend.backend),
            label: format!("Remove {} from {}", formatting::plural(held.going.len(), "server"), backend.backend),
            action: "confirm",
            fields: vec![
                ("backend", backend.backend.clone()),
                ("going", held.going.join(",")),
            ],
            effect: html! { (formatting::names(held.going.iter().map(String::as_str))) " will be removed. " (held.reason) },
            has_duration: false,
        })
        .collect();
    let rows = html! {
        tbody #sources {
            @for (backend, held) in &held {
                tr {
                    th scope="row" { (backend.backend) }
                    td.less { (backend.backend) } td.num { (backend.servers) } td.less {}
                    td { span.state.is-warn { (held.going.len()) " held back" } " " (held.reason) "; seen in " (held.seen) " of " (held.needed) " polls" }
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
