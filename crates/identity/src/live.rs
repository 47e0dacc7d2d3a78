//! Credentials as they are in use, shared by all connections that were set up with them.

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hafleet_model::{FleetName, NodeId};
use jiff::Timestamp;
use parking_lot::{Mutex, RwLock};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use tokio::time::Sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::certificate::{self, CertificateError, CertificateFacts, Revocable};
use crate::issuer;
use crate::principal::{Identity, Principal};
use crate::revocation::RevocationList;
use crate::revocation::known::Revocations;
use crate::trust::Trust;
use crate::verify::{Refusal, refuse};

/// Certificate, key and authorities, which belong together.
#[derive(Debug)]
pub(crate) struct Material {
    pub(crate) facts: CertificateFacts,
    pub(crate) authorities: Vec<CertificateDer<'static>>,
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) certified: Arc<CertifiedKey>,
    /// Holds certificates to our authorities alone, to their validity, and to the client's use.
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

/// The credentials that handshakes use. They outlive the [`crate::Credentials`] that it was made with where a connection needs it.
#[derive(Debug)]
pub(crate) struct LiveCredentials {
    fleet: FleetName,
    state: RwLock<State>,
    connections: Arc<OpenConnections>,
}

#[derive(Debug)]
struct State {
    material: Arc<Material>,
    revocations: Arc<Revocations>,
    /// Certificates of the fleet's issuers from elsewhere than our own chain, whether they count or not.
    heard: Vec<CertificateDer<'static>>,
    /// The signers that count, by all of these.
    trust: Arc<Trust>,
}

impl State {
    /// Looks anew at who counts. The lists of who does not are left out.
    fn judge(&mut self, fleet: &FleetName) {
        let (material, revocations) = (&self.material, &self.revocations);
        self.trust = Arc::new(Trust::new(fleet, material, &self.heard, revocations));
        let signers = [&material.authorities, self.trust.issuers()].concat();
        self.revocations = Arc::new(revocations.signed_by(&signers));
    }
}

impl LiveCredentials {
    pub(crate) fn new(fleet: FleetName, material: Material) -> Arc<Self> {
        let (material, revocations) = (Arc::new(material), Arc::default());
        let trust = Trust::new(&fleet, &material, &[], &revocations);
        Arc::new(Self {
            fleet,
            state: RwLock::new(State {
                material,
                revocations,
                heard: Vec::new(),
                trust: Arc::new(trust),
            }),
            connections: Arc::default(),
        })
    }

    pub(crate) fn material(&self) -> Arc<Material> {
        Arc::clone(&self.state.read().material)
    }

    pub(crate) fn revocations(&self) -> Arc<Revocations> {
        Arc::clone(&self.state.read().revocations)
    }

