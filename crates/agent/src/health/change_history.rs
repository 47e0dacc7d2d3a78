//! Finds the spec change that may have caused a backend failure. Changes that did not affect the backend are skipped.

use std::collections::VecDeque;
use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_haproxy::text::words_affecting_proxy;
use hafleet_model::spec::{LoadBalancer, PartId, PartSelection};
use hafleet_model::{Document, DocumentKind, Header, Revision, RevisionId, Spec};
use hafleet_state::SpecCache;
use parking_lot::Mutex;

use super::backends::ATTRIBUTION_WINDOW_MS;

/// The tolerance for clock skew. A change counts as a possible cause even if its timestamp is up to this long after the
/// start of the failure.
pub(super) const MAX_CLOCK_SKEW_MS: i64 = 1_000;
const MAX_REVISIONS_SEARCHED: usize = 8;
/// Results are cached because every status request repeats the same searches.
const CACHE_CAPACITY: usize = 32;

/// The newest spec's revision ID, the backend name, and the failure's start time in Unix milliseconds.
type CacheKey = (RevisionId, String, i64);
type CacheEntry = (CacheKey, Option<BackendChange>);

/// A spec revision that changed a backend, or settings that all backends share.
#[derive(Clone)]
pub(crate) struct BackendChange {
    pub(crate) header: Header,
    /// The team's part that defines the backend. Set only if the revision changed that part.
    pub(crate) part: Option<PartId>,
}

/// Returns the command that restores `revision`. If `part` is a [`PartSelection`], the command restores only those
/// parts. Otherwise it restores the spec and keeps the newest parts.
pub(super) fn rollback_command(revision: Revision, part: Option<&str>) -> String {
    match part.and_then(|part| part.parse::<PartSelection>().ok()) {
        Some(parts) => format!("hafleet rollback {} {revision}", parts.rollback_option()),
        None => format!("hafleet rollback {revision}"),
    }
}

/// Searches the spec history. Clones share the cache.
#[derive(Clone)]
pub(crate) struct ChangeHistory {
    cluster: Cluster,
    specs: SpecCache,
    cache: Arc<Mutex<VecDeque<CacheEntry>>>,
}

impl ChangeHistory {
    pub(crate) fn new(cluster: Cluster, specs: SpecCache) -> Self {
        Self {
            cluster,
            specs,
            cache: Arc::default(),
        }
    }

    /// Returns the last change to `backend` or to shared settings that was made shortly before `failed_at_ms`
    /// (Unix time). Returns `None` if there is no such change or the history is unavailable.
    pub(crate) fn change_before(&self, backend: &str, failed_at_ms: i64) -> Option<BackendChange> {
        let newest = self.specs.document()?;
        let key = (newest.revision_id(), backend.to_owned(), failed_at_ms);
        let mut cache = self.cache.lock();
        if let Some((_, cached)) = cache.iter().find(|(cached, _)| *cached == key) {
            return cached.clone();
        }
        let change = self.find(newest, backend, failed_at_ms);
        cache.push_front((key, change.clone()));
        cache.truncate(CACHE_CAPACITY);
        change
    }

    fn find(
        &self,
        newest: Arc<Document>,
        backend: &str,
        failed_at_ms: i64,
    ) -> Option<BackendChange> {
        let mut document = newest;
        for _ in 0..MAX_REVISIONS_SEARCHED {
            let header = document.header().clone();
            let change_to_failure_ms = failed_at_ms.saturating_sub(header.written_at_ms);
            if change_to_failure_ms >= ATTRIBUTION_WINDOW_MS {
                return None;
            }
            // The first revision has no parent and does not count as a change.
            let parent = header.parent?.revision;
            let parent = self.cluster.revision(DocumentKind::Spec, parent);
            let parent = Arc::new(parent.ok()??);
            let precedes_failure = change_to_failure_ms >= -MAX_CLOCK_SKEW_MS;
            if precedes_failure && self.may_have_changed(backend, &parent, &document) {
                let part = self.changed_part(backend, &parent, &document);
                return Some(BackendChange { header, part });
            }
            document = parent;
        }
        None
    }

    /// Returns whether the change from `before` to `after` affects `backend`, or `true` if a spec cannot be parsed.
    fn may_have_changed(&self, backend: &str, before: &Document, after: &Document) -> bool {
        match (self.specs.read(before), self.specs.read(after)) {
            (Ok(before), Ok(after)) => has_changed(backend, &before.spec, &after.spec),
            _ => true,
        }
    }

    /// Returns the part that defines `backend`, if that part changed between `before` and `after`.
    fn changed_part(&self, backend: &str, before: &Document, after: &Document) -> Option<PartId> {
        let (before, after) = (self.specs.read(before).ok()?, self.specs.read(after).ok()?);
        let part = after.spec.backend_owner(backend)?;
        let digest = |spec: &Spec| spec.parts.get(part).map(|record| record.sha256);
        (digest(&before.spec) != digest(&after.spec)).then(|| part.clone())
    }
}

/// Returns whether the specs differ in `backend` or in settings that all backends share.
fn has_changed(backend: &str, before: &Spec, after: &Spec) -> bool {
    // A Jinja `template` generates the whole configuration and can affect any backend, so every difference counts.
    if before.template.is_some() || after.template.is_some() {
        return before != after;
    }
    let find_backend = |spec: &Spec| {
        let mut backends = spec.backends.iter();
        backends.find(|entry| entry.name == backend).cloned()
    };
    let owns_backend = |entry: &&LoadBalancer| {
        let mut listeners = entry.listeners.iter();
        listeners.any(|listener| entry.backend_name(listener.port) == backend)
    };
    let find_load_balancer = |spec: &Spec| spec.load_balancers.iter().find(owns_backend).cloned();
    let shared_settings = |spec: &Spec| {
        let (global, defaults) = (spec.global.clone(), spec.defaults.clone());
        (global, defaults, spec.discovery.clone())
    };
    find_backend(before) != find_backend(after)
        || find_load_balancer(before) != find_load_balancer(after)
        || shared_settings(before) != shared_settings(after)
        || raw_text_change_affects(backend, before.raw.as_deref(), after.raw.as_deref())
        || raw_text_change_affects(
            backend,
            before.haproxy_cfg.as_deref(),
            after.haproxy_cfg.as_deref(),
        )
}

fn raw_text_change_affects(backend: &str, before: Option<&str>, after: Option<&str>) -> bool {
    let relevant_tokens = |text: Option<&str>| match text {
        Some(text) => words_affecting_proxy(text, backend).join(" "),
        None => String::new(),
    };
    before != after && relevant_tokens(before) != relevant_tokens(after)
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
    fn backend_is_affected_only_by_its_own_and_shared_settings() {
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
    fn changes_are_detected_in_verbatim_haproxy_cfg() {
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
