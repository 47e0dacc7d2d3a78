//! Delays a spec briefly if it arrives before the servers of its new discovery sources, or before other documents.
//!
//! The leader stores those servers first. But a node that catches up may receive the documents in any order, and would
//! route requests to an empty backend meanwhile.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_haproxy::elb;
use hafleet_model::endpoints::SourceId;
use hafleet_model::{Endpoints, Spec};
use tokio::time::Instant;

/// The longest delay. It allows for fetching the endpoints, and for the leader to merge a fork of them.
const TIMEOUT: Duration = Duration::from_secs(4);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct DocumentWait {
    /// The unknown sources that have already delayed a spec for the full time. They do not delay another.
    given_up: BTreeSet<SourceId>,
    deadline: Option<Instant>,
    /// Since when the node has lacked a document that a peer has.
    incomplete_since: Option<Instant>,
}

impl DocumentWait {
    /// Returns when to check again if the node `lacks_document`, or `None` if the spec can be applied now.
    ///
    /// A node that has lost its store fetches the spec first. Without the other documents, that spec would remove the
    /// running HAProxy's discovered servers, certificates and overrides.
    pub(crate) fn next_check(&mut self, lacks_document: bool, now: Instant) -> Option<Instant> {
        self.incomplete_since = lacks_document.then(|| self.incomplete_since.unwrap_or(now));
        (now < self.incomplete_since? + TIMEOUT).then_some(now + POLL_INTERVAL)
    }

    /// Returns the time until which `spec` must wait for newer `endpoints`, or `None` if it can be applied now.
    pub(crate) fn deadline(
        &mut self,
        spec: &Spec,
        endpoints: &Endpoints,
        now: Instant,
    ) -> Option<Instant> {
        let unknown = unknown_sources(spec, endpoints);
        let deadline = *self.deadline.get_or_insert(now + TIMEOUT);
        if now < deadline && !unknown.is_subset(&self.given_up) {
            return Some(deadline);
        }
        (self.given_up, self.deadline) = (unknown, None);
        None
    }
}

/// Returns the sources without a record of those backends that would have no server.
fn unknown_sources(spec: &Spec, endpoints: &Endpoints) -> BTreeSet<SourceId> {
    let backends = spec.backends.iter().map(Cow::Borrowed);
    let backends = backends.chain(elb::backends(spec).map(Cow::Owned));
    let empty = backends.filter(|backend| {
        backend.servers.is_empty() && endpoints.servers_of(spec, backend).is_empty()
    });
    let ids = empty.flat_map(|backend| SourceId::of_backend(spec, &backend));
    ids.filter(|id| !endpoints.sources.contains_key(id))
        .collect()
}

#[cfg(test)]
mod tests {
    use hafleet_model::endpoints::SourceRecord;
    use hafleet_model::spec;

    use super::*;

    #[test]
    fn missing_document_delays_specs_for_a_limited_time() {
        let (mut wait, now) = (DocumentWait::default(), Instant::now());
        assert_eq!(wait.next_check(true, now), Some(now + POLL_INTERVAL));
        assert_eq!(wait.next_check(true, now + TIMEOUT), None);
        assert_eq!(wait.next_check(false, now + TIMEOUT), None);
        assert!(wait.next_check(true, now + TIMEOUT).is_some());
    }

    #[test]
    fn unknown_source_delays_one_spec_for_a_limited_time() {
        let text = "version: 1\nbackends: [{name: app, sources: [{file: {path: /one}}]}]";
        let spec = spec::load(text).unwrap().spec;
        let (mut endpoints, now) = (Endpoints::default(), Instant::now());
        let mut wait = DocumentWait::default();
        assert_eq!(wait.deadline(&spec, &endpoints, now), Some(now + TIMEOUT));
        assert_eq!(wait.deadline(&spec, &endpoints, now + TIMEOUT), None);
        assert_eq!(wait.deadline(&spec, &endpoints, now + TIMEOUT), None);

        // A source that is known to list no servers causes no delay.
        let id = SourceId::of_backend(&spec, &spec.backends[0]).remove(0);
        endpoints.sources.insert(id, SourceRecord::default());
        assert_eq!(
            DocumentWait::default().deadline(&spec, &endpoints, now),
            None
        );
    }
}
