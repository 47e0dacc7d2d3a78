//! The secrets document: certificates, keys and ACME accounts, encrypted by the [`Vault`].

use std::sync::Arc;

use hafleet_cluster::Cluster;
use hafleet_model::{Document, DocumentKind, RevisionId, Secrets};
use parking_lot::Mutex;

use crate::replicated::{Content, Replicated};
use crate::vault::{Vault, VaultError};

/// The [`Content`] type of the encrypted document. It holds nothing: decryption happens on demand, because the key may
/// arrive after the document.
#[derive(Clone, Default)]
pub struct SealedSecrets;

impl Content for SealedSecrets {
    const KIND: DocumentKind = DocumentKind::Secrets;
    const CONTENTION_MESSAGE: &'static str =
        "certificates are being changed concurrently; nothing was written, try again";

    fn load(&mut self, _: &Document, _: &Cluster) {}
}

/// The fleet's secrets. Clones share the decrypted revision.
#[derive(Clone)]
pub struct SecretStore {
    pub replicated: Replicated<SealedSecrets>,
    pub vault: Vault,
    decrypted: Arc<Mutex<Option<DecryptedRevision>>>,
}

type DecryptedRevision = (RevisionId, Arc<Secrets>);

impl SecretStore {
    pub(crate) fn new(cluster: Cluster, vault: Vault) -> Self {
        Self {
            replicated: Replicated::new(cluster, SealedSecrets),
            vault,
            decrypted: Arc::default(),
        }
    }

    /// Returns the newest revision that this node has stored.
    pub fn document(&self) -> Option<Arc<Document>> {
        self.replicated.document()
    }

    pub fn decrypt_newest(&self) -> Result<Arc<Secrets>, VaultError> {
        match self.document() {
            Some(document) => self.read(&document),
            None => Ok(Arc::default()),
        }
    }

    /// Decrypts `document`. The result is cached until another revision is read.
    pub fn read(&self, document: &Document) -> Result<Arc<Secrets>, VaultError> {
        let mut cache = self.decrypted.lock();
        if let Some((id, secrets)) = &*cache
            && *id == document.revision_id()
        {
            return Ok(Arc::clone(secrets));
        }
        let secrets = Arc::new(self.vault.read(Some(document))?);
        *cache = Some((document.revision_id(), Arc::clone(&secrets)));
        Ok(secrets)
    }
}
