//! The Audit page, which lists changes and denied calls.

use hafleet_api::v1::{self, audit_record::Outcome};
use hafleet_identity::Role;
use maud::{Markup, html};

use crate::client::RequestError;
use crate::formatting;
use crate::page::{LiveParts, PageContext};

const MAX_RECORDS: u32 = 200;

pub(crate) async fn page(
    context: &PageContext<'_>,
    parts: &mut LiveParts,
) -> Result<(String, Markup), RequestError> {
    if !context.has_role(Role::Operator) {
        let title = super::title("The audit log requires the operator or admin role", &[]);
        return Ok(("Audit".to_owned(), parts.live("summary", title)));
    }
    let request = v1::ListAuditRequest {
        limit: MAX_RECORDS,
        ..Default::default()
    };
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_audit(request).await
    };
    let response = context.session.fleet.call(list).await?;
    let denied = response
        .records
        .iter()
        .filter(|record| record.outcome() == Outcome::Denied)
        .count();
    let headline = match denied {
        0 => "No denied calls".to_owned(),
        denied => format!("{} denied", formatting::plural(denied, "call")),
    };
    let missing_nodes = formatting::names(response.missing.iter().map(String::as_str));
    let facts =
        [html! { @if !missing_nodes.is_empty() { "records missing from " (missing_nodes) } }];
    let rows = html! {
        tbody #records {
            @for record in &response.records {
                tr {
                    td { (formatting::time(record.at.as_ref())) }
                    th scope="row" { (record.caller) }
                    td { (record.method) " " (record.subject) }
                    td { @match record.outcome() {
                        Outcome::Done => "succeeded",
                        Outcome::Denied => { span.state.is-warn { "denied" } " " (record.message) }
                        _ => { span.state.is-warn { "failed" } " " (record.message) }
                    } }
                    td.less { (record.revision) }
                    td.minor { (record.address) }
                    td.minor { (record.node_id) }
                }
            }
        }
    };
    // Each column is a heading and a CSS class. Narrow screens hide the classes `less` and `minor`.
    let columns = [
        ("Time", ""),
        ("Caller", ""),
        ("Action", ""),
        ("Outcome", ""),
        ("Revision", "less"),
        ("Address", "minor"),
        ("Node", "minor"),
    ];
    let body = html! {
        (parts.live("summary", super::title(&headline, &facts)))
        (super::table("calls", &columns, &parts.live("records", rows)))
    };
    Ok(("Audit".to_owned(), body))
}
