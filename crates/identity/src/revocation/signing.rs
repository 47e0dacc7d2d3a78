//! Creation and signing of certificate revocation lists (CRLs).

use std::collections::BTreeMap;
use std::time::SystemTime;

use jiff::Timestamp;
use rcgen::{CertificateRevocationListParams, Issuer, KeyPair, RevokedCertParams, SerialNumber};
use yasna::DERWriter;

use super::{Holder, PEM_LABEL, RevocationList, write_holders};
use crate::certificate::{Serial, to_pem};
use crate::extension::{self, Extension};
use crate::root_ca::{CaError, ROOT_CA_VALIDITY, since_epoch};

/// The entries to add to the next CRL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevokeRequest {
    pub serials: Vec<Serial>,
    /// The nodes, users or CAs to revoke. This revokes all certificates issued to them before a *cutoff*, which is the
    /// time at which the CRL is signed.
    pub holders: Vec<Holder>,
}

impl From<Vec<Serial>> for RevokeRequest {
    fn from(serials: Vec<Serial>) -> Self {
        Self {
            serials,
            holders: Vec::new(),
        }
    }
}

/// Signs a CRL with all entries of the `previous` CRLs plus those in `request`. See [`crate::RootCa::revoke`].
pub(crate) fn sign_crl<'a>(
    signer: &Issuer<'_, &KeyPair>,
    previous: impl IntoIterator<Item = &'a RevocationList>,
    request: &RevokeRequest,
    now: SystemTime,
) -> Result<String, CaError> {
    let now = Timestamp::try_from(now).unwrap_or_default();
    let mut serials = BTreeMap::new();
    let mut holders = BTreeMap::new();
    let mut highest_number = 0;
    // A serial number keeps its first revocation time, while a holder gets its latest cutoff.
    for crl in previous {
        highest_number = highest_number.max(crl.number());
        for entry in crl.revoked() {
            serials.entry(entry.serial.clone()).or_insert(entry.at);
        }
        for (holder, cutoff) in crl.holders() {
            let latest = holders.entry(holder.clone()).or_insert(*cutoff);
            *latest = (*latest).max(*cutoff);
        }
    }
    for serial in &request.serials {
        serials.entry(serial.clone()).or_insert(now);
    }
    for holder in &request.holders {
        let latest: &mut Timestamp = holders.entry(holder.clone()).or_insert(now);
        *latest = (*latest).max(now);
    }
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let to_crl_entry = |(serial, at): (Serial, Timestamp)| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial.as_bytes()),
        revocation_time: epoch + since_epoch(at.into()),
        reason_code: None,
        invalidity_date: None,
    };
    let this_update = epoch + since_epoch(now.into());
    let params = CertificateRevocationListParams {
        this_update,
        next_update: this_update + ROOT_CA_VALIDITY,
        crl_number: highest_number.saturating_add(1).into(),
        issuing_distribution_point: None,
        revoked_certs: serials.into_iter().map(to_crl_entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let crl = params.signed_by(signer)?;
    if holders.is_empty() {
        return Ok(crl.pem()?);
    }
    // rcgen cannot write a custom CRL extension, so add it to the encoded CRL and sign again.
    let write = |writer: DERWriter<'_>| write_holders(&holders, writer);
    let crl = extension::add(crl.der(), Extension::RevokedHolders, write, signer.key())?;
    Ok(to_pem(PEM_LABEL, &crl))
}