    pub(crate) fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.state.read().trust)
    }

    pub(crate) fn replace(&self, material: Arc<Material>) {
        let mut state = self.state.write();
        state.material = material;
        state.judge(&self.fleet);
    }

    /// Takes `heard` for the issuers of the fleet, as far as they count, beside those of our own chain.
    pub(crate) fn hear(&self, heard: Vec<CertificateDer<'static>>) {
        let mut state = self.state.write();
        if state.heard != heard {
            state.heard = heard;
            state.judge(&self.fleet);
        }
    }

    /// Takes `list` if it is newer than what is there, or says more. Whether it was.
    pub(crate) fn revoke(&self, list: RevocationList) -> bool {
        {
            let mut state = self.state.write();
            let Some(more) = state.revocations.with(list) else {
                return false;
            };
            state.revocations = Arc::new(more);
            state.judge(&self.fleet);
        }
        self.cut();
        true
    }

    /// Takes the certificates of these nodes for revoked that go back to before the moment beside each.
    pub(crate) fn shut_out(&self, nodes: BTreeMap<NodeId, Timestamp>) {
        {
            let mut state = self.state.write();
            let revocations = Revocations::clone(&state.revocations);
            state.revocations = Arc::new(revocations.shutting_out(nodes));
        }
        self.cut();
    }

    /// Breaks the connections with those who are revoked.
    fn cut(&self) {
        let revocations = self.revocations();
        self.connections
            .cut(|certificate| revocations.is_revoked(certificate));
    }

    /// Ties a connection to the certificates that its other side has shown, and to the fleet's issuer that stands behind them:
    /// it breaks when one of them is revoked.
    ///
    /// A user's connection also closes when the certificate expires. A node's does not: it outlives many renewals, and closing it
    /// would turn a failed renewal into the loss of the quorum.
    pub(crate) fn guard(&self, chain: &[CertificateDer<'_>]) -> RevocationGuard {
        let mut guard = self.connections.open(self.trust().behind(chain));
        let remaining = chain.first().and_then(remaining_user_access);
        guard.expiry = remaining.map(|remaining| Box::pin(tokio::time::sleep(remaining)));
        // A list that came between the handshake and now is seen here, a later one by `revoke`.
        let revocations = self.revocations();
        guard.cut_if(|certificate| revocations.is_revoked(certificate));
        guard
    }

    /// The holder of a client's certificate, when it is one that counts.
    pub(crate) fn check_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, rustls::Error> {
        let trust = self.trust();
        trust
            .verifier()
            .verify_client_cert(leaf, intermediates, now)?;
        self.member(leaf, intermediates).map_err(refuse)
    }

    /// The holder of a certificate whose signatures and validity were checked, when that is somebody of our fleet, it is not
    /// revoked, and who vouched for them may.
    pub(crate) fn member(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Identity, Refusal> {
        let unusable = |error: CertificateError| Refusal::Unusable {
            reason: error.to_string(),
        };
        let (identity, _) = certificate::holder(leaf).map_err(unusable)?;
        if identity.fleet != self.fleet {
            return Err(Refusal::OtherFleet {
                found: identity.fleet,
            });
        }
        let revocations = self.revocations();
        let chain = std::iter::once(leaf).chain(intermediates);
        let shown = certificate::revocables(chain).map_err(unusable)?;
        if shown.iter().any(|one| revocations.is_revoked(one)) {
            return Err(Refusal::Revoked);
        }
        // The signature was made by whom the certificate names as its issuer. No issuer of a single node has the name of an
        // authority, or of an issuer of the fleet: only an authority could have given it that.
        let may_vouch = certificate::is_issued_by(leaf, &self.material().authorities)
            || issuer::is_of_fleet(leaf, &self.fleet);
        match identity.principal {
            Principal::Person { .. } if !may_vouch => Err(Refusal::NotByAuthority {
                found: identity.principal,
            }),
            _ => Ok(identity),
        }
    }
}

/// Returns the time until `leaf` expires, if it is a user's certificate.
fn remaining_user_access(leaf: &CertificateDer<'_>) -> Option<Duration> {
    let facts = certificate::facts(leaf).ok()?;
    let is_user = facts.identity?.node_id().is_none();
    let remaining = Duration::try_from(facts.not_after.duration_since(Timestamp::now()));
    is_user.then(|| remaining.unwrap_or_default())
}

/// Shows our certificate, whichever it is at the time.
#[derive(Debug)]
pub(crate) struct OwnCertificate(pub(crate) Arc<LiveCredentials>);

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.material().certified))
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.material().certified))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// All open connections by the certificates that their other sides have shown, so that they can be broken.
#[derive(Debug, Default)]
pub(crate) struct OpenConnections {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    next: u64,
    open: HashMap<u64, (Vec<Revocable>, CancellationToken)>,
}

impl OpenConnections {
    pub(crate) fn open(self: &Arc<Self>, certificates: Vec<Revocable>) -> RevocationGuard {
        let token = CancellationToken::new();
        let mut table = self.table.lock();
        let id = table.next;
        table.next += 1;
        table.open.insert(id, (certificates.clone(), token.clone()));
        RevocationGuard {
            id,
            connections: Arc::clone(self),
            certificates,
            cut: Box::pin(token.clone().cancelled_owned()),
            token,
            expiry: None,
        }
    }

    /// Breaks every connection one of whose certificates `is_meant`.
    pub(crate) fn cut(&self, is_meant: impl Fn(&Revocable) -> bool) {
        for (certificates, token) in self.table.lock().open.values() {
            if certificates.iter().any(&is_meant) {
                token.cancel();
            }
        }
    }
}

/// The guard of an open connection, by which it is broken.
#[derive(Debug)]
pub(crate) struct RevocationGuard {
    id: u64,
    connections: Arc<OpenConnections>,
    certificates: Vec<Revocable>,
    token: CancellationToken,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Fires when the peer's certificate expires.
    expiry: Option<Pin<Box<Sleep>>>,
}

impl RevocationGuard {
    /// Breaks this one if one of its certificates `is_meant`.
    pub(crate) fn cut_if(&self, is_meant: impl Fn(&Revocable) -> bool) {
        if self.certificates.iter().any(is_meant) {
            self.token.cancel();
        }
    }

    /// Ready with an error once the connection has been broken.
    pub(crate) fn poll_cut(&mut self, context: &mut Context<'_>) -> Poll<std::io::Error> {
        if let Some(expiry) = &mut self.expiry
            && expiry.as_mut().poll(context).is_ready()
        {
            self.token.cancel();
        }
        self.cut.as_mut().poll(context).map(|()| broken())
    }

    /// An error if the connection has been broken.
    pub(crate) fn check(&self) -> std::io::Result<()> {
        if self.token.is_cancelled() {
            Err(broken())
        } else {
            Ok(())
        }
    }
}

fn broken() -> std::io::Error {
    std::io::Error::new(
        std::io::ErrorKind::ConnectionAborted,
        "the peer's certificate has been revoked or has expired",
    )
}

impl Drop for RevocationGuard {
    fn drop(&mut self) {
        self.connections.table.lock().open.remove(&self.id);
    }
}
