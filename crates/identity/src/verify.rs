//! Certificate verification during the TLS handshake.
//!
//! Client and server run these checks on each other's certificate, in order:
//!
//! 1. The certificate chains to a trusted CA, is currently valid and has the right key usage.
//! 2. Its SPIFFE ID names this fleet. A SPIFFE ID is a `spiffe://` URI that identifies the holder.
//! 3. It is not revoked.
//! 4. If a *per-node* intermediate CA signed it, it belongs to a node. Such a CA may not certify users.
//!
//! A client also checks the server's identity against an [`ExpectedPeer`]. Host names are not checked, because a load
//! balancer's address can change while its identity does not.

use std::sync::Arc;

use hafleet_model::{FleetName, NodeId};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError as TlsCertificateError, DistinguishedName, OtherError,
};

use crate::credentials::provider;
use crate::live::LiveCredentials;
use crate::principal::Principal;

/// The identity that a client requires the server to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedPeer {
    AnyNode,
    Node(NodeId),
}

/// The reason why either side rejected a handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsRejection {
    #[error("the certificate was issued by another CA")]
    UnknownCa,
    /// A trusted CA signed the certificate, but its SPIFFE ID names another fleet.
    #[error("the certificate belongs to another fleet, {found}")]
    OtherFleet { found: FleetName },
    /// The certificate is malformed, has no SPIFFE ID, or has the wrong key usage.
    #[error("the certificate is not usable: {reason}")]
    Unusable { reason: String },
    #[error("the certificate belongs to user {found}, but only a node can act as a server")]
    NotANode { found: Principal },
    #[error("the certificate belongs to node {found}, but {expected} was expected")]
    OtherNode { found: NodeId, expected: NodeId },
    #[error("the certificate has expired or is not valid yet")]
    Expired,
    #[error("the certificate has been revoked")]
    Revoked,
    #[error(
        "the certificate of user {found} was issued by a per-node intermediate CA, which can certify only nodes"
    )]
    UserFromNodeCa { found: Principal },
    #[error("no certificate was presented")]
    Missing,
    /// The peer rejected the local certificate with a generic TLS alert. This happens if the certificate names another
    /// fleet or has no SPIFFE ID.
    #[error("the certificate was not accepted; it probably belongs to another fleet")]
    NotAccepted,
    /// A TLS failure that is unrelated to certificates.
    #[error("TLS failed: {reason}")]
    Protocol { reason: String },
}

impl TlsRejection {
    /// Returns advice for the owner of the rejected certificate.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Expired => {
                "renew it with `hafleet pki renew`, sign in again with `hafleet login`, or run \
                 `hafleet init --join HOST` on a node; if it was issued recently, compare the \
                 clocks of both machines"
            }
            Self::Revoked => {
                "issue a new one with `hafleet pki issue`, or run `hafleet init --join HOST` on a node"
            }
            Self::UserFromNodeCa { .. } => "reissue it with the root CA",
            _ => "both sides need certificates from the same CA and fleet",
        }
    }

    /// Classifies a handshake error, which is either a local verification failure or an alert from the peer.
    pub(crate) fn from_tls_error(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => Self::from_certificate_error(error),
            rustls::Error::NoCertificatesPresented => Self::Missing,
            rustls::Error::AlertReceived(alert) => Self::from_alert(*alert),
            other => Self::Protocol {
                reason: other.to_string(),
            },
        }
    }

    fn from_certificate_error(error: &TlsCertificateError) -> Self {
        match error {
            TlsCertificateError::Other(OtherError(inner)) => match inner.downcast_ref::<Self>() {
                Some(rejection) => rejection.clone(),
                None => Self::Unusable {
                    reason: inner.to_string(),
                },
            },
            // A bad signature usually means that another CA has the same name as a trusted one.
            TlsCertificateError::UnknownIssuer | TlsCertificateError::BadSignature => {
                Self::UnknownCa
            }
            TlsCertificateError::Expired
            | TlsCertificateError::ExpiredContext { .. }
            | TlsCertificateError::NotValidYet
            | TlsCertificateError::NotValidYetContext { .. } => Self::Expired,
            TlsCertificateError::Revoked => Self::Revoked,
            other => Self::Unusable {
                reason: other.to_string(),
            },
        }
    }

    /// Classifies the alerts that rustls and OpenSSL send when they reject a certificate (RFC 8446 section 6.2).
    fn from_alert(alert: AlertDescription) -> Self {
        match alert {
            AlertDescription::UnknownCA | AlertDescription::DecryptError => Self::UnknownCa,
            AlertDescription::CertificateExpired => Self::Expired,
            AlertDescription::CertificateRevoked => Self::Revoked,
            AlertDescription::CertificateRequired => Self::Missing,
            AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
                Self::NotAccepted
            }
            other => Self::Protocol {
                reason: format!("alert {other:?}"),
            },
        }
    }
}

