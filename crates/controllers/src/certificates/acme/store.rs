//! Stores the ACME account, renewal requests and issued certificates in the fleet's secrets.

use std::collections::BTreeMap;

use hafleet_acme::{AcmeError, AcmeErrorKind, new_account};
use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_identity::Bundle;
use hafleet_model::secrets::{CertificateName, IssuanceRecord, PendingRevocation, SecretsError};
use hafleet_model::spec::CertificateOrder;
use hafleet_model::{Secrets, with_causes};
use hafleet_state::{KeyChoice, Outcome};
use jiff::Timestamp;

use super::controller::AcmeController;
use super::maintenance::MaintenanceJob;
use super::order::IssuedCertificate;
use super::progress::StoredCertificate;
use super::requests::RenewError;
use super::term_state::TermState;
use crate::certificates::writer::CertificateChange;

/// The length limit of a generated revision comment, enough for about 40 certificate names.
const MAX_COMMENT_CHARS: usize = 1_000;

/// The PEM delimiters of a certificate. The first certificate in a bundle is the leaf.
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

impl AcmeController {
    /// Generates and stores the fleet's ACME account key, unless it already has one.
    pub(super) async fn create_account(&self) -> Outcome {
        let account = match new_account() {
            Ok(account) => account,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let comment = "create the ACME account key".to_owned();
        let intent = WriteIntent::new(self.author.clone(), comment, false);
        let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
            match secrets.acme() {
                Some(_) => Ok(false),
                None => secrets
                    .put_acme(account.clone())
                    .map_err(|error| storage_failure(&error)),
            }
        });
        match written.await {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    /// Marks the certificates `names` for renewal, and with `revoke` for revocation, so that any leader acts on the
    /// request. Returns the names of those that cannot be revoked because the fleet did not order them.
    pub(super) async fn store_renewal_request(
        &self,
        names: &[String],
        revoke: bool,
        author: String,
    ) -> Result<Vec<String>, RenewError> {
        let secrets = || {
            let secrets = self.writer.fleet.secrets.decrypt_newest();
            secrets.map_err(|error| RenewError::Store(Failure::Internal(with_causes(&error))))
        };
        if secrets()?.acme().is_none() {
            return Ok(Vec::new());
        }
        let action = if revoke { "revoked" } else { "renewed" };
        let comment = format!("to be {action}: {}", names.join(", "));
        let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
        let intent = WriteIntent::new(author, comment, false);
        let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
            let Some(mut account) = secrets.acme().cloned() else {
                return Ok(false);
            };
            let issued = account.issued.iter_mut();
            for (_, issued) in issued.filter(|(name, _)| contains_name(names, name)) {
                // These are the stored names for "renewal requested" and "key compromised".
                issued.is_wanted = true;
                issued.is_exposed |= revoke;
            }
            secrets
                .put_acme(account)
                .map_err(|error| storage_failure(&error))
        });
        written.await.map_err(RenewError::Store)?;
        if !revoke {
            return Ok(Vec::new());
        }
        let secrets = secrets()?;
        let uploaded = secrets.iter().filter(|(name, pem)| {
            let issued = secrets.acme().and_then(|account| account.issued.get(name));
            let bundle = Bundle::read([pem.expose()]).ok();
            let fingerprint = bundle.as_ref().map(|bundle| &bundle.leaf().sha256);
            contains_name(names, name) && issued.map(|issued| &issued.sha256) != fingerprint
        });
        Ok(uploaded.map(|(name, _)| name.to_string()).collect())
    }

    /// Stores all issued certificates and removes completed maintenance jobs, in one write.
    pub(super) async fn store_results(&self, state: &mut TermState) -> Result<(), Failure> {
        let (mut valid, mut invalid) = (Vec::new(), Vec::new());
        for (name, certificate) in &state.unstored {
            let change = CertificateChange::Put {
                pem: certificate.pem.clone(),
                allow_expired: false,
            };
            match self.writer.validate(&change).await {
                Ok(Some(bundle)) => valid.push((name, certificate, bundle)),
                // `validate` returns `None` only for changes other than `Put`.
                Ok(None) => {}
                Err(error @ Failure::InvalidArgument { .. }) => {
                    let message = format!("the ACME CA issued an unusable certificate: {error}");
                    invalid.push((
                        name.clone(),
                        AcmeError::new(AcmeErrorKind::Rejected, message),
                    ));
                }
                Err(error) => return Err(error),
            }
        }
        let names: Vec<_> = valid.iter().map(|(name, ..)| name.to_string()).collect();
        let completed = state.maintenance.completed();
        let comment = match names.as_slice() {
            [] => "record completed revocations and ACME key rollovers".to_owned(),
            names => format!("issued {}", names.join(", ")),
        };
        let comment = comment.chars().take(MAX_COMMENT_CHARS).collect();
        let intent = WriteIntent::new(self.author.clone(), comment, false);
        let written = self.writer.edit(KeyChoice::Current, &intent, |secrets| {
            put_all(secrets, &valid, &completed).map_err(|error| storage_failure(&error))
        });
        written.await?;
        for (name, certificate, bundle) in &valid {
            tracing::info!(certificate = %name, "stored a new certificate");
            // Update the cache immediately, so that the certificate is not ordered again.
            let stored =
                StoredCertificate::new(bundle.leaf(), Some(&issuance_record(certificate, bundle)));
            state.stored.insert((*name).clone(), stored);
        }
        let now = Timestamp::now();
        for (name, error) in invalid {
            tracing::error!(certificate = %name, %error, "certificate order failed");
            let progress = state.progress.entry(name.clone()).or_default();
            progress.record_failure(error, state.stored.get(&name), now);
        }
        state.unstored.clear();
        state.unstored_since = None;
        Ok(())
    }
}

