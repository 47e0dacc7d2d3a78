//! The file format of `hafleet backup`.
//!
//! A backup has two lines of JSON. The first is a header with the format version and a checksum, and the second is the
//! [`Backup`]. Only the secrets are encrypted, so the rest can be inspected and restored without a key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Blocklist, BodyError, Digest, Endpoints, FleetName, Overrides, Revision};

/// The start of the header line in every format version.
const MAGIC: &str = r#"{"hafleet_backup":"#;

/// A fleet's replicated state, without its node keys and CA keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub fleet: FleetName,
    pub created_at: Timestamp,
    pub created_by: String,
    /// The revision of `spec` in the original fleet.
    pub revision: Revision,
    pub spec: String,
    /// The spec's attachments.
    pub files: BTreeMap<Digest, Arc<str>>,
    /// The drains, server overrides and removed nodes. Expiry times in `overrides` and `blocks` are wall-clock times.
    pub overrides: Overrides,
    pub blocks: Blocklist,
    pub endpoints: Endpoints,
    /// The fingerprints of the root CAs that the fleet trusted.
    pub root_cas: BTreeSet<String>,
    /// The certificate of the fleet's intermediate CA (base64 DER). It is needed to verify that CA's revocation lists.
    pub intermediate_ca: Option<String>,
    /// The revocation lists, as PEM.
    pub revocation_lists: Vec<String>,
    /// The names of the fleet's TLS certificates. They are listed even if `secrets`, which holds the certificates, is
    /// `None`.
    pub certificates: Vec<String>,
    /// The secrets document, encrypted with `age` and ASCII-armored. `None` if the spec lists no public key to encrypt
    /// backups to.
    pub secrets: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    /// The format version.
    hafleet_backup: u32,
    sha256: Option<Digest>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("not a hafleet backup; create one with `hafleet backup FILE`")]
    NotABackup,
    #[error(
        "the backup has format version {0}, but this hafleet supports version {supported}: upgrade hafleet",
        supported = Backup::VERSION
    )]
    UnsupportedVersion(u32),
    #[error("the backup is truncated or corrupt (checksum mismatch); use another copy")]
    Corrupt,
    #[error("the backup is malformed: {0}")]
    Malformed(String),
    #[error(
        "the backup exceeds the limit of {} MiB; reduce the size of the spec's files",
        Backup::MAX_BYTES >> 20
    )]
    TooLarge,
    #[error(transparent)]
    Document(#[from] BodyError),
}

impl Backup {
    pub const VERSION: u32 = 1;

    /// The size limit of the file, which must fit in one API message.
    pub const MAX_BYTES: usize = 87 * 1024 * 1024;

    /// Returns whether `bytes` start like a backup of any format version.
    pub fn has_header(bytes: &[u8]) -> bool {
        bytes.starts_with(MAGIC.as_bytes())
    }

    /// Parses a backup file, and verifies its checksum.
    ///
    /// # Errors
    /// Fails if `bytes` are not a complete backup in the supported format version.
    pub fn parse(bytes: &[u8]) -> Result<Self, BackupError> {
        if !Self::has_header(bytes) {
            return Err(BackupError::NotABackup);
        }
        if bytes.len() > Self::MAX_BYTES {
            return Err(BackupError::TooLarge);
        }
        let mut lines = bytes.splitn(2, |byte| *byte == b'\n');
        let header = serde_json::from_slice::<Header>(lines.next().unwrap_or_default());
        let header = header.map_err(|_| BackupError::Corrupt)?;
        if header.hafleet_backup != Self::VERSION {
            return Err(BackupError::UnsupportedVersion(header.hafleet_backup));
        }
        let body = lines.next().unwrap_or_default().trim_ascii_end();
        if header.sha256 != Some(Digest::of(body)) {
            return Err(BackupError::Corrupt);
        }
        let backup = serde_json::from_slice::<Self>(body);
        let backup = backup.map_err(|error| BackupError::Malformed(error.to_string()))?;
        backup.overrides.check_count()?;
        backup.blocks.check_count()?;
        Ok(backup)
    }

    /// Returns the content of the backup file.
    ///
    /// # Errors
    /// Fails if the file would be too large to restore.
    pub fn to_text(&self) -> Result<String, BackupError> {
        let malformed = |error: serde_json::Error| BackupError::Malformed(error.to_string());
        let body = serde_json::to_string(self).map_err(malformed)?;
        let header = Header {
            hafleet_backup: Self::VERSION,
            sha256: Some(Digest::of(body.as_bytes())),
        };
        let header = serde_json::to_string(&header).map_err(malformed)?;
        let text = format!("{header}\n{body}\n");
        match text.len() <= Self::MAX_BYTES {
            true => Ok(text),
            false => Err(BackupError::TooLarge),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup in format version 1, which every later release must be able to read.
    const VERSION_1: &str = include_str!("../../../fuzz/seeds/documents/backup");

    #[test]
    fn version_1_parses_and_round_trips() {
        let backup = Backup::parse(VERSION_1.as_bytes()).unwrap();
        assert_eq!(backup.overrides.servers.len(), 1);
        assert_eq!(backup.blocks.networks.len(), 1);
        let text = backup.to_text().unwrap();
        assert_eq!(Backup::parse(text.as_bytes()), Ok(backup));
    }

    #[test]
    fn crlf_line_endings_are_accepted() {
        assert!(Backup::parse(VERSION_1.replace('\n', "\r\n").as_bytes()).is_ok());
    }

    #[test]
    fn every_truncation_and_bit_flip_is_rejected() {
        let bytes = VERSION_1.trim_end().as_bytes();
        for index in 0..bytes.len() {
            assert!(Backup::parse(&bytes[..index]).is_err(), "{index} bytes");
            let mut flipped = bytes.to_vec();
            flipped[index] ^= 1;
            assert!(Backup::parse(&flipped).is_err(), "byte {index}");
        }
    }

    #[test]
    fn non_backup_and_unsupported_version_have_distinct_errors() {
        assert_eq!(Backup::parse(b"version: 1\n"), Err(BackupError::NotABackup));
        assert_eq!(
            Backup::parse(b"{\"hafleet_backup\":2}\n"),
            Err(BackupError::UnsupportedVersion(2))
        );
    }
}
