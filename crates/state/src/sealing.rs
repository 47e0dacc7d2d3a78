//! The control loop that keeps the secrets *sealed* (encrypted with a fleet-wide key), and fetches that key from peers.
//!
//! A store from an early release may still have plaintext revisions.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Expect, View, WriteError, WriteRequest};
use hafleet_identity::sealing::{KeyId, SealedText};
use hafleet_model::{Attachments, Document, DocumentKind, Term, with_causes};
use tokio::sync::watch;

use crate::fleet::Fleet;
use crate::reconcile::{Activation, Outcome, Reconcile, Schedule};
use crate::vault::{KeyChoice, Vault, VaultError};

/// The loop's schedule. Retries are frequent, because a node without the key cannot serve TLS.
pub const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(200, 5_000);

/// The delay before plaintext revisions are erased again. The erasure is repeated while this node is still fetching
/// earlier revisions, because those may be plaintext too.
const ERASE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The start of every sealed revision that this version writes. Checking for it is cheaper than parsing each revision.
const SEALED_PREFIX: &str = r#"{"version":2,"#;

/// The sealing loop, which runs on every node.
///
/// The leader seals plaintext secrets. Every node requests missing keys from its peers and erases plaintext revisions
/// from its store.
pub struct SealingLoop {
    fleet: Fleet,
    vault: Vault,
    view: watch::Receiver<Arc<View>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    last_inputs: SealingInputs,
    /// How many conflicts the secrets document had when this node last erased its plaintext revisions. A new conflict
    /// may be plaintext, so a different count triggers another erasure. `None` means that an erasure is due.
    conflicts_at_last_erasure: Option<usize>,
}

/// The values from the cluster view that wake the loop when they change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SealingInputs {
    /// The term, if this node is the leader. Writing the sealed secrets can fail if the term changes, so a new term
    /// triggers a retry.
    leader_term: Option<Term>,
    /// The number of live nodes. A node that becomes live may have a key that this node lacks.
    live_count: usize,
}

impl SealingInputs {
    fn from_view(view: &View) -> Self {
        Self {
            leader_term: view.leadership.is_leader().then_some(view.leadership.term),
            live_count: view.live_count(),
        }
    }
}

impl SealingLoop {
    pub fn new(fleet: Fleet) -> Self {
        Self {
            view: fleet.cluster.view(),
            secrets: fleet.cluster.document(DocumentKind::Secrets),
            vault: fleet.secrets.vault.clone(),
            fleet,
            last_inputs: SealingInputs::default(),
            conflicts_at_last_erasure: None,
        }
    }

    /// Seals the secrets if this node is the leader.
    async fn seal(&mut self) -> Outcome {
        // The current revision is plaintext, so mark an erasure as due. The erasure runs in a later round, once a
        // sealed revision has replaced the current revision.
        self.conflicts_at_last_erasure = None;
        let view = Arc::clone(&self.view.borrow());
        if !view.leadership.is_leader() {
            return Outcome::Idle("only the leader encrypts secrets");
        }
        let _lock = self.fleet.secrets.replicated.lock().await;
        let Some(current) = self.fleet.secrets.document() else {
            return Outcome::Done;
        };
        match self.write_sealed(&current, &view).await {
            Ok(()) => Outcome::Done,
            Err(SealSecretsError::Write(WriteError::NotLeader { .. } | WriteError::Superseded)) => {
                Outcome::Idle("another node has become leader")
            }
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }

    async fn write_sealed(&self, current: &Document, view: &View) -> Result<(), SealSecretsError> {
        let secrets = self.vault.read(Some(current))?;
        let sealed = self
            .vault
            .seal(&secrets, Some(current), KeyChoice::Current, view)?;
        let written = self.fleet.cluster.write(WriteRequest {
            kind: DocumentKind::Secrets,
            body: sealed.text.as_str().into(),
            expect: Expect::Exactly(current.revision_id()),
            author: format!("{} (sealing)", self.fleet.node),
            comment: "sealed: encrypted for the fleet's nodes".to_owned(),
            force: false,
            attachments: Attachments::default(),
        });
        let written = written.await?;
        let revision = written.header.id.revision;
        tracing::info!(%revision, key = %sealed.key, "encrypted the fleet's secrets");
        Ok(())
    }

    /// Ensures that this node has the key that decrypts `document`, by requesting it from peers if necessary. Returns
    /// whether this node now has the key.
    async fn ensure_key(&self, document: &Document) -> Result<bool, VaultError> {
        let key_id = match self.vault.read(Some(document)) {
            Ok(_) => return Ok(true),
            Err(error) if error.is_missing_key() => {
                SealedText::parse(document.body())?.key().clone()
            }
            Err(error) => return Err(error),
        };
        // A peer responds with the requested key, encrypted to this node's public key.
        let key_name = key_id.to_string();
        let own_public_key = self.vault.recipient().to_string();
        let import_key = |encrypted_key: &str| self.vault.import_key(&key_id, encrypted_key);
        Ok(self
            .fleet
            .cluster
            .request_key(&key_name, &own_public_key, import_key)
            .await)
    }

    async fn erase_plaintext(&mut self) -> Outcome {
        let conflict_count = self.fleet.cluster.conflicts(DocumentKind::Secrets).len();
        if self.conflicts_at_last_erasure == Some(conflict_count) {
            return Outcome::Done;
        }
        let is_plaintext = |body: &str| !body.starts_with(SEALED_PREFIX);
        match self
            .fleet
            .cluster
            .erase_bodies(DocumentKind::Secrets, is_plaintext)
            .await
        {
            Ok(erased) => {
                if erased.bodies > 0 {
                    tracing::info!(
                        revisions = erased.bodies,
                        "erased plaintext revisions of the secrets"
                    );
                }
                if erased.is_backfill_pending {
                    return Outcome::defer(
                        ERASE_RETRY_DELAY,
                        "still fetching earlier revisions, which may be plaintext",
                    );
                }
                self.conflicts_at_last_erasure = Some(conflict_count);
                Outcome::Done
            }
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum SealSecretsError {
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Reconcile for SealingLoop {
    const NAME: &'static str = "sealing";

    async fn changed(&mut self) {
        let view = &mut self.view;
        let last_inputs = self.last_inputs;
        let inputs_changed = async {
            while view.changed().await.is_ok() {
                if SealingInputs::from_view(&view.borrow_and_update()) != last_inputs {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = inputs_changed => {}
            Ok(()) = self.secrets.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.last_inputs = SealingInputs::from_view(&self.view.borrow_and_update());
        let document = self.secrets.borrow_and_update().clone();
        let Some(document) = document else {
            return Outcome::Idle("the fleet has no certificates");
        };
        if !SealedText::is_sealed(document.body()) {
            return self.seal().await;
        }
        match self.ensure_key(&document).await {
            Ok(true) => self.erase_plaintext().await,
            Ok(false) => Outcome::Failed(missing_key_message(&document)),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}

fn missing_key_message(document: &Document) -> String {
    let key = SealedText::parse(document.body()).map(|sealed| sealed.key().clone());
    let key = key
        .as_ref()
        .map_or_else(|_| String::new(), KeyId::to_string);
    format!(
        "the fleet's secrets are sealed under key {key}, which this node does not have and no live node provides"
    )
}
