//! Validation of the `certificates` section. Each entry is an *order* for a certificate from an ACME CA.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Validator, is_dns_name};
use crate::secrets::{AcmeAccount, CertificateName, IntermediateCaKey};
use crate::spec::{AcmeCertificate, AcmeDirectory, Challenge, KnownIssuer, OtherIssuer};

/// The maximum number of names that Let's Encrypt allows in one certificate.
const MAX_NAMES: usize = 100;

impl Validator<'_> {
    pub(super) fn check_certificates(&mut self) {
        let mut index_by_name = BTreeMap::new();
        let records = self.spec.dns.records.iter();
        let zones = records.map(|record| record.zone.trim_end_matches('.').to_ascii_lowercase());
        let zones: BTreeSet<_> = zones.collect();
        for (index, entry) in self.spec.certificates.iter().enumerate() {
            let path = format!("certificates[{index}]");
            self.check_acme_certificate(&path, entry, &zones);
            if let Some(first) = index_by_name.insert(entry.name(), index) {
                let message = format!(
                    "{:?} is already the name of certificates[{first}]: set a unique `name`",
                    entry.name()
                );
                self.error(path, message);
            }
        }
    }

    fn check_acme_certificate(
        &mut self,
        path: &str,
        entry: &AcmeCertificate,
        zones: &BTreeSet<String>,
    ) {
        self.check_certificate_name(path, entry);
        if entry.names.is_empty() {
            let message = "the list is empty: add the names that the certificate should cover, such as www.example.com";
            self.error(format!("{path}.names"), message);
        }
        if entry.names.len() > MAX_NAMES {
            let message = format!(
                "{} names exceed the limit of {MAX_NAMES} per certificate: split them across several certificates",
                entry.names.len()
            );
            return self.error(format!("{path}.names"), message);
        }
        for (index, name) in entry.names.iter().enumerate() {
            let path = format!("{path}.names[{index}]");
            self.check_subject_name(&path, entry, name);
            if entry.names[..index].contains(name) {
                self.error(
                    path,
                    format!("{name:?} is listed twice: remove the duplicate"),
                );
            }
        }
        self.check_challenge_zone(path, entry, zones);
        if let Some(profile) = &entry.profile {
            self.check_word(&format!("{path}.profile"), profile);
        }
        self.check_acme_cas(path, &entry.issuers);
    }

    /// Checks the order's `zone` and `provider`, which specify where DNS-01 challenge records are written. The argument
    /// `zones` lists the zones that the spec uses in `dns.records`.
    fn check_challenge_zone(
        &mut self,
        path: &str,
        entry: &AcmeCertificate,
        zones: &BTreeSet<String>,
    ) {
        let uses_dns_challenge = entry.challenge() == Challenge::Dns;
        for (field, is_set) in [
            ("zone", entry.zone.is_some()),
            ("provider", entry.provider.is_some()),
        ] {
            if is_set && !uses_dns_challenge {
                self.error(
                    format!("{path}.{field}"),
                    "this field requires `challenge: dns`",
                );
            }
        }

        // If the order sets no `zone`, its first name must be in one of `zones`. The other names are not checked,
        // because a CNAME record can redirect their challenges to the first name's zone.
        if uses_dns_challenge
            && entry.zone.is_none()
            && let Some(first_name) = entry.names.first()
            && !is_in_any_zone(first_name, zones)
        {
            let message = format!(
                "no zone in `dns.records` contains {first_name:?}: set `zone`, and also `provider` unless it is Route 53"
            );
            self.error(path, message);
        }
        if entry.provider.is_some() && entry.zone.is_none() {
            let message = "`provider` requires `zone`: set both";
            self.error(format!("{path}.provider"), message);
        }
    }

    pub(super) fn check_https_issuers(&mut self) {
        for (index, frontend) in self.spec.frontends.iter().enumerate() {
            if let Some(https) = &frontend.https {
                self.check_acme_cas(&format!("frontends[{index}].https"), &https.issuers);
                self.preset_issuers.insert(&https.issuers);
            }
        }
    }

    pub(super) fn check_acme_cas(&mut self, path: &str, issuers: &[AcmeDirectory]) {
        if self.preset_issuers.contains(issuers) {
            return;
        }
        if issuers.is_empty() {
            let message =
                "the list is empty: add an ACME CA, or omit the field to use Let's Encrypt";
            self.error(format!("{path}.issuers"), message);
        }
        for (index, issuer) in issuers.iter().enumerate() {
            if let AcmeDirectory::Other(issuer) = issuer {
                self.check_acme_ca(&format!("{path}.issuers[{index}]"), issuer);
            }
        }
    }

    /// Checks the order's `name`, by which a `bind` refers to the certificate. The default is the first of `names`.
    fn check_certificate_name(&mut self, path: &str, entry: &AcmeCertificate) {
        let name = entry.name();
        if entry.names.is_empty() && entry.name.is_none() {
            // `check_acme_certificate` reports that `names` is empty.
            return;
        }
        let is_reserved = [IntermediateCaKey::NAME, AcmeAccount::NAME].contains(&name);
        match CertificateName::new(name) {
            Ok(_) if !is_reserved => {}
            Ok(_) => self.error(
                format!("{path}.name"),
                format!("{name:?} is reserved for hafleet's own keys: choose another name"),
            ),
            Err(_) if entry.name.is_none() => {
                let message = format!(
                    "{name:?} cannot be used as the certificate's name: set `name`, such as shop"
                );
                self.error(path, message);
            }
            Err(error) => self.error(format!("{path}.name"), error.to_string()),
        }
    }

    /// Checks one entry of `names`: a DNS name or IP address that the certificate covers.
    fn check_subject_name(&mut self, path: &str, entry: &AcmeCertificate, name: &str) {
        let uses_dns_challenge = entry.challenge() == Challenge::Dns;
        let uses_lets_encrypt = entry
            .issuers
            .contains(&AcmeDirectory::Known(KnownIssuer::LetsEncrypt));
        if name.parse::<IpAddr>().is_ok() {
            if uses_dns_challenge {
                let message = format!(
                    "{name} is an IP address, which the DNS challenge cannot validate: move it to a \
                     separate certificate with `challenge: http`"
                );
                self.error(path, message);
            } else if uses_lets_encrypt && entry.profile.as_deref() != Some("shortlived") {
                let message = format!(
                    "Let's Encrypt issues certificates for the IP address {name} only with `profile: shortlived`"
                );
                self.error(path, message);
            }
            return;
        }
        let base_name = name.strip_prefix("*.").unwrap_or(name);
        let is_wildcard = name != base_name;
        if !is_dns_name(base_name) || base_name.contains('_') || base_name.ends_with('.') {
            let message = format!(
                "{name:?} is not valid in a certificate: use a name such as www.example.com or \
                 *.example.com, and Punycode (xn--…) for non-ASCII letters"
            );
            self.error(path, message);
        } else if name.chars().any(|c| c.is_ascii_uppercase()) {
            let message = format!(
                "the name must be lowercase: use {:?}",
                name.to_ascii_lowercase()
            );
            self.error(path, message);
        } else if uses_lets_encrypt && !base_name.contains('.') {
            let message = format!(
                "{name:?} is not a public DNS name, so Let's Encrypt cannot validate it: use a fully qualified name"
            );
            self.error(path, message);
        } else if is_wildcard && !uses_dns_challenge {
            let message = format!(
                "the wildcard {name:?} can only be validated through DNS: use `challenge: dns`"
            );
            self.error(path, message);
        }
    }

    fn check_acme_ca(&mut self, path: &str, issuer: &OtherIssuer) {
        self.check_name(&format!("{path}.name"), &issuer.name);
        for (field, url) in [
            ("directory", Some(&issuer.directory)),
            ("staging", issuer.staging.as_ref()),
        ] {
            let Some(url) = url else { continue };
            let rest = url.strip_prefix("https://").unwrap_or_default();
            let is_url = rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
                && rest.chars().all(|c| c.is_ascii_graphic() && c != '@');
            if !is_url {
                let message = format!(
                    "{url:?} is not an ACME directory URL: use one such as https://ca.example.com/acme/directory"
                );
                self.error(format!("{path}.{field}"), message);
            }
        }
        if let Some(ca) = &issuer.ca
            && !self.spec.files.contains_key(ca)
        {
            let message = format!("unknown file {ca:?}: add it to `files`");
            self.error(format!("{path}.ca"), message);
        }
        if let Some(contact) = &issuer.contact {
            let path = format!("{path}.contact");
            self.check_word(&path, contact);
            if !contact.starts_with("mailto:") {
                let message = format!(
                    "{contact:?} is not a mailto URL: use one such as mailto:ops@example.com"
                );
                self.error(path, message);
            }
        }
    }
}

fn is_in_any_zone(name: &str, zones: &BTreeSet<String>) -> bool {
    let mut parents = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
    zones.contains(name) || parents.any(|parent| zones.contains(parent))
}

#[cfg(test)]
#[path = "certificates_tests.rs"]
mod tests;
