//! A cache of parsed specs, so that control loops and RPC handlers do not parse the same text repeatedly.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use hafleet_cluster::Cluster;
use hafleet_haproxy_config::elb;
use hafleet_kit::block_in_place;
use hafleet_model::spec::{self, Diagnostics, LoadedSpec, SpecFile};
use hafleet_model::{Attachments, Digest, Document, DocumentKind};
use parking_lot::Mutex;

/// The cache capacity: the newest spec, its predecessor and one proposed spec.
const MAX_CACHED_SPECS: usize = 3;

/// Parsed specs, most recently used first. They are looked up by text, because comparing is faster than hashing.
type RecentSpecs = VecDeque<Arc<LoadedSpec>>;

/// Weak references to file contents, by digest.
type RegisteredFiles = Vec<(Digest, Weak<str>)>;

/// Access to the fleet's spec, with cached parsing. Clones share the cache.
#[derive(Clone)]
pub struct SpecCache {
    cluster: Cluster,
    recent: Arc<Mutex<RecentSpecs>>,
    /// Held while a stored (never a proposed) spec is parsed, so that concurrent readers share the result.
    parsing: Arc<Mutex<()>>,
    /// Files that were submitted with specs. Each is available as long as a strong reference to it exists.
    registered_files: Arc<Mutex<RegisteredFiles>>,
}

impl SpecCache {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            recent: Arc::default(),
            parsing: Arc::default(),
            registered_files: Arc::default(),
        }
    }

    /// Returns the newest spec revision that this node has stored.
    pub fn document(&self) -> Option<Arc<Document>> {
        let newest = self.cluster.document(DocumentKind::Spec);
        newest.borrow().clone()
    }

    /// Returns the newest spec, or `None` if there is none or this node cannot parse it.
    pub fn newest(&self) -> Option<Arc<LoadedSpec>> {
        let document = self.document()?;
        self.read(&document).ok()
    }

    /// Parses a stored spec, or returns its diagnostics if it is invalid.
    pub fn read(&self, document: &Document) -> Result<Arc<LoadedSpec>, Diagnostics> {
        block_in_place(|| {
            let _parsing = self.parsing.lock();
            self.load(document.body(), document.attachments())
        })
    }

    /// Makes `attachments` available to specs that reference them by digest, while the caller keeps them alive.
    pub fn register_files(&self, attachments: &Attachments) {
        let mut files = self.registered_files.lock();
        files.retain(|(_, text)| text.strong_count() > 0);
        for (digest, text) in attachments.iter() {
            if !files.iter().any(|(registered, _)| *registered == digest) {
                files.push((digest, Arc::downgrade(text)));
            }
        }
    }

    /// Looks up the file with `digest` in the newest spec, then among the registered files, and then in the store.
    pub fn file_content(&self, digest: Digest) -> Option<Arc<str>> {
        let newest = self.document();
        if let Some(text) = newest
            .as_ref()
            .and_then(|newest| newest.attachments().get(digest))
        {
            return Some(Arc::clone(text));
        }
        let files = self.registered_files.lock();
        let mut matching = files.iter().filter(|(candidate, _)| *candidate == digest);
        let registered = matching.find_map(|(_, text)| text.upgrade());
        registered.or_else(|| {
            let stored = self.cluster.text(digest);
            stored
                .inspect_err(
                    |error| tracing::error!(%error, "cannot read a spec file from the store"),
                )
                .ok()?
        })
    }

    /// Parses the text of a stored or proposed spec, or returns its diagnostics if it is invalid.
    pub fn read_text(&self, text: &str) -> Result<Arc<LoadedSpec>, Diagnostics> {
        match self.document().filter(|newest| newest.body() == text) {
            Some(newest) => self.read(&newest),
            None => block_in_place(|| self.load(text, &Attachments::default())),
        }
    }

    /// Returns the cached spec for `text`, or parses and caches it. The cache is not locked during parsing, because a
    /// malicious spec can take seconds to parse.
    fn load(&self, text: &str, attachments: &Attachments) -> Result<Arc<LoadedSpec>, Diagnostics> {
        let cached = self.recent.lock().clone();
        let loaded = match cached.iter().find(|entry| entry.text() == text) {
            Some(loaded) => Arc::clone(loaded),
            None => {
                let loaded = match cached.front() {
                    Some(last) => spec::load_incremental(text, last)?,
                    None => spec::load(text)?,
                };
                elb::check_conflicts(&loaded)?;
                Arc::new(loaded)
            }
        };
        let loaded = self.resolve_files(loaded, attachments);
        let mut recent = self.recent.lock();
        recent.retain(|entry| !Arc::ptr_eq(entry, &loaded) && entry.text() != text);
        recent.push_front(Arc::clone(&loaded));
        recent.truncate(MAX_CACHED_SPECS);
        Ok(loaded)
    }

    /// Replaces the file digests in `loaded` with their contents, from `attachments` or any other local source.
    fn resolve_files(&self, loaded: Arc<LoadedSpec>, attachments: &Attachments) -> Arc<LoadedSpec> {
        let is_attachment = |file: &SpecFile| file.attachment_digest().is_some();
        if !loaded.spec.files.values().any(is_attachment) {
            return loaded;
        }
        let mut loaded = Arc::unwrap_or_clone(loaded);
        for file in loaded.spec.files.values_mut() {
            let Some(digest) = file.attachment_digest() else {
                continue;
            };
            let text = attachments.get(digest).cloned();
            if let Some(text) = text.or_else(|| self.file_content(digest)) {
                *file = SpecFile::Text(text);
            }
        }
        Arc::new(loaded)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::fixture::start_cluster;

    #[tokio::test(flavor = "multi_thread")]
    async fn proposed_spec_does_not_take_the_lock_of_the_stored_spec() {
        let directory = tempfile::tempdir().unwrap();
        let specs = SpecCache::new(start_cluster(directory.path()).await);
        let (sender, receiver) = mpsc::channel();
        let _guard = specs.parsing.lock();
        let proposer = specs.clone();
        std::thread::spawn(move || sender.send(proposer.read_text("version: 1\n").is_ok()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(20)), Ok(true));
    }
}
