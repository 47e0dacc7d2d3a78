//! Restores the certificate revocation lists (CRLs) of a backup.
//!
//! If this fleet reuses the root CA of the backed-up fleet, it accepts that fleet's certificates. It must therefore
//! also honour that fleet's revocations. CRLs accumulate, so restoring an old CRL never undoes a later revocation.

use std::time::SystemTime;

use hafleet_api::Failure;
use hafleet_identity::{RevocationList, RevokeRequest, intermediate_ca};
use hafleet_model::backup::Backup;
use hafleet_model::with_causes;

use crate::trust::rpc::{TrustApi, publish_crl};

/// Returns whether this fleet trusts a root CA of the fleet in `backup`.
pub(super) fn shares_root_ca(trust: &TrustApi, backup: &Backup) -> bool {
    let fingerprints = trust.revocations.credentials().root_ca_fingerprints();
    fingerprints
        .iter()
        .any(|fingerprint| backup.root_cas.contains(fingerprint))
}

/// Publishes the CRLs in `backup`. A CRL from a CA that this fleet trusts is published unchanged. A CRL from the
/// backed-up fleet's intermediate CA is first signed again with this fleet's intermediate CA.
pub(super) async fn restore(trust: &TrustApi, backup: &Backup) -> Result<(), Failure> {
    if !shares_root_ca(trust, backup) {
        return Ok(());
    }
    let mut to_reissue = Vec::new();
    for list in backup.revocation_lists.iter().map(String::as_bytes) {
        if trust.revocations.credentials().verify_crl(list).is_ok() {
            publish_crl(trust, list).await?;
        } else if let Some(certificate) = &backup.intermediate_ca {
            to_reissue.extend(intermediate_ca::verify_crl(list, certificate).ok());
        }
    }
    if to_reissue.is_empty() {
        return Ok(());
    }
    reissue(trust, &to_reissue).await
}

/// Signs the entries of `lists` with this fleet's intermediate CA. Each entry keeps its original cutoff time.
async fn reissue(trust: &TrustApi, lists: &[RevocationList]) -> Result<(), Failure> {
    let ca = trust.enrollment.ca_provider.wait_for_current().await.ok_or_else(|| {
        let reason = "the backup revokes users, and only an intermediate CA can revoke them in this fleet";
        Failure::NoIntermediateCa(reason.to_owned())
    })?;
    let credentials = trust.revocations.credentials();
    let own_lists = credentials.intermediate_ca_crls();
    let previous = own_lists.iter().map(AsRef::as_ref).chain(lists);
    let crl = ca.revoke(previous, &RevokeRequest::default(), SystemTime::now());
    let crl = crl.map_err(|error| Failure::Internal(with_causes(&error)))?;
    // This node must trust the intermediate CA to accept the CRL. The renewal loop may not have installed the CA yet.
    credentials.set_intermediate_ca(ca);
    publish_crl(trust, crl.as_bytes()).await.map(drop)
}
