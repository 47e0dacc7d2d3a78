//! Manages *remembered* certificates: ACME certificates whose names no entry in the spec's `certificates` has.
//!
//! A certificate becomes remembered when its entry is removed or renamed, or when the entry gets a certificate for
//! another request. It remains an ordinary certificate in the secrets, so backups, key rotations and older agents
//! preserve it. Nodes serve it as a *stand-in* for listed names that have no other certificate. An entry that requests
//! exactly such a certificate *adopts* it: the certificate moves to the entry's name, and no order is needed.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::Secrets;
use hafleet_model::secrets::{
    AcmeAccount, CertificateName, Confidential, IssuanceRecord, MAX_CERTIFICATES,
    PendingRevocation, SecretsError,
};
use hafleet_model::spec::{AcmeCertificate, certificate_team, covers_name};
use jiff::Timestamp;

use crate::StoredCertificate;

/// Remembered certificates are removed while the fleet has more certificates than this, to leave room for new ones.
const MAX_STORED: usize = MAX_CERTIFICATES - 500;
const SUFFIX_CHARS: usize = 8;
/// The PEM delimiter that ends a certificate. The first certificate in a stored bundle is the leaf.
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The remembered certificates in one revision of the secrets.
#[derive(Debug, Clone, Default)]
pub struct Remembered {
    certificates: BTreeMap<CertificateName, StoredCertificate>,
    /// The certificates that an entry may adopt, by the names that were requested for them.
    adoptable: BTreeMap<BTreeSet<String>, Vec<CertificateName>>,
}

impl Remembered {
    /// Returns the certificates in `secrets` that none of `entries` owns. Parses only those that `self` lacks.
    #[must_use]
    pub fn updated(&self, secrets: &Secrets, entries: &[AcmeCertificate]) -> Self {
        let mut updated = Self::default();
        let Some(account) = secrets.acme() else {
            return updated;
        };
        let listed: BTreeSet<_> = entries.iter().map(AcmeCertificate::name).collect();
        for name in account
            .issued
            .keys()
            .filter(|name| !listed.contains(name.as_str()))
        {
            let previous = self.certificates.get(name).cloned();
            let Some(stored) = StoredCertificate::read(secrets, name, previous) else {
                continue;
            };
            let Some(record) = &stored.record else {
                continue;
            };
            if !account.discarded.contains_key(&record.sha256) {
                let request = record.request.as_ref();
                let names = request.map_or_else(|| stored.names(), |request| request.names.clone());
                updated
                    .adoptable
                    .entry(names)
                    .or_default()
                    .push(name.clone());
            }
            updated.certificates.insert(name.clone(), stored);
        }
        updated
    }

    pub fn contains(&self, name: &CertificateName) -> bool {
        self.certificates.contains_key(name)
    }

