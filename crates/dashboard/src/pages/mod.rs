//! One page for each subject.

pub(crate) mod audit;
pub(crate) mod backends;
pub(crate) mod blocks;
pub(crate) mod certificates;
mod curves;
pub(crate) mod dns;
mod draft;
mod earlier;
pub(crate) mod fleet;
mod matrix;
pub(crate) mod members;
mod rollout;
mod route;
pub(crate) mod sources;
pub(crate) mod spec;

use hafleet_api::v1;
use maud::{Markup, html};

use crate::change::since;
use crate::fleet::Seen;
use crate::page::Question;
use crate::words;

/// A sentence that says whether all is well, with facts beside it.
fn title(words: &str, facts: &[Markup]) -> Markup {
    html! {
        div.title #summary {
            h1 { (words) }
            p.facts { @for fact in facts.iter().filter(|fact| !fact.0.is_empty()) { span { (fact) } " " } }
        }
    }
}

/// A table that keeps its place while its rows are sent anew.
fn table(name: &str, heads: &[(&str, &str)], rows: &Markup) -> Markup {
    html! {
        section.panel aria-label=(name) {
            section.scroll tabindex="0" aria-label={ "Table of " (name) } {
                table {
                    thead { tr {
                        @for (head, class) in heads {
                            th scope="col" class=[(!class.is_empty()).then_some(class)] {
                                @if head.is_empty() { span.skip { "Actions" } } @else { (head) }
                            }
                        }
                    } }
                    (rows)
                }
            }
        }
    }
}

/// What is asked before a node is drained.
fn drain_question(node: &v1::NodeStatus, seen: &Seen) -> Question {
    let view = seen.overview.nodes.iter().find(|view| view.id == node.id);
    let connections = view.map(|view| {
        format!(
            " It currently has {} connections.",
            words::count(view.traffic.sessions)
        )
    });
    Question {
        id: format!("drain-{}", node.id),
        word: format!("Drain {}", node.id),
        action: "drain-node",
        fields: vec![("node", node.id.clone())],
        effect: html! {
            "The node is removed from the fleet's DNS records, and its health endpoint reports the \
             drain. Its HAProxy keeps serving."
            (connections.unwrap_or_default())
        },
        lasts: true,
    }
}

/// Takes back that `node` is drained, as it is shown.
fn undrain(node: &v1::NodeStatus) -> Markup {
    html! {
        form method="post" action="do/undrain-node" {
            input type="hidden" name="node" value=(node.id);
            input type="hidden" name="since" value=(since(node.drained.as_ref()));
            button.plain { "Undrain" }
        }
    }
}
