//! Typed access to a replicated document: cached reads and compare-and-swap updates.

use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_cluster::{Cluster, Expect, WriteError, WriteReceipt, WriteRequest};
use hafleet_model::Document;
use hafleet_model::{Attachments, BodyError, DocumentKind, RevisionId, with_causes};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::write_result::write_failure;

/// The parsed form of one kind of document.
pub trait Content: Clone + Default {
    const KIND: DocumentKind;
    /// The error message for an update that loses every compare-and-swap attempt to a concurrent write.
    const CONTENTION_MESSAGE: &'static str;
    /// The maximum number of compare-and-swap attempts per update.
    const MAX_ATTEMPTS: u32 = 10;

    /// Loads a new revision. If the revision is unreadable, the previous content must be kept.
    fn load(&mut self, document: &Document, cluster: &Cluster);
}

/// A replicated document with its parsed content. Clones share the cache and the lock.
#[derive(Clone)]
pub struct Replicated<T> {
    pub(crate) cluster: Cluster,
    cache: Arc<Mutex<Cache<T>>>,
    update_lock: Arc<tokio::sync::Mutex<()>>,
}

struct Cache<T> {
    /// The last revision that was passed to [`Content::load`], even if that revision was unreadable.
    revision_id: Option<RevisionId>,
    /// The content of the newest readable revision.
    content: T,
}

#[derive(Debug, Clone, Copy)]
pub struct Author<'a> {
    /// The name that the document's history records for the write.
    pub name: &'a str,
    /// Whether the write proceeds without a quorum.
    pub force: bool,
}

impl<'a> Author<'a> {
    pub fn named(name: &'a str) -> Self {
        Self { name, force: false }
    }

    pub fn from_intent(intent: &'a WriteIntent) -> Self {
        let (name, force) = (intent.author.as_str(), intent.force);
        Self { name, force }
    }
}

/// The next revision of a document.
pub struct Draft {
    body: Arc<str>,
    comment: String,
    pub(crate) attachments: Attachments,
}

impl Draft {
    pub fn new(body: impl Into<Arc<str>>, comment: String) -> Self {
        let (body, attachments) = (body.into(), Attachments::default());
        Self {
            body,
            comment,
            attachments,
        }
    }
}

/// An error from an update that stored nothing.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// The stored document has a newer format than this agent supports, or the new document would exceed a limit.
    #[error(transparent)]
    Document(#[from] BodyError),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Every attempt conflicted with a concurrent write.
    #[error("{0}")]
    Contended(&'static str),
}

impl From<UpdateError> for Failure {
    fn from(error: UpdateError) -> Self {
        let message = with_causes(&error);
        match error {
            UpdateError::Write(error) => write_failure(error),
            UpdateError::Contended(_) => Self::TimedOut(message),
            UpdateError::Document(BodyError::TooMany { kind, .. }) => {
                Self::invalid(kind.as_str(), message)
            }
            UpdateError::Document(_) => Self::Internal(message),
        }
    }
}

impl<T: Content> Replicated<T> {
    pub(crate) fn new(cluster: Cluster, initial: T) -> Self {
        Self {
            cluster,
            cache: Arc::new(Mutex::new(Cache {
                revision_id: None,
                content: initial,
            })),
            update_lock: Arc::default(),
        }
    }

    /// Returns the newest revision that this node has stored.
    pub fn document(&self) -> Option<Arc<Document>> {
        self.cluster.document(T::KIND).borrow().clone()
    }

    /// Returns the content of the newest readable revision. Each revision is parsed once.
    pub fn newest(&self) -> T {
        self.cached().clone()
    }

    /// Locks the cache, brings it up to date with the newest revision, and returns the content.
    pub(crate) fn cached(&self) -> MappedMutexGuard<'_, T> {
        let mut cache = self.cache.lock();
        let document = self.document();
        let newest = document.as_ref().map(|document| document.revision_id());
        if cache.revision_id != newest {
            cache.revision_id = newest;
            match document {
                Some(document) => cache.content.load(&document, &self.cluster),
                // A document disappears only when this node switches to another fleet, so discard the old content.
                None => cache.content = T::default(),
            }
        }
        MutexGuard::map(cache, |cache| &mut cache.content)
    }

    /// Acquires the lock that makes this node's updates run one at a time. Hold the guard while calling
    /// [`Self::update`]. The lock is optional, but without it concurrent updates may exhaust [`Content::MAX_ATTEMPTS`].
    pub async fn lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.update_lock.lock().await
    }

    /// Calls `change` with the newest revision, and writes the draft that it returns. If a concurrent write gets there
    /// first, calls `change` again with the new revision.
    ///
    /// Returns `None` without writing if `change` returns `None`.
    pub async fn update<E, F>(
        &self,
        author: Author<'_>,
        mut change: impl FnMut(Option<Arc<Document>>) -> F,
    ) -> Result<Option<WriteReceipt>, E>
    where
        E: From<UpdateError>,
        F: Future<Output = Result<Option<Draft>, E>>,
    {
        for _ in 0..T::MAX_ATTEMPTS {
            let current = self.document();
            let expect = Expect::unchanged(current.as_deref());
            let Some(draft) = change(current).await? else {
                return Ok(None);
            };
            let request = WriteRequest {
                kind: T::KIND,
                body: draft.body,
                expect,
                author: author.name.to_owned(),
                comment: draft.comment,
                force: author.force,
                attachments: draft.attachments,
            };
            match self.cluster.write(request).await {
                Ok(written) => return Ok(Some(written)),
                Err(WriteError::PreconditionFailed { .. }) => {}
                Err(error) => return Err(UpdateError::Write(error).into()),
            }
        }
        Err(UpdateError::Contended(T::CONTENTION_MESSAGE).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{start_cluster, write};

    #[derive(Clone, Default)]
    struct Number(u32);

    impl Content for Number {
        const KIND: DocumentKind = DocumentKind::Blocks;
        const CONTENTION_MESSAGE: &'static str = "contended";
        const MAX_ATTEMPTS: u32 = 3;

        fn load(&mut self, document: &Document, _: &Cluster) {
            self.0 = document.body().parse().unwrap_or(self.0);
        }
    }

    /// Adds 1 to the number. To force retries, a competing write adds 10 during each of the first `conflicts` attempts.
    async fn increment(number: &Replicated<Number>, conflicts: u32) -> Result<(), UpdateError> {
        let mut attempts = 0;
        let updated = number.update(Author::named("ada"), |_| {
            attempts += 1;
            let (has_conflict, current) = (attempts <= conflicts, number.newest().0);
            async move {
                if has_conflict {
                    write(&number.cluster, Number::KIND, &(current + 10).to_string()).await;
                }
                Ok(Some(Draft::new((current + 1).to_string(), String::new())))
            }
        });
        updated.await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn update_retries_up_to_the_attempt_limit() {
        let directory = tempfile::tempdir().unwrap();
        let number = Replicated::new(start_cluster(directory.path()).await, Number(0));
        increment(&number, 2).await.unwrap();
        assert_eq!(
            number.newest().0,
            21,
            "two conflicting writes and one increment"
        );

        // All `MAX_ATTEMPTS` attempts conflict.
        let contended = increment(&number, 3).await;
        assert!(matches!(contended, Err(UpdateError::Contended(_))));
        assert_eq!(
            number.newest().0,
            51,
            "three more conflicting writes and no increment"
        );

        // After an unreadable revision, the cache still returns the previous content.
        write(&number.cluster, Number::KIND, "unreadable").await;
        assert_eq!(number.newest().0, 51);
    }
}
