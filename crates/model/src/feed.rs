//! Labels that mark a spec revision as a feed update or a part change. A rollback of the spec keeps such changes.
//!
//! A *feed* is a job that regularly replaces one of the spec's files, such as a deny list. A *part change* is a team's
//! change to one or several of its parts.
//!
//! The label is a prefix of the revision's comment, as in `[feed blocklist.txt] …`, `[part shop/cart] …` or
//! `[part shop/*] …`. Agents of all versions replicate and show comments, whereas older agents would drop a new field of
//! the revision's `Header`.

use crate::spec::PartSelection;
use crate::{Header, Revision};

const FEED_PREFIX: &str = "[feed ";
const PART_PREFIX: &str = "[part ";
/// The start of the comment of every rollback and revert, after any label.
const ROLLBACK_PREFIX: &str = "roll back";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevisionLabel<'a> {
    /// A feed update, with the name of the replaced file.
    Feed(&'a str),
    /// A part change, with the parts that it may have changed.
    Part(PartSelection),
}

impl Header {
    pub fn feed_file(&self) -> Option<&str> {
        self.label(FEED_PREFIX)
    }

    /// Returns the text of [`Self::changed_parts`].
    pub fn part(&self) -> Option<&str> {
        self.label(PART_PREFIX)
    }

    /// Returns the parts that the revision may have changed, if it changed nothing else.
    pub fn changed_parts(&self) -> Option<PartSelection> {
        self.part()?.parse().ok()
    }

    /// Returns whether the comment marks the revision as a rollback or a revert.
    pub fn is_rollback(&self) -> bool {
        let is_labelled = self.feed_file().or(self.part()).is_some();
        let labelled = self.comment.split_once("] ").filter(|_| is_labelled);
        let comment = labelled.map_or(self.comment.as_str(), |(_, comment)| comment);
        comment.starts_with(ROLLBACK_PREFIX)
    }

    fn label(&self, prefix: &str) -> Option<&str> {
        let (name, _) = self.comment.strip_prefix(prefix)?.split_once(']')?;
        Some(name)
    }
}

/// Returns the comment of a rollback to `target`, which [`Header::is_rollback`] recognises. `reason` is the user's comment.
pub fn rollback_comment(target: Option<Revision>, reason: &str) -> String {
    let target = target
        .map(|target| format!(" to {target}"))
        .unwrap_or_default();
    match reason {
        "" => format!("{ROLLBACK_PREFIX}{target}"),
        _ if reason.starts_with(ROLLBACK_PREFIX) => reason.to_owned(),
        _ => format!("{ROLLBACK_PREFIX}{target}: {reason}"),
    }
}

pub fn stored_comment(comment: &str, label: Option<RevisionLabel<'_>>) -> String {
    match label {
        Some(RevisionLabel::Feed(name)) => format!("{FEED_PREFIX}{name}] {comment}"),
        Some(RevisionLabel::Part(name)) => format!("{PART_PREFIX}{name}] {comment}"),
        // Quotes keep a user's comment from being read as a label.
        None if comment.starts_with(FEED_PREFIX) || comment.starts_with(PART_PREFIX) => {
            format!("\"{comment}\"")
        }
        None => comment.to_owned(),
    }
}