    /// Returns the certificates that could stand in for a name of `entry`.
    pub fn stand_ins<'a>(
        &'a self,
        entry: &'a AcmeCertificate,
    ) -> impl Iterator<Item = &'a CertificateName> {
        let certificates = self.certificates.iter();
        certificates
            .filter(|(name, stored)| !shared_names(name, stored, entry).is_empty())
            .map(|(name, _)| name)
    }

    /// Returns whether a certificate with a compromised key is kept because it stands in for a name of `entry`.
    pub fn has_exposed_stand_in(&self, entry: &AcmeCertificate) -> bool {
        let mut certificates = self.certificates.iter();
        certificates.any(|(name, stored)| {
            is_exposed(stored) && !shared_names(name, stored, entry).is_empty()
        })
    }

    /// Returns the certificates that `entry` could adopt, the latest expiry first.
    pub fn adoptable_by(&self, entry: &AcmeCertificate, now: Timestamp) -> Vec<&CertificateName> {
        let names = self
            .adoptable
            .get(&entry.request().names)
            .into_iter()
            .flatten();
        let mut matching: Vec<_> = names
            .filter(|name| certificate_team(name.as_str()) == certificate_team(entry.name()))
            .filter_map(|name| self.certificates.get_key_value(name))
            .filter(|(_, stored)| satisfies(stored, entry, now))
            .collect();
        matching.sort_by_key(|(_, stored)| std::cmp::Reverse(stored.leaf.not_after));
        matching.into_iter().map(|(name, _)| name).collect()
    }

    /// Lets `entries` adopt certificates, and then removes the remembered certificates that must not be kept. A
    /// certificate for which `is_referenced` is true stays, because the configuration refers to it by name.
    ///
    /// # Errors
    /// Fails if `secrets` cannot hold a certificate under its new name.
    pub fn tidy(
        &self,
        secrets: &mut Secrets,
        entries: &[AcmeCertificate],
        is_referenced: &dyn Fn(&CertificateName) -> bool,
        now: Timestamp,
    ) -> Result<(), SecretsError> {
        let before = self.updated(secrets, entries);
        edit_account(secrets, |secrets, account| {
            let mut entries = entries.iter();
            entries.try_for_each(|entry| before.adopt(secrets, account, entry, is_referenced, now))
        })?;
        let after = before.updated(secrets, entries);
        edit_account(secrets, |secrets, account| {
            after.prune(secrets, account, entries, is_referenced, now);
            account
                .discarded
                .retain(|_, until| *until > now.as_second());
            Ok(())
        })
    }

    fn adopt(
        &self,
        secrets: &mut Secrets,
        account: &mut AcmeAccount,
        entry: &AcmeCertificate,
        is_referenced: &dyn Fn(&CertificateName) -> bool,
        now: Timestamp,
    ) -> Result<(), SecretsError> {
        let adoptable = self.adoptable_by(entry, now);
        if adoptable.is_empty()
            || own_certificate(secrets, entry).is_some_and(|own| satisfies(&own, entry, now))
        {
            return Ok(());
        }
        // An earlier entry with the same request may have adopted the certificate already.
        let available = adoptable.into_iter().find_map(|name| {
            let certificate = (
                secrets.get(name)?.clone(),
                account.issued.get(name)?.clone(),
            );
            (!is_referenced(name)).then_some((name, certificate))
        });
        let Some((name, certificate)) = available else {
            return Ok(());
        };
        forget(secrets, account, name);
        supersede(secrets, account, entry, certificate, now)
    }

    /// Removes the certificates that have expired or were discarded. Unless they stand in for a name, also removes
    /// those with a compromised key, and those beyond [`MAX_STORED`], the earliest expiry first.
    fn prune(
        &self,
        secrets: &mut Secrets,
        account: &mut AcmeAccount,
        entries: &[AcmeCertificate],
        is_referenced: &dyn Fn(&CertificateName) -> bool,
        now: Timestamp,
    ) {
        let mut certificates: Vec<_> = self.certificates.iter().collect();
        certificates.sort_by_key(|(_, stored)| stored.leaf.not_after);
        let mut excess = secrets.iter().count().saturating_sub(MAX_STORED);
        for (name, stored) in certificates {
            let is_unusable =
                stored.leaf.not_after <= now || account.discarded.contains_key(&stored.leaf.sha256);
            let is_unwanted = is_exposed(stored) || excess > 0;
            let is_needed = || {
                entries
                    .iter()
                    .any(|entry| stands_in(name, stored, entry, secrets, now))
            };
            if (is_unusable || (is_unwanted && !is_needed())) && !is_referenced(name) {
                if is_exposed(stored) && !is_unusable {
                    record_discarded(account, name, stored);
                }
                forget(secrets, account, name);
                excess = excess.saturating_sub(1);
            }
        }
    }
}

/// Stores `certificate` under the name of `entry`.
///
/// The previous certificate is remembered if it was ordered for another request, to which a rollback may return. After
/// a renewal it has no further use, and is queued for revocation if its key is compromised.
pub(crate) fn supersede(
    secrets: &mut Secrets,
    account: &mut AcmeAccount,
    entry: &AcmeCertificate,
    (pem, record): (Confidential, IssuanceRecord),
    now: Timestamp,
) -> Result<(), SecretsError> {
    let name = CertificateName::new(entry.name())?;
    let previous = own_certificate(secrets, entry);
    secrets.put(name.clone(), pem)?;
    account.issued.insert(name.clone(), record);
    let Some(previous) = previous.filter(|previous| previous.leaf.not_after > now) else {
        return Ok(());
    };
    let Some(record) = &previous.record else {
        return Ok(());
    };
    let new_name = CertificateName::new(suffixed_name(entry.name(), &previous.leaf.sha256))?;
    let is_useful = previous.replacement_reason(entry).is_some();
    if is_useful && secrets.put(new_name.clone(), previous.pem.clone()).is_ok() {
        account.issued.insert(new_name, record.clone());
    } else if record.is_exposed {
        record_discarded(account, &name, &previous);
    }
    Ok(())
}

