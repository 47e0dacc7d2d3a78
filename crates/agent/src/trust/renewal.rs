//! Reloads and renews this node's certificate without a restart.
//!
//! The certificate, key and root CAs are reloaded whenever their files change. If the files are invalid, the previous
//! credentials stay in use and status reports the error. That also happens briefly while the files are replaced one by
//! one.
//!
//! The node renews its own certificate with the fleet's intermediate CA, either in the last third of the certificate's
//! lifetime or when another CA issued it. In a fleet without that CA, a certificate from a per-node intermediate CA is
//! renewed by a node that has such a CA.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use hafleet_api::call::Intent;
use hafleet_cluster::Cluster;
use hafleet_controllers::certificates::writer::CertificateWriter;
use hafleet_discovery::DirectoryWatch;
use hafleet_identity::certificate::Serial;
use hafleet_identity::{Credentials, IdentityFiles, Issuer, KeyRequest};
use hafleet_kit::file;
use hafleet_model::overrides::RemovalReason;
use hafleet_model::report::CertificateState;
use hafleet_model::{Digest, Document, DocumentKind, NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Pace, Peer, Reconcile, now_ms};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use super::issuer::{self, Issuers};
use super::node_certificate;
use crate::config::Config;

/// The files are also polled at this interval, in case the kernel reports no changes.
pub(crate) const PACE: Pace = Pace::every_ms(60_000).backoff_ms(1_000, 60_000);

/// The minimum interval between warnings that the certificate expires soon.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The minimum interval between renewals. If the CA is about to expire, a renewed certificate may immediately be due
/// again.
const RENEWAL_INTERVAL: SignedDuration = SignedDuration::from_secs(60);

/// The period during which a permanently removed node may still rejoin automatically, in case the removal was a
/// mistake.
const RETURN_MS: i64 = 30 * 24 * 3_600_000;

/// The delay before retrying to store a pending CA while there is no leader.
const NO_LEADER_PAUSE: Duration = Duration::from_secs(1);

/// The control loop that keeps the credentials in sync with their files and renews the certificate.
pub(crate) struct RenewalLoop {
    config: Arc<Config>,
    credentials: Arc<Credentials>,
    issuers: Issuers,
    cluster: Cluster,
    writer: CertificateWriter,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    watches: Vec<DirectoryWatch>,
    /// The digests of the files that were last loaded successfully.
    in_use: Option<[Digest; 3]>,
    warned: Option<Instant>,
    /// The time of the last renewal, and the serial number of the fleet's intermediate CA that performed it.
    renewed: Option<(Timestamp, Option<Serial>)>,
}

impl RenewalLoop {
    /// Creates the loop for the credentials in `ca_provider`, which have just been loaded from their files.
    pub(crate) fn new(ca_provider: Issuers, writer: CertificateWriter) -> Self {
        let Issuers {
            config,
            credentials,
            ..
        } = ca_provider.clone();
        let renewed_files = node_certificate::renewed_files(&config);
        let files = &config.tls;
        let mut directories: Vec<&Path> = Vec::new();
        let mut watches = Vec::new();
        for file in [&files.ca, &files.certificate, &files.key, &renewed_files.certificate] {
            let directory = file.parent().unwrap_or(file);
            if !directories.contains(&directory) {
                directories.push(directory);
                watches.push(DirectoryWatch::of(file));
            }
        }
        let cluster = writer.fleet.cluster.clone();
        Self {
            in_use: None,
            config,
            credentials,
            issuers: ca_provider,
            secrets: cluster.document(DocumentKind::Secrets),
            cluster,
            writer,
            watches,
            warned: None,
            renewed: None,
        }
    }

    /// Reloads the credentials if their files have changed.
    fn take(&mut self) -> Result<(), String> {
        let files = node_certificate::files(&self.config);
        let digests = digests(&files).map_err(|error| error.to_string())?;
        if self.in_use == Some(digests) {
            return Ok(());
        }
        let previous = self.credentials.facts();
        match node_certificate::load(&self.config) {
            Ok(loaded) => {
                let result = self.credentials.replace(&loaded);
                result.map_err(|error| error.to_string())?;
            }
            Err(error) => return Err(with_causes(&error)),
        }
        self.in_use = Some(digests);
        let current = self.credentials.facts();
        if current.serial != previous.serial {
            tracing::info!(
                serial = %current.serial,
                until = %current.not_after,
                "reloaded this node's certificate; new connections use it"
            );
        }
        Ok(())
    }

    fn state(&self, error: Option<&str>) -> CertificateState {
        let details = self.credentials.facts();
        let revoked = self
            .credentials
            .revocations()
            .is_revoked(&details.revocable());
        let revoked = revoked.then_some(
            "it has been revoked; run `hafleet init --join HOST` on that node with a join token to obtain a new one",
        );
        CertificateState {
            serial: details.serial.to_string(),
            not_before_ms: details.not_before.as_millisecond(),
            not_after_ms: details.not_after.as_millisecond(),
            error: revoked.or(error).map(str::to_owned),
        }
    }

    fn warn(&mut self, state: &CertificateState) {
        let is_due = self
            .warned
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if !state.is_ending(Timestamp::now().as_millisecond()) {
            self.warned = None;
        } else if is_due {
            self.warned = Some(Instant::now());
            let until = self.credentials.facts().not_after;
            tracing::warn!(
                %until,
                "this node's certificate expires soon, and peers will then reject its connections; \
                 run `hafleet pki intermediate` with the root CA's key so that all nodes renew \
                 automatically"
            );
        }
    }

