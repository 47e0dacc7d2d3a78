//! A cache of parsed specs, so that control loops and RPC handlers do not parse the same text repeatedly.
//!
//! A stored spec has *attachments*: the files that the spec uses, and one JSON file with all teams' parts. The spec's
//! text refers to each attachment by digest. Loading a spec replaces file digests with contents, and merges the parts.
//!
//! The *admin's text* is the stored text without its reference to the parts. A *proposed* spec is a text that a caller
//! has submitted, and that is not stored yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use hafleet_cluster::Cluster;
use hafleet_haproxy_config::elb;
use hafleet_kit::block_in_place;
use hafleet_model::spec::{
    self, Diagnostic, Diagnostics, LoadedPart, LoadedSpec, PartId, PartRecord, SpecFile,
};
use hafleet_model::{Attachments, Digest, Document, DocumentKind};
use parking_lot::Mutex;

use super::parts::{StoredParts, split_parts};

/// The cache capacity: the newest spec, its predecessor and one proposed spec.
const MAX_CACHED_SPECS: usize = 3;

/// Parsed specs, most recently used first. Lookups compare the whole text, which is faster than hashing it.
type RecentSpecs = VecDeque<CachedSpec>;

#[derive(Clone)]
struct CachedSpec {
    /// The spec with its parts merged. `loaded.text()` is the admin's text.
    loaded: Arc<LoadedSpec>,
    /// The digest of the parts' attachment.
    parts: Option<Digest>,
}

type RegisteredFiles = Vec<(Digest, Weak<str>)>;

/// Access to the fleet's spec, with cached parsing. Clones share the cache.
#[derive(Clone)]
pub struct SpecCache {
    cluster: Cluster,
    recent: Arc<Mutex<RecentSpecs>>,
    /// Held while a stored spec is parsed, so that concurrent readers parse it only once. Not held for proposed specs.
    parsing: Arc<Mutex<()>>,
    /// Weak references to the files that were submitted with specs. See `register_files`.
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

    pub fn read(&self, document: &Document) -> Result<Arc<LoadedSpec>, Diagnostics> {
        block_in_place(|| {
            let _parsing = self.parsing.lock();
            self.load(document.body(), document.attachments())
        })
    }

    /// Registers `attachments`, so that a proposed spec can refer to these files by digest before they are stored. The
    /// cache holds only weak references, so each file stays registered until its last `Arc` is dropped.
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
        let mut matching = files.iter().filter(|(registered, _)| *registered == digest);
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

    /// Returns the parts that `text` refers to. `text` has the format of a stored spec, but need not be in the store.
    pub fn parts(&self, text: &str) -> Result<StoredParts, Diagnostics> {
        match split_parts(text) {
            (_, Some(digest)) => block_in_place(|| parse_parts(self.file_content(digest))),
            (_, None) => Ok(StoredParts::new()),
        }
    }

    /// Returns the spec for `text`, from the cache if possible. The cache is not locked during parsing, because a
    /// malicious spec can take seconds to parse.
    fn load(&self, text: &str, attachments: &Attachments) -> Result<Arc<LoadedSpec>, Diagnostics> {
        let (text, parts) = split_parts(text);
        let is_match = |entry: &CachedSpec| entry.parts == parts && entry.loaded.text() == text;
        let cached = self.recent.lock().clone();
        let loaded = match cached.iter().find(|entry| is_match(entry)) {
            Some(entry) => Arc::clone(&entry.loaded),
            None => Arc::new(self.parse_and_merge(text, parts, attachments, &cached)?),
        };
        // Look up the files' contents even on a cache hit, because a missing file may have become available.
        let loaded = self.resolve_files(loaded, attachments);
        let mut recent = self.recent.lock();
        recent.retain(|entry| !Arc::ptr_eq(&entry.loaded, &loaded) && !is_match(entry));
        recent.push_front(CachedSpec {
            loaded: Arc::clone(&loaded),
            parts,
        });
        recent.truncate(MAX_CACHED_SPECS);
        Ok(loaded)
    }

