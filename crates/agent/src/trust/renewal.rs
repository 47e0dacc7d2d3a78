//! Reloads and renews this node's certificate without a restart.
//!
//! The certificate, key and root CAs are reloaded whenever their files change. If the files are invalid, the previous
//! credentials stay in use and `hafleet status` reports the error. The files are briefly invalid even during a normal
//! replacement, because they are replaced one by one.
//!
//! The node renews its own certificate with the *fleet's intermediate CA*. That CA and its key are in the secrets
//! document, so every node has them. The node renews in the last third of the certificate's lifetime, or immediately if
//! a different CA issued the certificate.
//!
//! A fleet without that shared CA may have *per-node CAs*, each configured in one node's `agent.toml`. A node then
//! requests its new certificate from any live node that has a per-node CA.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use hafleet_api::call::WriteIntent;
use hafleet_api::{WriteResponse as _, v1};
use hafleet_cluster::Cluster;
use hafleet_controllers::certificates::writer::CertificateWriter;
use hafleet_discovery::DirectoryWatch;
use hafleet_identity::certificate::Serial;
use hafleet_identity::{Credentials, IdentityFiles, IntermediateCa, SigningRequest};
use hafleet_kit::file;
use hafleet_model::overrides::RemovalReason;
use hafleet_model::report::CertificateState;
use hafleet_model::{Digest, Document, DocumentKind, NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Peer, Reconcile, Schedule, now_ms};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use super::intermediate_ca::{self, IntermediateCaProvider};
use super::node_certificate;
use crate::config::Config;

/// The loop's schedule. File watches wake the loop; the timer also polls the files, in case a watch misses a change.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(60_000).backoff_ms(1_000, 60_000);

/// The minimum interval between warnings that the certificate expires soon.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The minimum interval between renewals. It prevents a busy loop: a CA that is about to expire may issue certificates
/// that are already due for renewal.
const MIN_RENEWAL_INTERVAL: SignedDuration = SignedDuration::from_secs(60);

/// How long a permanently removed node may still rejoin automatically, in case the removal was a mistake.
const REJOIN_GRACE_PERIOD_MS: i64 = 30 * 24 * 3_600_000;

const NO_LEADER_RETRY_DELAY: Duration = Duration::from_secs(1);

enum StoreCaOutcome {
    Done,
    NoLeader,
}

/// The control loop that keeps the credentials in sync with their files and renews the certificate.
pub(crate) struct RenewalLoop {
    config: Arc<Config>,
    credentials: Arc<Credentials>,
    ca_provider: IntermediateCaProvider,
    cluster: Cluster,
    writer: CertificateWriter,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    /// Notified when a peer provides the key that decrypts the secrets. That key can arrive later than the secrets.
    keys: watch::Receiver<u64>,
    watches: Vec<DirectoryWatch>,
    /// The digests of the root CA, certificate and key files that were last loaded successfully.
    loaded_digests: Option<[Digest; 3]>,
    last_warning: Option<Instant>,
    /// The time of the last renewal, and the serial number of the CA that signed it. The serial number is `None` if a
    /// per-node CA signed it.
    last_renewal: Option<(Timestamp, Option<Serial>)>,
}

impl RenewalLoop {
    pub(crate) fn new(ca_provider: IntermediateCaProvider, writer: CertificateWriter) -> Self {
        let IntermediateCaProvider {
            config,
            credentials,
            ..
        } = ca_provider.clone();
        let renewed_files = node_certificate::renewed_files(&config);
        let files = &config.tls;
        let mut directories: Vec<&Path> = Vec::new();
        let mut watches = Vec::new();
        for file in [
            &files.ca,
            &files.certificate,
            &files.key,
            &renewed_files.certificate,
        ] {
            let directory = file.parent().unwrap_or(file);
            if !directories.contains(&directory) {
                directories.push(directory);
                watches.push(DirectoryWatch::for_file(file));
            }
        }
        let cluster = writer.fleet.cluster.clone();
        Self {
            loaded_digests: None,
            config,
            credentials,
            ca_provider,
            secrets: cluster.document(DocumentKind::Secrets),
            keys: writer.fleet.secrets.vault.watch_keys(),
            cluster,
            writer,
            watches,
            last_warning: None,
            last_renewal: None,
        }
    }

    /// Replaces the credentials if their files have changed since the last successful load.
    fn reload(&mut self) -> Result<(), String> {
        let files = node_certificate::current_files(&self.config);
        let digests = file_digests(&files).map_err(|error| error.to_string())?;
        if self.loaded_digests == Some(digests) {
            return Ok(());
        }
        let previous = self.credentials.certificate_details();
        let loaded = node_certificate::load(&self.config).map_err(|error| with_causes(&error))?;
        let replaced = self.credentials.replace(&loaded);
        replaced.map_err(|error| error.to_string())?;
        self.loaded_digests = Some(digests);
        let current = self.credentials.certificate_details();
        if current.serial != previous.serial {
            tracing::info!(
                serial = %current.serial,
                until = %current.not_after,
                "reloaded this node's certificate; new connections use it"
            );
        }
        Ok(())
    }

