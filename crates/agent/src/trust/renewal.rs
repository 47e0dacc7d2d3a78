//! This agent's own certificate, key and authorities: read again whenever their files change, so that a renewed
//! certificate is in use without a restart.
//!
//! Files that are wrong change nothing: what was in use before stays in use, and status says what is wrong with them. That
//! is also what is seen for a moment while the files are replaced one after the other.
//!
//! In its last third, or when another than the fleet's issuer has made it, the node renews it alone, by that issuer. In a fleet
//! without one it asks the nodes that have issuers of their own, where such an issuer has made it.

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

/// Where the kernel reports no changes, the files are still read at this interval.
pub(crate) const PACE: Pace = Pace::every_ms(60_000).backoff_ms(1_000, 60_000);

/// Between two warnings that the certificate ends soon.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Between two renewals: what an issuer makes may end soon too, because its own end is near.
const RENEWAL_INTERVAL: SignedDuration = SignedDuration::from_secs(60);

/// For how long a node that was removed as one that does not return may come back by itself: it was a mistake then.
const RETURN_MS: i64 = 30 * 24 * 3_600_000;

/// How soon it is tried again to have an issuer stored while nobody leads.
const NO_LEADER_PAUSE: Duration = Duration::from_secs(1);

/// Keeps credentials as their files are.
pub(crate) struct RenewalLoop {
    config: Arc<Config>,
    credentials: Arc<Credentials>,
    issuers: Issuers,
    cluster: Cluster,
    writer: CertificateWriter,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    watches: Vec<DirectoryWatch>,
    /// What the files were when they were last found good.
    in_use: Option<[Digest; 3]>,
    warned: Option<Instant>,
    /// When it was last renewed, and by which of the fleet's issuers.
    renewed: Option<(Timestamp, Option<Serial>)>,
}

impl RenewalLoop {
    /// For the credentials of `issuers`, which were just read from their files.
    pub(crate) fn new(issuers: Issuers, writer: CertificateWriter) -> Self {
        let Issuers {
            config,
            credentials,
            ..
        } = issuers.clone();
        let own = node_certificate::renewed_files(&config);
        let files = &config.tls;
        let mut directories: Vec<&Path> = Vec::new();
        let mut watches = Vec::new();
        for file in [&files.ca, &files.certificate, &files.key, &own.certificate] {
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
            issuers,
            secrets: cluster.document(DocumentKind::Secrets),
            cluster,
            writer,
            watches,
            warned: None,
            renewed: None,
        }
    }

    /// Takes the files if they are others than those in use.
    fn take(&mut self) -> Result<(), String> {
        let files = node_certificate::files(&self.config);
        let digests = digests(&files).map_err(|error| error.to_string())?;
        if self.in_use == Some(digests) {
            return Ok(());
        }
        let before = self.credentials.facts();
        match node_certificate::load(&self.config) {
            Ok(renewed) => {
                let renewing = self.credentials.replace(&renewed);
                renewing.map_err(|error| error.to_string())?;
            }
            Err(error) => return Err(with_causes(&error)),
        }
        self.in_use = Some(digests);
        let after = self.credentials.facts();
        if after.serial != before.serial {
            tracing::info!(
                serial = %after.serial,
                until = %after.not_after,
                "reloaded this node's certificate; new connections use it"
            );
        }
        Ok(())
    }