    /// Parses the admin's `text` and merges the teams' parts. `parts` is the digest of the parts' attachment. Reuses
    /// unchanged backends and parts from the `cached` specs where possible.
    fn parse_and_merge(
        &self,
        text: &str,
        parts: Option<Digest>,
        attachments: &Attachments,
        cached: &RecentSpecs,
    ) -> Result<LoadedSpec, Diagnostics> {
        let mut loaded = match cached.front() {
            Some(most_recent) => spec::load_incremental(text, &most_recent.loaded)?,
            None => spec::load(text)?,
        };
        if let Some(digest) = parts {
            let content = attachments.get(digest).cloned();
            let stored = parse_parts(content.or_else(|| self.file_content(digest)))?;
            loaded = merge(loaded, stored, cached)?;
        }
        // Each entry in `load_balancers` (the ELB emulation) expands into frontends and backends. Check that these do
        // not clash with the frontends and backends that the spec defines directly.
        elb::check_conflicts(&loaded)?;
        Ok(loaded)
    }

    /// Replaces the file digests in `loaded` with their contents, from `attachments` or any other local source. A file
    /// whose content is unavailable keeps its digest.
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

fn parse_parts(attachment: Option<Arc<str>>) -> Result<StoredParts, Diagnostics> {
    let error = |reason| Diagnostic::new("", format!("cannot read the teams' parts: {reason}"));
    let attachment = attachment.ok_or_else(|| error("this node does not have them".to_owned()))?;
    Ok(serde_json::from_str(&attachment).map_err(|cause| error(cause.to_string()))?)
}

/// Merges the `stored` parts into `loaded`. Parses only the parts that no `cached` spec has.
fn merge(
    mut loaded: LoadedSpec,
    stored: StoredParts,
    cached: &RecentSpecs,
) -> Result<LoadedSpec, Diagnostics> {
    let mut parts = BTreeMap::new();
    let mut errors = Vec::new();
    for (id, stored_part) in stored {
        let mut cached_versions = cached.iter().filter_map(|entry| entry.loaded.part(&id));
        let cached_part = cached_versions
            .find(|part| *part.text() == stored_part.text)
            .cloned();
        match cached_part.map_or_else(|| load_part(&id, &stored_part.text), Ok) {
            Ok(part) => {
                let record = PartRecord {
                    sha256: part.digest(),
                    changed_by: stored_part.author,
                    changed_at: stored_part.changed_at,
                    previous: stored_part.previous,
                };
                loaded.spec.parts.insert(id.clone(), record);
                parts.insert(id, part);
            }
            Err(Diagnostics(diagnostics)) => {
                errors.extend(diagnostics.into_iter().map(|diagnostic| Diagnostic {
                    part: Some(id.clone()),
                    ..diagnostic
                }));
            }
        }
    }
    match errors.is_empty() {
        true => loaded.merge_parts(|id, _| parts.get(id).cloned()),
        false => Err(Diagnostics::truncated(errors.into_iter())),
    }
}

/// Parses a part, and checks that its `part` field equals `id`.
fn load_part(id: &PartId, text: &str) -> Result<Arc<LoadedPart>, Diagnostics> {
    let part = spec::load_part(text)?;
    if part.id() != id {
        let message = format!(
            "the file was submitted as {id}, but its `part` field is {}",
            part.id()
        );
        return Err(Diagnostic::new("part", message).into());
    }
    Ok(Arc::new(part))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::fixture::start_cluster;

    #[tokio::test(flavor = "multi_thread")]
    async fn parsing_a_stored_spec_does_not_block_a_proposed_spec() {
        let directory = tempfile::tempdir().unwrap();
        let specs = SpecCache::new(start_cluster(directory.path()).await);
        let (sender, receiver) = mpsc::channel();
        // Hold the lock, as if a stored spec were being parsed. The other thread must finish regardless.
        let _guard = specs.parsing.lock();
        let proposer = specs.clone();
        std::thread::spawn(move || sender.send(proposer.read_text("version: 1\n").is_ok()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(20)), Ok(true));
    }
}
