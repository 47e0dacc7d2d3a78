//! Merges the secrets of a backup into the fleet's secrets.
//!
//! A secret that the fleet already has is never replaced, because the backup's version may have been revoked or
//! compromised since the backup was made. Nor is an ACME certificate restored that a user has revoked or removed.

use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_identity::Bundle;
use hafleet_model::Secrets;
use hafleet_model::secrets::{AcmeAccount, Confidential, SecretsError};
use hafleet_state::{KeyChoice, WriteResult};

use super::writer::CertificateWriter;

impl CertificateWriter {
    /// Adds the `restored` secrets that the fleet lacks. The backup's intermediate CA is never restored. Returns `None`
    /// if `restored` is empty.
    pub async fn restore(
        &self,
        restored: &Secrets,
        intent: &WriteIntent,
    ) -> Result<Option<WriteResult>, Failure> {
        if *restored == Secrets::default() {
            return Ok(None);
        }
        let written = self.edit(KeyChoice::Current, intent, |secrets| {
            let before = secrets.clone();
            let merged = merge(secrets, restored);
            merged.map_err(|error| Failure::invalid("secrets", error.to_string()))?;
            Ok(*secrets != before)
        });
        written.await.map(Some)
    }
}

fn merge(secrets: &mut Secrets, restored: &Secrets) -> Result<(), SecretsError> {
    for (name, pem) in restored.iter() {
        if secrets.get(name).is_none() && !is_discarded(secrets, pem) {
            secrets.put(name.clone(), pem.clone())?;
        }
    }
    for (id, key) in restored.access_keys() {
        if !secrets.access_keys().contains_key(id) {
            secrets.put_access_key(id.clone(), key.clone())?;
        }
    }

    let Some(restored_account) = restored.acme() else {
        return Ok(());
    };
    let Some(mut account) = secrets.acme().cloned() else {
        return secrets.put_acme(restored_account.clone()).map(drop);
    };
    merge_registrations(&mut account, restored_account);
    account.discarded.extend(restored_account.discarded.clone());
    // Restore the issuance record of each restored certificate, so that the certificate is not ordered again.
    for (name, record) in &restored_account.issued {
        let own_record = account.issued.get(name);
        let is_recorded = own_record.is_some_and(|own| own.sha256 == record.sha256);
        let has_restored_certificate = secrets.get(name) == restored.get(name);
        if has_restored_certificate && !is_recorded {
            account.issued.insert(name.clone(), record.clone());
        }
    }
    secrets.put_acme(account).map(drop)
}

fn is_discarded(secrets: &Secrets, pem: &Confidential) -> bool {
    secrets.acme().is_some_and(|account| {
        let bundle = Bundle::read([pem.expose()]);
        bundle.is_ok_and(|bundle| account.discarded.contains_key(&bundle.leaf().sha256))
    })
}

/// Restores the account key and its registrations, unless the fleet has already registered its own key with a CA.
/// External account bindings (EAB credentials) do not depend on the key, so they are restored in either case.
fn merge_registrations(account: &mut AcmeAccount, restored: &AcmeAccount) {
    let mut registrations = account.registrations.values();
    let is_registered = registrations.any(|registration| registration.account.is_some());
    if !is_registered {
        account.key = restored.key.clone();
        account.thumbprint.clone_from(&restored.thumbprint);
        account.to_revoke.extend(restored.to_revoke.clone());
    }
    for (directory, registration) in &restored.registrations {
        let merged = account.registrations.entry(directory.clone()).or_default();
        // The fleet's own binding takes precedence over the backup's.
        let binding = merged.binding.take().or(registration.binding.clone());
        if !is_registered {
            *merged = registration.clone();
        }
        merged.binding = binding;
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::secrets::{AcmeRegistration, CertificateName, Confidential, IssuanceRecord};

    use super::*;

    fn name(text: &str) -> CertificateName {
        CertificateName::new(text).unwrap()
    }

    /// Returns secrets with an ACME account and the certificates `names`. `marker` stands in for each PEM text,
    /// fingerprint and account identifier, so that a test can tell where a merged value came from.
    fn secrets_with(marker: &str, names: &[&str], is_registered: bool) -> Secrets {
        let (mut secrets, mut account) = (Secrets::default(), hafleet_acme::new_account().unwrap());
        marker.clone_into(&mut account.thumbprint);
        let registration = AcmeRegistration {
            account: is_registered.then(|| marker.to_owned()),
            ..AcmeRegistration::default()
        };
        account.registrations.insert("ca".to_owned(), registration);
        for text in names {
            secrets.put(name(text), Confidential::new(marker)).unwrap();
            let record = IssuanceRecord {
                sha256: marker.to_owned(),
                ..IssuanceRecord::default()
            };
            account.issued.insert(name(text), record);
        }
        secrets.put_acme(account).unwrap();
        secrets
    }

    #[test]
    fn existing_certificates_and_registered_account_are_kept() {
        let mut secrets = secrets_with("new", &["a"], true);
        merge(&mut secrets, &secrets_with("old", &["a", "b"], true)).unwrap();
        let account = secrets.acme().unwrap();
        assert_eq!(account.thumbprint, "new");
        assert_eq!(account.registrations["ca"].account.as_deref(), Some("new"));
        for (text, expected) in [("a", "new"), ("b", "old")] {
            assert_eq!(secrets.get(&name(text)).unwrap().expose(), expected);
            assert_eq!(account.issued[&name(text)].sha256, expected);
        }
    }

    #[test]
    fn discarded_certificate_is_not_restored() {
        let bundle = Bundle::placeholder().unwrap();
        let mut backup = secrets_with(&bundle.leaf().sha256, &["a"], true);
        backup.put(name("a"), bundle.pem().clone()).unwrap();
        let mut secrets = backup.clone();
        hafleet_acme::remembered::discard(&mut secrets, &name("a")).unwrap();
        for restored in [backup.certificates_only(), backup] {
            merge(&mut secrets, &restored).unwrap();
            assert_eq!(secrets.get(&name("a")), None);
        }
    }

    #[test]
    fn unregistered_account_is_replaced() {
        let restored = secrets_with("old", &["a"], true);
        for mut secrets in [secrets_with("new", &[], false), Secrets::default()] {
            merge(&mut secrets, &restored).unwrap();
            assert_eq!(secrets, restored);
        }
    }
}
