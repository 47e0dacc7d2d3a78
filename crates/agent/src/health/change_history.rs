//! The search for the change of the spec that may have caused a backend's trouble. A change that left the backend alone did not.

use std::collections::VecDeque;
use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_haproxy::text::about;
use hafleet_model::spec::LoadBalancer;
use hafleet_model::{Document, DocumentKind, Header, Spec, Stamp};
use hafleet_state::SpecCache;
use parking_lot::Mutex;

use super::backends::SOON_MS;

/// A change may seem to come so much after what it has brought about: clocks differ.
const CLOCKS_MS: i64 = 1_000;
/// How many changes before a trouble are looked at.
const MOST: usize = 8;
/// How many answers are remembered: the same is asked whenever somebody wants to know how the fleet is.
const REMEMBERED: usize = 32;

/// The newest spec, a backend, and since when it is in trouble.
type Question = (Stamp, String, i64);
/// A question with its answer.
type Answered = (Question, Option<Header>);

/// Finds changes in the fleet's history. Cheap to clone; all clones are one.
#[derive(Clone)]
pub(crate) struct ChangeHistory {
    cluster: Cluster,
    specs: SpecCache,
    answers: Arc<Mutex<VecDeque<Answered>>>,
}

impl ChangeHistory {
    pub(crate) fn new(cluster: Cluster, specs: SpecCache) -> Self {
        Self {
            cluster,
            specs,
            answers: Arc::default(),
        }
    }

    /// The newest spec that had changed `backend`, or what all backends share, when a trouble began at `since_ms` (in milliseconds
    /// since 1970); none where that was long before, or nobody knows.
    pub(crate) fn before(&self, backend: &str, since_ms: i64) -> Option<Header> {
        let newest = self.specs.document()?;
        let question = (newest.stamp(), backend.to_owned(), since_ms);
        let mut answers = self.answers.lock();
        if let Some((_, known)) = answers.iter().find(|(known, _)| *known == question) {
            return known.clone();
        }
        let found = self.find(newest, backend, since_ms);
        answers.push_front((question, found.clone()));
        answers.truncate(REMEMBERED);
        found
    }

    fn find(&self, newest: Arc<Document>, backend: &str, since_ms: i64) -> Option<Header> {
        let mut document = newest;
        for _ in 0..MOST {
            let header = document.header().clone();
            let after = since_ms.saturating_sub(header.written_at_ms);
            if after >= SOON_MS {
                return None;
            }
            // The first of all has changed nothing.
            let parent = header.parent?.revision;
            let parent = self.cluster.revision(DocumentKind::Spec, parent);
            let parent = Arc::new(parent.ok()??);
            let is_before = after >= -CLOCKS_MS;
            if is_before && self.has_changed(backend, &parent, &document) {
                return Some(header);
            }
            document = parent;
        }
        None
    }

    fn has_changed(&self, backend: &str, before: &Document, after: &Document) -> bool {
        match (self.specs.read(before), self.specs.read(after)) {
            (Ok(before), Ok(after)) => has_changed(backend, &before.spec, &after.spec),
            _ => true,
        }
    }
}

/// Whether `after` says anything else than `before` of `backend`, or of what all backends share.
fn has_changed(backend: &str, before: &Spec, after: &Spec) -> bool {
    if before.template.is_some() || after.template.is_some() {
        return before != after;
    }
    let own = |spec: &Spec| {
        let mut backends = spec.backends.iter();
        backends.find(|one| one.name == backend).cloned()
    };
    let is_of = |one: &&LoadBalancer| {
        let mut listeners = one.listeners.iter();
        listeners.any(|listener| one.backend(listener.port) == backend)
    };
    let balancer = |spec: &Spec| spec.load_balancers.iter().find(is_of).cloned();
    let shared = |spec: &Spec| {
        let (global, defaults) = (spec.global.clone(), spec.defaults.clone());
        (global, defaults, spec.discovery.clone())
    };
    let is_same_text = |before: &Option<String>, after: &Option<String>| {
        let about = |text: &'_ Option<String>| {
            let words = text.as_deref().map(|text| about(text, backend));
            words.unwrap_or_default().join(" ")
        };
        before == after || about(before) == about(after)
    };
    own(before) != own(after)
        || balancer(before) != balancer(after)
        || shared(before) != shared(after)
        || !is_same_text(&before.raw, &after.raw)
        || !is_same_text(&before.haproxy_cfg, &after.haproxy_cfg)
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::load;

    use super::*;

    const SPEC: &str = "version: 1
frontends:
- {name: web, binds: [{port: 80}], default_backend: site}
backends:
- {name: site, servers: [{name: s1, address: 192.0.2.1, port: 80}]}
- {name: api, servers: [{name: s1, address: 192.0.2.2, port: 80}]}
";

    #[test]
    fn a_backend_is_changed_by_what_is_said_of_it_or_of_all() {
        let changed = |after: &str| {
            let spec = |text| load(text).unwrap().spec;
            has_changed("site", &spec(SPEC), &spec(after))
        };
        assert!(!changed(&format!("{SPEC}# a comment\n")));
        assert!(!changed(&SPEC.replace("192.0.2.2", "192.0.2.3")));
        assert!(!changed(
            &SPEC.replace("port: 80}], default", "port: 81}], default")
        ));
        assert!(changed(&SPEC.replace("192.0.2.1", "192.0.2.3")));
        assert!(changed(&format!(
            "{SPEC}defaults: {{timeouts: {{connect: 1s}}}}\n"
        )));
    }

    #[test]
    fn the_same_holds_of_a_whole_configuration() {
        let changed = |from: &str, to: &str| {
            let text = "defaults\n timeout connect 1s\nbackend site\n server s :1\nbackend api\n server s :2\n";
            let spec = |text: &str| Spec {
                haproxy_cfg: Some(text.to_owned()),
                ..Spec::default()
            };
            has_changed("site", &spec(text), &spec(&text.replace(from, to)))
        };
        assert!(!changed(":2", ":3 # moved"));
        assert!(changed(":1", ":3"));
        assert!(changed("1s", "2s"));
    }
}