/// Removes the certificate `name` at a user's request, and returns whether it existed. An ACME certificate is never
/// served again, and is queued for revocation if its key is compromised.
///
/// # Errors
/// Fails if the ACME account cannot be stored.
pub fn discard(secrets: &mut Secrets, name: &CertificateName) -> Result<bool, SecretsError> {
    let stored = StoredCertificate::read(secrets, name, None);
    edit_account(secrets, |_, account| {
        if let Some(stored) = &stored {
            record_discarded(account, name, stored);
        }
        account.issued.remove(name);
        Ok(())
    })?;
    Ok(secrets.remove(name))
}

/// Returns `name`, followed by `+` and the start of `digest`. A long name is shortened, but keeps its team prefix.
pub(crate) fn suffixed_name(name: &str, digest: &str) -> String {
    let base: String = name
        .chars()
        .take(CertificateName::MAX_LEN - SUFFIX_CHARS - 1)
        .collect();
    let suffix: String = digest.chars().take(SUFFIX_CHARS).collect();
    format!("{base}+{suffix}")
}

fn edit_account(
    secrets: &mut Secrets,
    edit: impl FnOnce(&mut Secrets, &mut AcmeAccount) -> Result<(), SecretsError>,
) -> Result<(), SecretsError> {
    let Some(mut account) = secrets.acme().cloned() else {
        return Ok(());
    };
    edit(secrets, &mut account)?;
    secrets.put_acme(account).map(drop)
}

fn forget(secrets: &mut Secrets, account: &mut AcmeAccount, name: &CertificateName) {
    secrets.remove(name);
    account.issued.remove(name);
}

/// Records that the ACME certificate `stored` must not return, for example from a backup. Queues it for revocation if
/// its key is compromised.
fn record_discarded(account: &mut AcmeAccount, name: &CertificateName, stored: &StoredCertificate) {
    let Some(record) = &stored.record else {
        return;
    };
    let until = stored.leaf.not_after.as_second();
    account.discarded.insert(record.sha256.clone(), until);
    if record.is_exposed
        && let Some((leaf, _)) = stored.pem.expose().split_once(PEM_END)
    {
        let revocation = PendingRevocation {
            name: name.to_string(),
            directory: record.directory.clone(),
            certificate: format!("{leaf}{PEM_END}"),
            until,
        };
        account.to_revoke.insert(record.sha256.clone(), revocation);
    }
}

fn own_certificate(secrets: &Secrets, entry: &AcmeCertificate) -> Option<StoredCertificate> {
    StoredCertificate::read(secrets, &entry.name().parse().ok()?, None)
}

fn is_exposed(stored: &StoredCertificate) -> bool {
    stored
        .record
        .as_ref()
        .is_some_and(|record| record.is_exposed)
}

fn satisfies(stored: &StoredCertificate, entry: &AcmeCertificate, now: Timestamp) -> bool {
    stored.leaf.not_after > now && stored.replacement_reason(entry).is_none()
}

/// Returns the names of `entry` for which the certificate `name` may stand in.
fn shared_names(
    name: &CertificateName,
    stored: &StoredCertificate,
    entry: &AcmeCertificate,
) -> BTreeSet<String> {
    if !entry.accepts_stand_in(name.as_str()) {
        return BTreeSet::new();
    }
    let (covered, mut names) = (stored.names(), entry.request().names);
    names.retain(|name| covers_name(&covered, name));
    names
}

/// Returns whether the certificate `name` covers a name of `entry` for which the entry has no valid certificate.
fn stands_in(
    name: &CertificateName,
    stored: &StoredCertificate,
    entry: &AcmeCertificate,
    secrets: &Secrets,
    now: Timestamp,
) -> bool {
    let shared = shared_names(name, stored, entry);
    !shared.is_empty() && {
        let own = own_certificate(secrets, entry).filter(|own| own.leaf.not_after > now);
        let covered = own.map(|own| own.names()).unwrap_or_default();
        shared.iter().any(|name| !covers_name(&covered, name))
    }
}