    /// Sends the pending intermediate CA, if any, to the leader for storage. Once `current_ca` is in the fleet's
    /// secrets, deletes the pending files instead, so that the key does not stay on disk.
    ///
    /// Returns `false` if the attempt must be repeated because there is no leader.
    async fn bring_issuer(&self, current_ca: Option<&Issuer>) -> Result<bool, String> {
        let Some(pending) = issuer::waiting(&self.config) else {
            return Ok(true);
        };
        if current_ca.is_some_and(|ca| self.issuers.is_stored(ca)) {
            let removed = issuer::files(&self.config).map(|path| file::remove(&path));
            let removed: Result<Vec<()>, _> = removed.into_iter().collect();
            return removed.map(|_| true).map_err(|error| error.to_string());
        }
        let leader = self.cluster.view().borrow().leadership.leader.clone();
        let Some(leader) = leader else {
            return Ok(false);
        };
        if leader == self.config.node_id {
            let author = self.credentials.identity().principal.to_string();
            let intent = Intent::new(author, String::new(), false);
            let put = self
                .writer
                .put_issuer(&pending, &self.credentials, false, &intent);
            return put.await.map(|_| true).map_err(|error| error.to_string());
        }
        let peer = Peer::to(&self.cluster, &leader).map_err(|error| error.to_string())?;
        peer.put_issuer(&pending).await.map(|()| true)
    }

    /// Rejects the old certificates of nodes that an operator or EC2 removed more than [`REJOIN_GRACE_PERIOD_MS`] ago.
    fn shut_out(&self) {
        let overrides = self.writer.fleet.overrides.newest();
        let cutoff_ms = now_ms().saturating_sub(RETURN_MS);
        let removed = overrides.value.removed.iter().filter(|(_, removal)| {
            let is_final = matches!(
                removal.reason,
                RemovalReason::Forgotten | RemovalReason::Terminated
            );
            is_final && removal.provenance.since_ms < cutoff_ms
        });
        let removed = removed.filter_map(|(node, removal)| {
            let since = Timestamp::from_millisecond(removal.provenance.since_ms);
            Some((node.clone(), since.ok()?))
        });
        self.credentials.shut_out(removed.collect());
    }

    /// Renews the certificate if it is due, with the fleet's CA if there is one and otherwise through another node.
    async fn renew(&mut self, ca: Option<&Issuer>) -> Result<(), String> {
        let details = self.credentials.facts();
        let now = Timestamp::now();
        let is_last_third = now >= details.renewable_from() || now < details.not_before;
        let ca_serial = ca.map(|ca| ca.facts().serial.clone());
        // Use the wall clock, because a clock jump is a reason to check again.
        if let Some((renewed_at, last_ca_serial)) = &self.renewed
            && now.duration_since(*renewed_at).abs() < RENEWAL_INTERVAL
            && *last_ca_serial == ca_serial
        {
            return Ok(());
        }
        match ca {
            Some(ca) if is_last_third || !self.credentials.is_by(ca) => {
                issuer::certify_own(&self.config, ca, &details)?;
            }
            None if is_last_third && self.credentials.is_by_issuer() => self.ask_issuers().await?,
            _ => return Ok(()),
        }
        self.renewed = Some((now, ca_serial));
        self.take()
    }

    /// Requests a certificate for a new key from a node with a per-node CA, and replaces the certificate and key files.
    async fn ask_issuers(&self) -> Result<(), String> {
        let view = self.cluster.view();
        let candidates: Vec<NodeId> = {
            let view = view.borrow();
            let live = view.live();
            let candidates = live.filter(|member| member.report.join_address.is_some());
            candidates.map(|member| member.report.id.clone()).collect()
        };
        let mut failure = "no live node has an intermediate CA".to_owned();
        for node in candidates {
            let key = KeyRequest::make().map_err(|error| error.to_string())?;
            let response = match Peer::to(&self.cluster, &node) {
                Ok(peer) => peer.renew(key.request().to_vec()).await,
                Err(error) => Err(error.to_string()),
            };
            match response {
                Ok(certificate) => {
                    let issued = key.certified(certificate);
                    let replaced = issued.replace(&node_certificate::files(&self.config));
                    return replaced.map_err(|error| error.to_string());
                }
                Err(error) => failure = format!("{node}: {error}"),
            }
        }
        Err(failure)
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
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        for watch in &mut self.watches {
            watch.renew();
        }
        self.secrets.borrow_and_update();
        self.shut_out();
        let mut result = self.take();
        let ca = self.issuers.newest().map(Arc::new);
        if let Some(ca) = &ca {
            self.credentials.know_issuer(Arc::clone(ca));
        }
        if let Err(error) = self.renew(ca.as_deref()).await {
            result = result.and(Err(format!("renewal failed: {error}")));
        }
        let state = self.state(result.as_ref().err().map(String::as_str));
        self.warn(&state);
        self.cluster.report(|report| {
            if report.certificate.as_ref() != Some(&state) {
                report.certificate = Some(state.clone());
            }
        });
        match (result, self.bring_issuer(ca.as_deref()).await) {
            (Err(error), _) => {
                Outcome::Failed(format!("{error}; keeping the previous certificate"))
            }
            (Ok(()), Err(error)) => {
                Outcome::Failed(format!("the fleet's intermediate CA is not stored yet: {error}"))
            }
            (Ok(()), Ok(true)) => Outcome::Done,
            (Ok(()), Ok(false)) => Outcome::later(
                NO_LEADER_PAUSE,
                "waiting for a leader to store the fleet's intermediate CA",
            ),
        }
    }
}

fn digests(files: &IdentityFiles) -> std::io::Result<[Digest; 3]> {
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
