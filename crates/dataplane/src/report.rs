//! What a node's report says of its configuration, short enough for gossip.

use hafleet_cluster::View;
use hafleet_model::Revision;
use hafleet_model::report::{ApplyState, Tries};

/// The longest reason that is published, in bytes; gossip carries it.
const MAX_REASON_BYTES: usize = 800;

/// What others are told of `state`: a node that runs a configuration of its own has applied no revision.
pub(crate) fn told(state: &ApplyState) -> ApplyState {
    let known = |revision: &Revision| *revision != Revision::OWN;
    match state {
        ApplyState::Applying { revision }
        | ApplyState::Applied { revision, .. }
        | ApplyState::Failed { revision, .. }
            if !known(revision) =>
        {
            ApplyState::Waiting
        }
        ApplyState::Failed {
            revision,
            error,
            running,
        } => ApplyState::Failed {
            revision: *revision,
            error: error.clone(),
            running: running.filter(known),
        },
        other => other.clone(),
    }
}

/// The beginning of `reason` in one line, short enough to be published.
pub(crate) fn shorten(reason: &str) -> String {
    let line = reason
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join("; ");
    if line.len() <= MAX_REASON_BYTES {
        return line;
    }
    let end = (0..=MAX_REASON_BYTES)
        .rev()
        .find(|end| line.is_char_boundary(*end))
        .unwrap_or(0);
    format!("{}…", &line[..end])
}

/// The spec and the endpoints that HAProxy runs, its process, and the canary spec that replaces the fleet's.
pub type Runs = (
    Option<Revision>,
    Option<Revision>,
    Option<u32>,
    Option<Tries>,
);

/// Returns what this node reports to be running.
pub fn runs(view: &View) -> Runs {
    let own = view.own().map(|own| &own.report);
    own.map_or_else(Runs::default, |own| {
        let process = own.data_plane.pid;
        (
            own.apply.running(),
            own.endpoints.applied,
            process,
            own.tries,
        )
    })
}

#[cfg(test)]
mod tests {
    use hafleet_model::report::Change;

    use super::*;

    #[test]
    fn a_configuration_of_its_own_is_no_revision_that_a_node_runs() {
        let spec = "2.5".parse().unwrap();
        let applied = |revision| ApplyState::Applied {
            revision,
            change: Change::Reload,
        };
        let failed = |revision, running| ApplyState::Failed {
            revision,
            error: "no".into(),
            running,
        };
        assert_eq!(told(&applied(spec)), applied(spec));
        assert_eq!(told(&applied(Revision::OWN)), ApplyState::Waiting);
        assert_eq!(
            told(&failed(Revision::OWN, Some(spec))),
            ApplyState::Waiting
        );
        assert_eq!(told(&failed(spec, Some(Revision::OWN))), failed(spec, None));
    }

    #[test]
    fn a_published_reason_is_one_short_line() {
        assert_eq!(shorten("a\n  b\n"), "a; b");
        let long = shorten(&"ü".repeat(1_000));
        assert!(long.len() <= MAX_REASON_BYTES + '…'.len_utf8() && long.ends_with('…'));
    }
}