/// Wraps `rejection` in a rustls error, from which [`TlsRejection::from_tls_error`] recovers it.
pub(crate) fn to_tls_error(rejection: TlsRejection) -> rustls::Error {
    let error = match rejection {
        // Revocation has its own TLS alert, so the peer also learns the reason.
        TlsRejection::Revoked => TlsCertificateError::Revoked,
        other => TlsCertificateError::Other(OtherError(Arc::new(other))),
    };
    rustls::Error::InvalidCertificate(error)
}

pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

/// Implements the handshake signature methods that all of this crate's verifiers share.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = crate::verify::algorithms();
            rustls::crypto::verify_tls12_signature(message, certificate, signed, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = crate::verify::algorithms();
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            crate::verify::algorithms().supported_schemes()
        }
    };
}
pub(crate) use signature_checks;

/// A server's verifier of client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    live: Arc<LiveCredentials>,
    is_mandatory: bool,
}

impl ClientVerifier {
    pub(crate) fn mandatory(live: Arc<LiveCredentials>) -> Self {
        Self {
            live,
            is_mandatory: true,
        }
    }

    /// Creates a verifier that accepts clients without a certificate. A certificate that a client sends must be valid.
    pub(crate) fn optional(live: Arc<LiveCredentials>) -> Self {
        Self {
            live,
            is_mandatory: false,
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no list of accepted CAs, because a client withholds its certificate if its CA is not on the list. Such a
        // client would get a "certificate required" alert instead of the real reason, "unknown CA".
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.live.verify_client(end_entity, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}

/// A client's verifier of server certificates.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    live: Arc<LiveCredentials>,
    expected: ExpectedPeer,
}

impl ServerVerifier {
    pub(crate) fn new(live: Arc<LiveCredentials>, expected: ExpectedPeer) -> Self {
        Self { live, expected }
    }

    /// Runs checks 2 to 4 from the module documentation, and checks that the server is the expected node.
    fn check_identity(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), TlsRejection> {
        let principal = self
            .live
            .verify_membership(certificate, intermediates)?
            .principal;
        match (principal, &self.expected) {
            (Principal::Node(found), ExpectedPeer::Node(expected)) if found != *expected => {
                Err(TlsRejection::OtherNode {
                    found,
                    expected: expected.clone(),
                })
            }
            (Principal::Node(_), _) => Ok(()),
            (found @ Principal::User { .. }, _) => Err(TlsRejection::NotANode { found }),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = algorithms().all;
        let trust = self.live.trust();
        let chain_result = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            trust.roots(),
            intermediates,
            now,
            algorithms,
        );
        match chain_result {
            // A wrong key usage can mean that the server sent a user certificate. `check_identity` reports that case
            // with the clearer error `NotANode`.
            Err(rustls::Error::InvalidCertificate(
                TlsCertificateError::InvalidPurpose
                | TlsCertificateError::InvalidPurposeContext { .. },
            )) => {
                self.check_identity(end_entity, intermediates)
                    .map_err(to_tls_error)?;
                Err(to_tls_error(TlsRejection::Unusable {
                    reason: "it does not allow server authentication".to_owned(),
                }))
            }
            Err(error) => Err(error),
            Ok(()) => {
                self.check_identity(end_entity, intermediates)
                    .map_err(to_tls_error)?;
                Ok(ServerCertVerified::assertion())
            }
        }
    }

    signature_checks!();
}
