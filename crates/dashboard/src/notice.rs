//! What came of a change, as the next page says it.

use std::collections::VecDeque;

use hafleet_api::v1::{self, node_status::Liveness};
use maud::{Markup, html};
use parking_lot::Mutex;

use crate::fleet::{Refused, Seen};

/// How many outcomes are kept for pages that were not seen yet.
const MAX_NOTICES: usize = 100;

/// What came of a change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Notice {
    pub(crate) is_refused: bool,
    pub(crate) words: String,
    /// The spec's revision that it made, which nodes follow.
    pub(crate) revision: Option<String>,
    /// What takes it back: the action, and its fields.
    pub(crate) undo: Option<(&'static str, Vec<(String, String)>)>,
}

impl Notice {
    pub(crate) fn done(words: impl Into<String>) -> Self {
        Self {
            words: words.into(),
            ..Self::default()
        }
    }

    /// Something was not done, or not all of it.
    pub(crate) fn refused(words: impl Into<String>) -> Self {
        Self {
            is_refused: true,
            ..Self::done(words)
        }
    }

    pub(crate) fn with_undo(self, action: &'static str, fields: Vec<(String, String)>) -> Self {
        Self {
            undo: Some((action, fields)),
            ..self
        }
    }
}

impl From<Refused> for Notice {
    fn from(refused: Refused) -> Self {
        let findings = refused.findings.iter().map(ToString::to_string);
        let words = [refused.words].into_iter().chain(findings);
        let words = words.collect::<Vec<_>>().join("; ");
        Self::refused(format!("Nothing was changed: {words}"))
    }
}

/// The last outcomes, by a number that pages have in their address.
#[derive(Debug, Default)]
pub(crate) struct Notices(Mutex<(u64, VecDeque<(u64, Notice)>)>);

impl Notices {
    pub(crate) fn put(&self, notice: Notice) -> u64 {
        let mut kept = self.0.lock();
        kept.0 += 1;
        let id = kept.0;
        kept.1.push_back((id, notice));
        if kept.1.len() > MAX_NOTICES {
            kept.1.pop_front();
        }
        id
    }

    pub(crate) fn get(&self, id: u64) -> Option<Notice> {
        let kept = self.0.lock();
        let found = kept.1.iter().find(|(known, _)| *known == id);
        found.map(|(_, notice)| notice.clone())
    }
}

/// A notice as it stands on a page. Of a new spec it says how far the nodes are.
pub(crate) fn shown(notice: &Notice, seen: &Seen) -> Markup {
    let following = notice.revision.as_ref().map(|revision| {
        let nodes = seen.status.nodes.iter().filter(|node| !node.witness);
        let live: Vec<_> = nodes
            .filter(|node| node.liveness() == Liveness::Live)
            .collect();
        let runs = |node: &&&v1::NodeStatus| {
            let apply = node.apply.as_ref();
            apply.is_some_and(|apply| apply.running_revision == *revision)
        };
        let running = live.iter().filter(runs).count();
        let refused = live.iter().filter_map(|node| {
            let apply = node.apply.as_ref()?;
            let is_it = apply.revision == *revision && !apply.error.is_empty();
            is_it.then(|| format!(" {} rejected it: {}.", node.id, apply.error))
        });
        let refused: String = refused.collect();
        format!(
            " {revision} runs on {running} of {} live nodes.{refused}",
            live.len()
        )
    });
    html! {
        div.notice.is-warn[notice.is_refused] #notice role="status" {
            p {
                (notice.words) (following.unwrap_or_default())
            }
            @if let Some((action, fields)) = &notice.undo {
                form method="post" action={ "do/" (action) } {
                    @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
                    button { "Undo" }
                }
            }
        }
    }
}
