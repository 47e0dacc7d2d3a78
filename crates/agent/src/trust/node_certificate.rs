//! Loads and validates the certificate that this node presents to peers and clients.
//!
//! There can be two certificates: one in the files that `agent.toml` names, and one that [`super::renewal`] wrote to
//! the data directory. The newer one is used.
//!
//! A node that renews its own certificate writes only to the data directory, so the configured files may be read-only.
//! In a fleet without a shared intermediate CA, another node issues the renewal. That renewal overwrites the files that
//! are in use, so those files must be writable.

use std::net::IpAddr;

use hafleet_identity::{Credentials, CredentialsError, Identity, IdentityFiles, certificate};

use crate::config::Config;

#[derive(Debug, thiserror::Error)]
pub enum NodeCertificateError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(
        "{error}. Automatic renewal failed: {reason}. Obtain a new certificate with `hafleet init \
         --join HOST` and a join token"
    )]
    NotRenewed { error: Box<Self>, reason: String },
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

impl NodeCertificateError {
    /// Returns whether a new key and a certificate with the same names would fix this error.
    pub(crate) fn is_fixed_by_renewal(&self) -> bool {
        use CredentialsError::{Expired, NotYetValid, WrongKey};
        // `WrongKey` is included because the agent may have stopped between writing the key and the certificate.
        let is_renewable =
            |error: &_| matches!(error, Expired { .. } | NotYetValid { .. } | WrongKey { .. });
        matches!(self, Self::Credentials(error) if is_renewable(error))
    }
}

/// Returns the paths at which the agent stores its self-renewed certificate and key.
pub(crate) fn renewed_files(config: &Config) -> IdentityFiles {
    IdentityFiles {
        ca: config.tls.ca.clone(),
        ..IdentityFiles::from_directory(&config.identity_directory())
    }
}

/// Returns the paths of the certificate to present: the newer of the configured and the self-renewed one.
pub(crate) fn current_files(config: &Config) -> IdentityFiles {
    let not_before = |files: &IdentityFiles| {
        let pem = std::fs::read_to_string(&files.certificate).ok()?;
        let details = certificate::parse_pem(&pem).ok()?;
        Some(details.not_before)
    };
    let renewed = renewed_files(config);
    match not_before(&renewed) > not_before(&config.tls) {
        true => renewed,
        false => config.tls.clone(),
    }
}

/// Loads this node's certificate and key, and checks that they match its configuration.
///
/// # Errors
/// Fails if the files are unusable, or if peers would not accept the certificate for this node and its address.
pub fn load(config: &Config) -> Result<Credentials, NodeCertificateError> {
    let files = current_files(config);
    let display_path = || files.certificate.display().to_string();
    let credentials = Credentials::load(&files)?;
    let expected = Identity::node(config.fleet.clone(), config.node_id.clone());
    if *credentials.identity() != expected {
        return Err(NodeCertificateError::WrongIdentity {
            certificate: display_path(),
            found: credentials.identity().to_string(),
            node: config.node_id.to_string(),
            fleet: config.fleet.to_string(),
        });
    }
    let certified_addresses = &credentials.certificate_details().addresses;
    if !certified_addresses.is_empty() && !certified_addresses.contains(&config.address().ip()) {
        let certified_addresses: Vec<_> = certified_addresses
            .iter()
            .map(ToString::to_string)
            .collect();
        return Err(NodeCertificateError::AddressNotGranted {
            certificate: display_path(),
            address: config.address().ip(),
            granted: certified_addresses.join(", "),
        });
    }
    Ok(credentials)
}
