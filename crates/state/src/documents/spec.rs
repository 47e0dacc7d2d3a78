//! Specs as this node reads them: each text once, however many loops and callers want it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use hafleet_cluster::Cluster;
use hafleet_haproxy_config::elb;
use hafleet_kit::occupy;
use hafleet_model::spec::{self, Findings, LoadedSpec, SpecFile};
use hafleet_model::{Digest, Document, DocumentKind, Texts};
use parking_lot::Mutex;

/// So many texts are remembered: the fleet's newest, the one before it, and one that somebody proposes.
const REMEMBERED: usize = 3;

/// Specs, the one that was wanted last first. They are known by their texts: to compare one is quicker than to digest it.
type Remembered = VecDeque<Arc<LoadedSpec>>;

/// Files by their digests.
type Offered = Vec<(Digest, Weak<str>)>;

/// Reads specs. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct SpecCache {
    cluster: Cluster,
    read: Arc<Mutex<Remembered>>,
    /// Held while a stored spec is parsed, so that all who need it share the result. Proposed specs never take it.
    parsing: Arc<Mutex<()>>,
    /// Files that came with specs, as long as somebody holds them.
    offered: Arc<Mutex<Offered>>,
}

impl SpecCache {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            read: Arc::default(),
            parsing: Arc::default(),
            offered: Arc::default(),
        }
    }

    /// The fleet's newest spec that this node has stored.
    pub fn document(&self) -> Option<Arc<Document>> {
        let newest = self.cluster.document(DocumentKind::Spec);
        newest.borrow().clone()
    }

    /// The same as it is read; none where there is none, or this node cannot read it.
    pub fn newest(&self) -> Option<Arc<LoadedSpec>> {
        let document = self.document()?;
        self.read(&document).ok()
    }

    /// What `document` says.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(&self, document: &Document) -> Result<Arc<LoadedSpec>, Findings> {
        occupy(|| {
            let _parsing = self.parsing.lock();
            self.load(document.body(), document.texts())
        })
    }

    /// Has specs that name `texts` read with them, as long as somebody holds these.
    pub fn offer(&self, texts: &Texts) {
        let mut offered = self.offered.lock();
        offered.retain(|(_, text)| text.strong_count() > 0);
        for (digest, text) in texts.iter() {
            if !offered.iter().any(|(known, _)| *known == digest) {
                offered.push((digest, Arc::downgrade(text)));
            }
        }
    }

    /// The content of a file of that digest, if this node has it: the one text that all share.
    pub fn content(&self, digest: Digest) -> Option<Arc<str>> {
        let newest = self.document();
        if let Some(text) = newest
            .as_ref()
            .and_then(|newest| newest.texts().get(digest))
        {
            return Some(Arc::clone(text));
        }
        let offered = self.offered.lock();
        let mut same = offered.iter().filter(|(known, _)| *known == digest);
        let offered = same.find_map(|(_, text)| text.upgrade());
        offered.or_else(|| {
            let found = self.cluster.text(digest);
            found
                .inspect_err(|error| tracing::error!(%error, "cannot read a spec file from the store"))
                .ok()?
        })
    }

    /// What `text` says.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read_text(&self, text: &str) -> Result<Arc<LoadedSpec>, Findings> {
        match self.document().filter(|newest| newest.body() == text) {
            Some(newest) => self.read(&newest),
            None => occupy(|| self.load(text, &Texts::default())),
        }
    }

    /// Returns the cached spec, or parses it. The cache stays unlocked meanwhile, because a hostile text can take seconds.
    fn load(&self, text: &str, texts: &Texts) -> Result<Arc<LoadedSpec>, Findings> {
        let cached = self.read.lock().clone();
        let loaded = match cached.iter().find(|known| known.text() == text) {
            Some(loaded) => Arc::clone(loaded),
            None => {
                let loaded = match cached.front() {
                    Some(last) => spec::load_after(text, last)?,
                    None => spec::load(text)?,
                };
                elb::examine(&loaded)?;
                Arc::new(loaded)
            }
        };
        let loaded = self.filled(loaded, texts);
        let mut read = self.read.lock();
        read.retain(|known| !Arc::ptr_eq(known, &loaded) && known.text() != text);
        read.push_front(Arc::clone(&loaded));
        read.truncate(REMEMBERED);
        Ok(loaded)
    }

    /// `loaded` with the contents of the files that it has beside its text: out of `texts`, or wherever this node has them.
    fn filled(&self, loaded: Arc<LoadedSpec>, texts: &Texts) -> Arc<LoadedSpec> {
        let is_kept = |file: &SpecFile| file.kept().is_some();
        if !loaded.spec.files.values().any(is_kept) {
            return loaded;
        }
        let mut loaded = Arc::unwrap_or_clone(loaded);
        for file in loaded.spec.files.values_mut() {
            let Some(digest) = file.kept() else {
                continue;
            };
            let text = texts.get(digest).cloned();
            if let Some(text) = text.or_else(|| self.content(digest)) {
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
        let _held = specs.parsing.lock();
        let proposer = specs.clone();
        std::thread::spawn(move || sender.send(proposer.read_text("version: 1\n").is_ok()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(20)), Ok(true));
    }
}