    /// Describes the certificate for the node's report. If the certificate is revoked, the report shows the revocation
    /// instead of `error`.
    fn certificate_state(&self, error: Option<&str>) -> CertificateState {
        let details = self.credentials.certificate_details();
        let is_revoked = self
            .credentials
            .revocations()
            .is_revoked(&details.revocation_key());
        let revocation_error = is_revoked.then_some(
            "it has been revoked; run `hafleet init --join HOST` on that node with a join token to obtain a new one",
        );
        CertificateState {
            serial: details.serial.to_string(),
            not_before_ms: details.not_before.as_millisecond(),
            not_after_ms: details.not_after.as_millisecond(),
            error: revocation_error.or(error).map(str::to_owned),
        }
    }

    fn warn_if_expiring(&mut self, state: &CertificateState) {
        let is_warning_due = self
            .last_warning
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if !state.is_expiring(Timestamp::now().as_millisecond()) {
            self.last_warning = None;
        } else if is_warning_due {
            self.last_warning = Some(Instant::now());
            let until = self.credentials.certificate_details().not_after;
            tracing::warn!(
                %until,
                "this node's certificate expires soon, and peers will then reject its connections; \
                 run `hafleet pki intermediate` with the root CA's key so that all nodes renew \
                 automatically"
            );
        }
    }

    /// Moves a *pending* CA into the secrets. A new intermediate CA for the fleet starts out as local files on one
    /// node, and is pending while those files exist.
    ///
    /// The move takes two rounds of the loop:
    ///
    /// 1. The secrets have no usable CA, so `current_ca` is the pending CA. This node sends it to the leader.
    /// 2. `current_ca` comes from the secrets. This node sends it again, because its secrets may be on a fork that
    ///    loses. Once a quorum has a CA, the node deletes the local files, to remove the key from its disk.
    async fn store_pending_ca(
        &self,
        current_ca: Option<&IntermediateCa>,
    ) -> Result<StoreCaOutcome, String> {
        let Some(pending) = intermediate_ca::load_pending(&self.config) else {
            return Ok(StoreCaOutcome::Done);
        };
        let stored = current_ca.filter(|ca| self.ca_provider.is_stored(ca));
        let ca = stored.unwrap_or(&pending);
        let leader = self.cluster.view().borrow().leadership.leader.clone();
        let Some(leader) = leader else {
            return Ok(StoreCaOutcome::NoLeader);
        };
        if leader == self.config.node_id {
            let author = self.credentials.identity().principal.to_string();
            let (comment, force, replace) = (String::new(), false, false);
            let intent = WriteIntent::new(author, comment, force);
            let put = self
                .writer
                .put_intermediate_ca(ca, &self.credentials, replace, &intent);
            let committed = put
                .await
                .and_then(|written| v1::WriteSpecResponse::from(written).require_commit());
            committed.map_err(|error| error.to_string())?;
        } else {
            let peer = Peer::new(&self.cluster, &leader).map_err(|error| error.to_string())?;
            // In this RPC name, "issuer" means the intermediate CA.
            peer.put_issuer(ca).await?;
        }
        if stored.is_some() {
            let removals =
                intermediate_ca::pending_files(&self.config).map(|path| file::remove(&path));
            for removal in removals {
                removal.map_err(|error| error.to_string())?;
            }
        }
        Ok(StoreCaOutcome::Done)
    }

    /// Treats the certificates of permanently removed nodes as revoked, once [`REJOIN_GRACE_PERIOD_MS`] has passed.
    ///
    /// A removal is permanent if an operator requested it (`Forgotten`), or if the node's EC2 instance was terminated.
    /// Only certificates that the node has held since before its removal are affected.
    fn reject_removed_nodes(&self) {
        let overrides = self.writer.fleet.overrides.newest();
        let cutoff_ms = now_ms().saturating_sub(REJOIN_GRACE_PERIOD_MS);
        let removed = overrides.value.removed.iter().filter(|(_, removal)| {
            let is_permanent = matches!(
                removal.reason,
                RemovalReason::Forgotten | RemovalReason::Terminated
            );
            is_permanent && removal.provenance.since_ms < cutoff_ms
        });
        let removed = removed.filter_map(|(node, removal)| {
            let since = Timestamp::from_millisecond(removal.provenance.since_ms);
            Some((node.clone(), since.ok()?))
        });
        self.credentials.set_removed_nodes(removed.collect());
    }