    fn state(&self, error: Option<&str>) -> CertificateState {
        let facts = self.credentials.facts();
        let revoked = self
            .credentials
            .revocations()
            .is_revoked(&facts.revocable());
        let revoked = revoked.then_some(
            "it has been revoked; run `hafleet init --join HOST` on that node with a join token to obtain a new one",
        );
        CertificateState {
            serial: facts.serial.to_string(),
            not_before_ms: facts.not_before.as_millisecond(),
            not_after_ms: facts.not_after.as_millisecond(),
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

    /// Has the leader store the issuer that lies beside this node's certificate, if one does and `issuer`, which the fleet goes
    /// by, is no other. Its key is there no longer than that. Whether it was tried.
    async fn bring_issuer(&self, issuer: Option<&Issuer>) -> Result<bool, String> {
        let Some(waiting) = issuer::waiting(&self.config) else {
            return Ok(true);
        };
        if issuer.is_some_and(|issuer| self.issuers.is_stored(issuer)) {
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
                .put_issuer(&waiting, &self.credentials, false, &intent);
            return put.await.map(|_| true).map_err(|error| error.to_string());
        }
        let peer = Peer::to(&self.cluster, &leader).map_err(|error| error.to_string())?;
        peer.put_issuer(&waiting).await.map(|()| true)
    }

    /// Refuses nodes that somebody or EC2 has removed long ago, and that come back with what they had then.
    fn shut_out(&self) {
        let overrides = self.writer.fleet.overrides.newest();
        let latest = now_ms().saturating_sub(RETURN_MS);
        let removed = overrides.value.removed.iter().filter(|(_, removal)| {
            let is_final = matches!(
                removal.reason,
                RemovalReason::Forgotten | RemovalReason::Terminated
            );
            is_final && removal.provenance.since_ms < latest
        });
        let removed = removed.filter_map(|(node, removal)| {
            let since = Timestamp::from_millisecond(removal.provenance.since_ms);
            Some((node.clone(), since.ok()?))
        });
        self.credentials.shut_out(removed.collect());
    }

    /// Renews the certificate if it is time to: by the fleet's `issuer`, or else by that of another node.
    async fn renew(&mut self, issuer: Option<&Issuer>) -> Result<(), String> {
        let facts = self.credentials.facts();
        let now = Timestamp::now();
        let is_last_third = now >= facts.renewable_from() || now < facts.not_before;
        let by = issuer.map(|issuer| issuer.facts().serial.clone());
        // By the wall clock: one that has jumped is a reason to look again.
        if let Some((at, last)) = &self.renewed
            && now.duration_since(*at).abs() < RENEWAL_INTERVAL
            && *last == by
        {
            return Ok(());
        }
        match issuer {
            Some(issuer) if is_last_third || !self.credentials.is_by(issuer) => {
                issuer::certify_own(&self.config, issuer, &facts)?;
            }
            None if is_last_third && self.credentials.is_by_issuer() => self.ask_issuers().await?,
            _ => return Ok(()),
        }
        self.renewed = Some((now, by));
        self.take()
    }

    /// Has a node with an issuer of its own certify a new key, and puts both in place of the files.
    async fn ask_issuers(&self) -> Result<(), String> {
        let view = self.cluster.view();
        let issuers: Vec<NodeId> = {
            let view = view.borrow();
            let live = view.live();
            let issuers = live.filter(|member| member.report.join_address.is_some());
            issuers.map(|member| member.report.id.clone()).collect()
        };
        let mut failure = "no live node has an intermediate CA".to_owned();
        for node in issuers {
            let key = KeyRequest::make().map_err(|error| error.to_string())?;
            let asked = match Peer::to(&self.cluster, &node) {
                Ok(forward) => forward.renew(key.request().to_vec()).await,
                Err(error) => Err(error.to_string()),
            };
            match asked {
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
        let mut taken = self.take();
        let issuer = self.issuers.newest().map(Arc::new);
        if let Some(issuer) = &issuer {
            self.credentials.know_issuer(Arc::clone(issuer));
        }
        if let Err(error) = self.renew(issuer.as_deref()).await {
            taken = taken.and(Err(format!("renewal failed: {error}")));
        }
        let state = self.state(taken.as_ref().err().map(String::as_str));
        self.warn(&state);
        self.cluster.report(|report| {
            if report.certificate.as_ref() != Some(&state) {
                report.certificate = Some(state.clone());
            }
        });
        match (taken, self.bring_issuer(issuer.as_deref()).await) {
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
