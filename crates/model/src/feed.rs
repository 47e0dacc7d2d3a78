//! Labels that mark a spec revision as a feed update or a part change. A rollback of the spec keeps such changes.
//!
//! A *feed* is a job that regularly replaces one of the spec's files, such as a deny list. A *part change* is a team's
//! change to one or several of its parts.
//!
//! The label is a prefix of the revision's comment, as in `[feed blocklist.txt] …`, `[part shop/cart] …` or
//! `[part shop/*] …`. Agents of all versions replicate and show comments, whereas older agents would drop a new field of
//! the revision's `Header`.

use std::fmt;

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

/// The failed change that a revision reverts. Its text is the revision's comment, and is a stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevertLabel<'a> {
    pub revision: Revision,
    pub reason: &'a str,
}

impl fmt::Display for RevertLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROLLBACK_PREFIX} {}: {}", self.revision, self.reason)
    }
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
        self.unlabelled_comment().starts_with(ROLLBACK_PREFIX)
    }

    /// Returns what the revision reverts, if it is a revert.
    pub fn revert(&self) -> Option<RevertLabel<'_>> {
        let rest = self.unlabelled_comment().strip_prefix(ROLLBACK_PREFIX)?;
        let (revision, reason) = rest.strip_prefix(' ')?.split_once(": ")?;
        let revision = revision.parse().ok()?;
        Some(RevertLabel { revision, reason })
    }

    fn unlabelled_comment(&self) -> &str {
        let is_labelled = self.feed_file().or(self.part()).is_some();
        let labelled = self.comment.split_once("] ").filter(|_| is_labelled);
        labelled.map_or(&self.comment, |(_, comment)| comment)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Digest, DocumentKind, RevisionId, Term};

    #[test]
    fn revert_label_has_the_format_of_release_0_5() {
        let label = RevertLabel {
            revision: Revision::new(Term(1), 5),
            reason: "on lb1: errors",
        };
        assert_eq!(label.to_string(), "roll back 1.5: on lb1: errors");
        for (comment, expected) in [
            ("roll back 1.5: on lb1: errors", Some(label)),
            ("[part shop/*] roll back 1.5: on lb1: errors", Some(label)),
            ("roll back to 1.5: on lb1: errors", None),
            ("do not roll back 1.5: on lb1: errors", None),
        ] {
            let header = Header {
                kind: DocumentKind::Spec,
                id: RevisionId {
                    revision: Revision::new(Term(1), 6),
                    digest: Digest::of(b""),
                },
                parent: None,
                author: String::new(),
                comment: comment.to_owned(),
                written_at_ms: 0,
                fleet_id: None,
                attachments: Vec::new(),
            };
            assert_eq!(header.revert(), expected, "{comment}");
        }
    }
}