    /// Renews this node's certificate if it is due, or if `ca` did not sign it. `ca` is the fleet's intermediate CA.
    ///
    /// If the fleet has no intermediate CA, a node with a per-node CA is asked for the renewal. Per-node CAs are used
    /// only if an intermediate CA, and not a root CA, issued the current certificate.
    async fn renew_if_due(&mut self, ca: Option<&IntermediateCa>) -> Result<(), String> {
        let details = self.credentials.certificate_details();
        let now = Timestamp::now();
        // A certificate that is not valid yet, for example after a clock step, is also due.
        let is_due = now >= details.renewable_from() || now < details.not_before;
        let ca_serial = ca.map(|ca| ca.details().serial.clone());
        // Skip the renewal if the same CA has only just renewed the certificate. The interval is measured on the wall
        // clock. A clock step can invalidate the new certificate, and the step then also ends the interval.
        if let Some((renewed_at, last_ca_serial)) = &self.last_renewal
            && now.duration_since(*renewed_at).abs() < MIN_RENEWAL_INTERVAL
            && *last_ca_serial == ca_serial
        {
            return Ok(());
        }
        match ca {
            Some(ca) if is_due || !self.credentials.is_signed_by(ca) => {
                intermediate_ca::renew_node_certificate(&self.config, ca, &details)?;
            }
            None if is_due && self.credentials.is_issued_by_intermediate_ca() => {
                self.renew_via_peer().await?;
            }
            _ => return Ok(()),
        }
        self.last_renewal = Some((now, ca_serial));
        self.reload()
    }

    /// Generates a new key, and requests its certificate from a node with a per-node CA. Replaces both files.
    async fn renew_via_peer(&self) -> Result<(), String> {
        let view = self.cluster.view();
        let nodes_with_ca: Vec<NodeId> = {
            let view = view.borrow();
            let live = view.live();
            // A node advertises a `join_address` only if it has a CA to sign with.
            let with_ca = live.filter(|member| member.report.join_address.is_some());
            with_ca.map(|member| member.report.id.clone()).collect()
        };
        let mut last_failure = "no live node has an intermediate CA".to_owned();
        for node in nodes_with_ca {
            let signing_request = SigningRequest::generate().map_err(|error| error.to_string())?;
            let response = match Peer::new(&self.cluster, &node) {
                Ok(peer) => peer.renew(signing_request.csr().to_vec()).await,
                Err(error) => Err(error.to_string()),
            };
            match response {
                Ok(certificate) => {
                    let issued = signing_request.with_certificate(certificate);
                    let replaced = issued.replace(&node_certificate::current_files(&self.config));
                    return replaced.map_err(|error| error.to_string());
                }
                Err(error) => last_failure = format!("{node}: {error}"),
            }
        }
        Err(last_failure)
    }
}

impl Reconcile for RenewalLoop {
    const NAME: &'static str = "certificate";

    async fn changed(&mut self) {
        if self.watches.is_empty() {
            return std::future::pending().await;
        }
        let changes = self.watches.iter().map(|watch| Box::pin(watch.changed()));
        tokio::select! {
            _ = select_all(changes) => {}
            Ok(()) = self.secrets.changed() => {}
            Ok(()) = self.keys.changed() => {}
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        // Recreate any directory watch that was lost.
        for watch in &mut self.watches {
            watch.ensure_active();
        }
        // Mark the secrets as seen, so that `changed` waits for the next revision.
        self.secrets.borrow_and_update();
        self.reject_removed_nodes();

        let reload_error = self.reload().err();
        let ca = self.ca_provider.current().map(Arc::new);
        if let Some(ca) = &ca {
            self.credentials.set_intermediate_ca(Arc::clone(ca));
        }
        let renewal = self.renew_if_due(ca.as_deref()).await;
        let renewal_error = renewal
            .err()
            .map(|error| format!("renewal failed: {error}"));
        let certificate_error = reload_error.or(renewal_error);

        let state = self.certificate_state(certificate_error.as_deref());
        self.warn_if_expiring(&state);
        self.cluster.update_report(|report| {
            if report.certificate.as_ref() != Some(&state) {
                report.certificate = Some(state.clone());
            }
        });

        let store_result = self.store_pending_ca(ca.as_deref()).await;
        if let Some(error) = certificate_error {
            return Outcome::Failed(format!("{error}; keeping the previous certificate"));
        }
        match store_result {
            Err(error) => Outcome::Failed(format!(
                "the fleet's intermediate CA is not stored yet: {error}"
            )),
            Ok(StoreCaOutcome::Done) => Outcome::Done,
            Ok(StoreCaOutcome::NoLeader) => Outcome::defer(
                NO_LEADER_RETRY_DELAY,
                "waiting for a leader to store the fleet's intermediate CA",
            ),
        }
    }
}

fn file_digests(files: &IdentityFiles) -> std::io::Result<[Digest; 3]> {
    let digest = |path: &Path| {
        std::fs::read(path)
            .map(|bytes| Digest::of(&bytes))
            .map_err(|error| {
                std::io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })
    };
    Ok([
        digest(&files.ca)?,
        digest(&files.certificate)?,
        digest(&files.key)?,
    ])
}
