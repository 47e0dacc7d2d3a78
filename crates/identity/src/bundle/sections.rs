//! Splitting of PEM text (RFC 7468) into certificates, keys and parameters.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::BundleError;

const LINE_WIDTH: usize = 64;

/// The sections of PEM texts, grouped by type and in input order.
pub(super) struct Sections {
    pub(super) certificates: Vec<Certificate>,
    pub(super) keys: Vec<Key>,
    /// Diffie-Hellman parameters, which HAProxy reads from the same file.
    pub(super) dh_parameters: Vec<String>,
}

pub(super) struct Certificate {
    pub(super) pem: String,
    pub(super) der: CertificateDer<'static>,
}

pub(super) struct Key {
    pub(super) pem: String,
    pub(super) der: PrivateKeyDer<'static>,
}

/// The lines between a BEGIN line and its END line.
struct Section {
    label: String,
    lines: Vec<String>,
}

impl Section {
    /// Encodes the section with 64 characters per line (RFC 7468, section 2), because OpenSSL rejects very long lines.
    /// The output has no empty line, which would terminate a payload in HAProxy's Runtime API.
    fn to_pem(&self, label: &str) -> String {
        let body: Vec<_> = self.lines.concat().chars().collect();
        let mut pem = format!("-----BEGIN {label}-----\n");
        for line in body.chunks(LINE_WIDTH) {
            pem.extend(line);
            pem.push('\n');
        }
        pem.push_str(&format!("-----END {label}-----\n"));
        pem
    }

    /// Returns whether the section is encrypted, either with PKCS #8 or in the legacy format (`Proc-Type`, RFC 1421).
    fn is_encrypted(&self) -> bool {
        self.label == "ENCRYPTED PRIVATE KEY"
            || self.lines.iter().any(|line| line.starts_with("Proc-Type:"))
    }
}

/// Parses `texts`. Duplicate certificates, duplicate keys and text between sections are ignored.
pub(super) fn read<'t>(texts: impl Iterator<Item = &'t str>) -> Result<Sections, BundleError> {
    let mut sections = Sections {
        certificates: Vec::new(),
        keys: Vec::new(),
        dh_parameters: Vec::new(),
    };
    for section in split(texts)? {
        add_section(&mut sections, &section)?;
    }
    Ok(sections)
}

fn add_section(sections: &mut Sections, section: &Section) -> Result<(), BundleError> {
    if section.is_encrypted() {
        return Err(BundleError::EncryptedKey);
    }
    let malformed = || BundleError::Malformed {
        label: section.label.clone(),
    };
    match section.label.as_str() {
        "CERTIFICATE" | "X509 CERTIFICATE" => {
            let pem = section.to_pem("CERTIFICATE");
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| malformed())?;
            if sections.certificates.iter().all(|other| other.der != der) {
                sections.certificates.push(Certificate { pem, der });
            }
        }
        "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
            let pem = section.to_pem(&section.label);
            let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| malformed())?;
            let is_new = sections
                .keys
                .iter()
                .all(|key| key.der.secret_der() != der.secret_der());
            if is_new {
                sections.keys.push(Key { pem, der });
            }
        }
        "DH PARAMETERS" => sections.dh_parameters.push(section.to_pem(&section.label)),
        // Ignore the curve parameters, because the key itself also names its curve (RFC 5915, section 3).
        "EC PARAMETERS" => {}
        _ => {
            return Err(BundleError::UnknownSection {
                label: section.label.clone(),
            });
        }
    }
    Ok(())
}

fn split<'t>(texts: impl Iterator<Item = &'t str>) -> Result<Vec<Section>, BundleError> {
    let mut sections = Vec::new();
    for text in texts {
        let mut current: Option<Section> = None;
        // Some editors prepend a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        for line in text.lines().map(str::trim) {
            let begin_label = parse_label(line, "-----BEGIN ");
            let end_label = parse_label(line, "-----END ");
            match (&mut current, begin_label, end_label) {
                (None, Some(label), _) => {
                    current = Some(Section {
                        label: label.to_owned(),
                        lines: Vec::new(),
                    });
                }
                (Some(section), None, Some(label)) if section.label == label => {
                    sections.extend(current.take());
                }
                (Some(section), None, None) if !line.is_empty() => {
                    section.lines.push(line.to_owned());
                }
                // An empty line inside a section, or any text between sections.
                (Some(_), None, None) | (None, None, None) => {}
                // A BEGIN line inside a section, or an END line without a matching BEGIN line.
                _ => return Err(BundleError::Truncated),
            }
        }
        if current.is_some() {
            return Err(BundleError::Truncated);
        }
    }
    Ok(sections)
}

fn parse_label<'l>(line: &'l str, prefix: &str) -> Option<&'l str> {
    line.strip_prefix(prefix)?.strip_suffix("-----")
}
