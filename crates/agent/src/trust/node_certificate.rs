//! The certificate that this node shows to others.
//!
//! Its files are those that `agent.toml` names, or the pair in the data directory that the agent has made itself
//! ([`super::issuer`]): whichever was made last. So it renews itself also where it may not write to the first.

use std::net::IpAddr;

use hafleet_identity::{Credentials, CredentialsError, Identity, IdentityFiles, certificate};

use crate::config::Config;

/// Why a node's certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OwnCertificateError {
    /// The certificate, key or authority cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The certificate has ended, and could not be renewed.
    #[error(
        "{error}. Automatic renewal failed: {why}. Obtain a new certificate with `hafleet init \
         --join HOST` and a join token"
    )]
    NotRenewed { error: Box<Self>, why: String },
    /// The certificate is another node's.
    #[error(
        "{certificate} belongs to {found}, but this is node {node} of fleet {fleet}; issue a \
         certificate with `hafleet pki issue --node {node} --out {node}`, or set node_id and fleet \
         to match the certificate"
    )]
    WrongIdentity {
        certificate: String,
        found: String,
        node: String,
        fleet: String,
    },
    /// The certificate does not hold for the address that others are told.
    #[error(
        "{certificate} is valid for {granted}, but `address` in agent.toml is {address}; issue a \
         certificate with `--address {address}`, or change `address`"
    )]
    AddressNotGranted {
        certificate: String,
        address: IpAddr,
        granted: String,
    },
}

impl OwnCertificateError {
    /// Whether a new key and certificate with the same names would mend it.
    pub(crate) fn has_ended(&self) -> bool {
        use CredentialsError::{Expired, NotYetValid, WrongKey};
        // The agent may have been stopped between writing one and the other.
        let is_mended =
            |error: &_| matches!(error, Expired { .. } | NotYetValid { .. } | WrongKey { .. });
        matches!(self, Self::Credentials(error) if is_mended(error))
    }
}

/// Where the agent puts the certificate that it has made itself, with its key.
pub(crate) fn renewed_files(config: &Config) -> IdentityFiles {
    IdentityFiles {
        ca: config.tls.ca.clone(),
        ..IdentityFiles::from_directory(&config.identity_directory())
    }
}

/// Where the certificate is that this node shows: the one that was made last.
pub(crate) fn files(config: &Config) -> IdentityFiles {
    let made = |files: &IdentityFiles| {
        let pem = std::fs::read_to_string(&files.certificate).ok()?;
        let facts = certificate::describe(&pem).ok()?;
        Some(facts.not_before)
    };
    let renewed = renewed_files(config);
    match made(&renewed) > made(&config.tls) {
        true => renewed,
        false => config.tls.clone(),
    }
}

/// Reads this node's certificate and key, and sees whether they are its own.
///
/// # Errors
/// Why others would not take them for this node's.
pub fn load(config: &Config) -> Result<Credentials, OwnCertificateError> {
    let files = files(config);
    let shown = || files.certificate.display().to_string();
    let credentials = Credentials::load(&files)?;
    let expected = Identity::node(config.fleet.clone(), config.node_id.clone());
    if *credentials.identity() != expected {
        return Err(OwnCertificateError::WrongIdentity {
            certificate: shown(),
            found: credentials.identity().to_string(),
            node: config.node_id.to_string(),
            fleet: config.fleet.to_string(),
        });
    }
    let granted = &credentials.facts().addresses;
    if !granted.is_empty() && !granted.contains(&config.address().ip()) {
        let granted: Vec<_> = granted.iter().map(ToString::to_string).collect();
        return Err(OwnCertificateError::AddressNotGranted {
            certificate: shown(),
            address: config.address().ip(),
            granted: granted.join(", "),
        });
    }
    Ok(credentials)
}
