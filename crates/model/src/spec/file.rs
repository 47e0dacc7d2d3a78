//! Files that are versioned together with a spec, such as maps, lists, Lua scripts, pages and CA certificates.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::revision::Digest;

const PRIVATE_KEY_MESSAGE: &str = "the file contains a private key, which anyone who can read the spec would see: upload it with \
     `hafleet certificate put` instead";

/// A file's inline content, or a reference to its content.
#[derive(Clone, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string, or `from:` with a file path")]
pub enum SpecFile {
    /// Inline content.
    Text(Arc<str>),
    /// Content that the fleet stores separately from the spec.
    Attached(AttachedFile),
}

/// A file whose content is stored separately from the spec text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "KeptFile")]
pub struct AttachedFile {
    /// The path from which `hafleet apply` reads the file, relative to the spec file's directory. Agents do not read this path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The SHA-256 digest of the content, in hexadecimal. Agents set it when they store the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub sha256: Option<Digest>,
}

impl SpecFile {
    pub const MAX_BYTES: usize = 32 * 1024 * 1024;
    pub const MAX_NAME_BYTES: usize = 100;

    pub fn text(&self) -> Option<&Arc<str>> {
        match self {
            Self::Text(text) => Some(text),
            Self::Attached(_) => None,
        }
    }

    /// Returns the digest of the content if the file is an attachment, which is replicated separately from the spec.
    pub fn attachment_digest(&self) -> Option<Digest> {
        match self {
            Self::Text(_) => None,
            Self::Attached(file) => file.sha256,
        }
    }

    /// Returns a message if `name` is not a plain file name with an extension. This prevents path traversal.
    pub fn name_error(name: &str) -> Option<String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let starts_alphanumeric = name.starts_with(|c: char| c.is_ascii_alphanumeric());
        let is_valid = starts_alphanumeric
            && name.len() <= Self::MAX_NAME_BYTES
            && name.contains('.')
            && !name.ends_with('.')
            && name.chars().all(is_allowed);
        (!is_valid).then(|| {
            format!(
                "{name:?} is not a valid file name: use up to {} letters, digits, dots, `-` and \
                 `_`, with an extension, such as `countries.map`",
                Self::MAX_NAME_BYTES
            )
        })
    }

    pub fn content_error(content: &str) -> Option<String> {
        if content.len() > Self::MAX_BYTES {
            return Some(format!(
                "the file is too large: {} bytes exceeds the limit of {}",
                content.len(),
                Self::MAX_BYTES
            ));
        }
        if content.contains('\0') {
            return Some("the file contains a NUL byte: only text files are allowed".to_owned());
        }
        let is_key = |line: &str| line.starts_with("-----BEGIN ") && line.contains("PRIVATE KEY");
        let has_key = content.contains("PRIVATE KEY") && content.lines().any(is_key);
        has_key.then(|| PRIVATE_KEY_MESSAGE.to_owned())
    }

    /// Returns a message if `content` contains a PEM private key anywhere, even inside a JSON string.
    /// [`Self::content_error`] finds a key only if its BEGIN marker starts a line.
    pub(super) fn embedded_key_error(content: &str) -> Option<&'static str> {
        let has_boundary = |boundary: &str| {
            let mut labels = content.split(boundary).skip(1);
            labels.any(|rest| {
                let label = rest.split_once("-----");
                label.is_some_and(|(label, _)| label.ends_with("PRIVATE KEY"))
            })
        };
        (has_boundary("-----BEGIN ") && has_boundary("-----END ")).then_some(PRIVATE_KEY_MESSAGE)
    }
}

impl PartialEq for SpecFile {
    /// Compares pointers first, to avoid comparing many megabytes when both files share one allocation.
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Text(left), Self::Text(right)) => Arc::ptr_eq(left, right) || left == right,
            (Self::Attached(left), Self::Attached(right)) => left == right,
            _ => false,
        }
    }
}

impl fmt::Debug for SpecFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "{} bytes", text.len()),
            Self::Attached(file) => file.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_rejects_path_traversal() {
        for name in ["countries.map", "limits.lua", "503.http", "a_b-c.0.lst"] {
            assert_eq!(SpecFile::name_error(name), None);
        }
        for name in [
            "", "..", ".map", "../a.map", "a/b.map", "a b.map", "app", "a.", "ä.map",
        ] {
            assert!(SpecFile::name_error(name).is_some(), "{name:?}");
        }
    }

    #[test]
    fn private_key_is_rejected_with_hint() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nx\n-----END EC PRIVATE KEY-----\n";
        let message = SpecFile::content_error(key).unwrap_or_default();
        assert!(message.contains("hafleet certificate put"), "{message}");
        assert_eq!(
            SpecFile::content_error("-----BEGIN CERTIFICATE-----\n"),
            None
        );
    }
}
