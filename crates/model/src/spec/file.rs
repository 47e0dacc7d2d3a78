//! Files that come with a spec, so that one revision has both: maps, lists, Lua, pages, CAs.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::revision::Digest;

const PRIVATE_KEY_FAULT: &str = "the file contains a private key, which anyone who can read the spec would see: upload it with \
     `hafleet certificate put` instead";

/// A file's inline content, or a reference to its content.
#[derive(Clone, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a string, or `from:` with a file path")]
pub enum SpecFile {
    /// Inline content.
    Text(Arc<str>),
    /// Content that the fleet stores separately from the spec.
    Kept(KeptFile),
}

/// A file whose content is stored separately from the spec text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeptFile {
    /// The path from which `hafleet apply` reads the file, relative to the spec file's directory. Agents do not read this path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The SHA-256 digest of the content, in hexadecimal. Agents set it when they store the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub sha256: Option<Digest>,
}

impl SpecFile {
    /// The longest content, in bytes: 32 MiB.
    pub const MAX_BYTES: usize = 32 * 1024 * 1024;
    /// The longest name, in bytes.
    pub const MAX_NAME_BYTES: usize = 100;

    /// The content, where it is here.
    pub fn text(&self) -> Option<&Arc<str>> {
        match self {
            Self::Text(text) => Some(text),
            Self::Kept(_) => None,
        }
    }

    /// Under which digest the fleet keeps its content, if it does so beside the spec.
    pub fn kept(&self) -> Option<Digest> {
        match self {
            Self::Text(_) => None,
            Self::Kept(kept) => kept.sha256,
        }
    }

    /// What is wrong with `name`, if anything: it is a name in a directory, and never leads elsewhere.
    pub fn fault_of_name(name: &str) -> Option<String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let begins_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
        let is_good = begins_well
            && name.len() <= Self::MAX_NAME_BYTES
            && name.contains('.')
            && !name.ends_with('.')
            && name.chars().all(is_allowed);
        (!is_good).then(|| {
            format!(
                "{name:?} is not a valid file name: use up to {} letters, digits, dots, `-` and \
                 `_`, with an extension, such as `countries.map`",
                Self::MAX_NAME_BYTES
            )
        })
    }

    /// What is wrong with `content`, if anything.
    pub fn fault_of_content(content: &str) -> Option<String> {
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
        has_key.then(|| PRIVATE_KEY_FAULT.to_owned())
    }

    /// Returns a message if `content` has both PEM boundaries of a private key anywhere, such as in a JSON string.
    pub(super) fn embedded_key_fault(content: &str) -> Option<&'static str> {
        let has_boundary = |boundary: &str| {
            let mut labels = content.split(boundary).skip(1);
            labels.any(|rest| {
                let label = rest.split_once("-----");
                label.is_some_and(|(label, _)| label.ends_with("PRIVATE KEY"))
            })
        };
        (has_boundary("-----BEGIN ") && has_boundary("-----END ")).then_some(PRIVATE_KEY_FAULT)
    }
}

impl PartialEq for SpecFile {
    /// One that is shared is equal without a look at its megabytes.
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Text(one), Self::Text(other)) => Arc::ptr_eq(one, other) || one == other,
            (Self::Kept(one), Self::Kept(other)) => one == other,
            _ => false,
        }
    }
}

impl fmt::Debug for SpecFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "{} bytes", text.len()),
            Self::Kept(kept) => kept.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_never_leads_elsewhere() {
        for name in ["countries.map", "limits.lua", "503.http", "a_b-c.0.lst"] {
            assert_eq!(SpecFile::fault_of_name(name), None);
        }
        for name in [
            "", "..", ".map", "../a.map", "a/b.map", "a b.map", "app", "a.", "ä.map",
        ] {
            assert!(SpecFile::fault_of_name(name).is_some(), "{name:?}");
        }
    }

    #[test]
    fn a_private_key_is_refused_with_the_command_for_it() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nx\n-----END EC PRIVATE KEY-----\n";
        let fault = SpecFile::fault_of_content(key).unwrap_or_default();
        assert!(fault.contains("hafleet certificate put"), "{fault}");
        assert_eq!(
            SpecFile::fault_of_content("-----BEGIN CERTIFICATE-----\n"),
            None
        );
    }
}
