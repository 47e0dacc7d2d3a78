//! Problems about users' changes that lost a write conflict.

use hafleet_model::{DocumentKind, Header};
use hafleet_query::{Level, Problem};

use super::problems::{problem, timestamp_from_ms, truncate_text};

/// Returns one problem for each document with `conflicts`, about the first of them.
pub(super) fn detect_problems(conflicts: &[Header]) -> Vec<Problem> {
    let first_of = |kind| conflicts.iter().find(|header| header.kind == kind);
    let lost = DocumentKind::ALL.into_iter().filter_map(first_of);
    lost.filter_map(conflict_problem).collect()
}

fn conflict_problem(lost: &Header) -> Option<Problem> {
    let (kind, revision) = (lost.kind, lost.id.revision);
    let lost_change = |list_command: &str| {
        (
            format!("{kind} {revision}"),
            format!("Revision {revision} of the {kind} was lost in a write conflict"),
            format!(
                "hafleet {list_command}; repeat the lost changes, then `hafleet spec conflicts \
                 dismiss --all --document {kind}`"
            ),
        )
    };
    let (subject, symptom, remedy) = match kind {
        DocumentKind::Spec => (
            revision.to_string(),
            format!(
                "Spec {revision} was superseded by a conflicting spec after a network partition"
            ),
            format!(
                "hafleet spec diff {revision}, then `spec rollback` or `spec conflicts dismiss`"
            ),
        ),
        DocumentKind::Overrides => lost_change("overrides list"),
        DocumentKind::Secrets => lost_change("certificate list"),
        DocumentKind::Blocks => lost_change("block list"),
        // Agents merge forks of the endpoints.
        DocumentKind::Endpoints => return None,
    };
    Some(Problem {
        subject,
        since: timestamp_from_ms(lost.written_at_ms),
        cause: format!("By {}: {}", lost.author, truncate_text(&lost.comment)),
        remedy,
        ..problem("conflict", Level::Warning, symptom)
    })
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, Revision, RevisionId, Term};

    use super::*;

    #[test]
    fn each_document_reports_its_newest_conflict() {
        let lost = |kind, sequence| Header {
            kind,
            id: RevisionId {
                revision: Revision::new(Term(2), sequence),
                digest: Digest::of(b"lost"),
            },
            parent: None,
            author: "ada (admin)".into(),
            comment: String::new(),
            written_at_ms: 0,
            fleet_id: None,
            attachments: Vec::new(),
        };
        let mut conflicts = DocumentKind::ALL.map(|kind| lost(kind, 7)).to_vec();
        conflicts.push(lost(DocumentKind::Blocks, 6));
        let problems = detect_problems(&conflicts).into_iter();
        let subjects: Vec<_> = problems.map(|problem| problem.subject).collect();
        assert_eq!(
            subjects,
            ["2.7", "overrides 2.7", "secrets 2.7", "blocks 2.7"]
        );
    }
}