fn contains_name(names: &[String], name: &CertificateName) -> bool {
    names.iter().any(|candidate| candidate == name.as_str())
}

fn storage_failure(error: &SecretsError) -> Failure {
    Failure::Internal(error.to_string())
}

fn put_all(
    secrets: &mut Secrets,
    certificates: &[(&CertificateName, &IssuedCertificate, Bundle)],
    completed: &[MaintenanceJob],
) -> Result<bool, SecretsError> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(false);
    };
    for job in completed {
        job.remove_from(&mut account);
    }
    let mut is_changed = false;
    for (name, certificate, bundle) in certificates {
        let revocation = pending_revocation(secrets, name, account.issued.get(*name));
        account.to_revoke.extend(revocation);
        is_changed |= secrets.put((*name).clone(), bundle.pem().clone())?;
        let registration = account
            .registrations
            .entry(certificate.directory.clone())
            .or_default();
        registration.account = Some(certificate.account.clone());
        account
            .issued
            .insert((*name).clone(), issuance_record(certificate, bundle));
    }
    Ok(secrets.put_acme(account)? || is_changed)
}

/// Returns the revocation record for the current certificate `name`, if its key may be compromised.
fn pending_revocation(
    secrets: &Secrets,
    name: &CertificateName,
    issued: Option<&IssuanceRecord>,
) -> Option<(String, PendingRevocation)> {
    let issued = issued.filter(|issued| issued.is_exposed)?;
    let pem = secrets.get(name)?.expose();
    let bundle = Bundle::read([pem]).ok()?;
    let leaf = bundle.leaf();
    let (begin, end) = (pem.find(PEM_BEGIN)?, pem.find(PEM_END)?);
    let replaced = PendingRevocation {
        name: name.to_string(),
        directory: issued.directory.clone(),
        certificate: pem.get(begin..end + PEM_END.len())?.to_owned(),
        until: leaf.not_after.as_second(),
    };
    (leaf.sha256 == issued.sha256).then(|| (leaf.sha256.clone(), replaced))
}

fn issuance_record(certificate: &IssuedCertificate, bundle: &Bundle) -> IssuanceRecord {
    IssuanceRecord {
        directory: certificate.directory.clone(),
        sha256: bundle.leaf().sha256.clone(),
        is_exposed: false,
        is_wanted: false,
    }
}

pub(super) fn stored_certificates(
    orders: &[CertificateOrder],
    secrets: &Secrets,
) -> BTreeMap<CertificateName, StoredCertificate> {
    let certificates = orders.iter().filter_map(|order| {
        let name = CertificateName::new(order.name()).ok()?;
        let bundle = Bundle::read([secrets.get(&name)?.expose()]).ok()?;
        let issued = secrets.acme().and_then(|acme| acme.issued.get(&name));
        Some((name, StoredCertificate::new(bundle.leaf(), issued)))
    });
    certificates.collect()
}
