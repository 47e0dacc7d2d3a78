//! The `[dns_keys]` section: the TSIG keys that sign dynamic DNS updates.

use std::collections::BTreeMap;
use std::path::PathBuf;

use hafleet_dns::rfc2136::UpdateKey;
use serde::Deserialize;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DnsKeySection {
    #[serde(default = "default_algorithm")]
    algorithm: String,
    pub(super) secret_file: PathBuf,
}

fn default_algorithm() -> String {
    "hmac-sha256".to_owned()
}

/// Reads each key's secret file, and returns the keys by the names under which the DNS server knows them.
/// Adds a message to `errors` for each unreadable or invalid key.
pub(super) fn load(
    sections: &BTreeMap<String, DnsKeySection>,
    errors: &mut Vec<String>,
) -> BTreeMap<String, UpdateKey> {
    let mut keys = BTreeMap::new();
    for (name, section) in sections {
        let file = section.secret_file.display();
        let secret = match std::fs::read_to_string(&section.secret_file) {
            Ok(secret) => secret,
            Err(error) => {
                errors.push(format!("dns_keys.{name}.secret_file: {file}: {error}"));
                continue;
            }
        };
        match UpdateKey::new(name, &section.algorithm, &secret) {
            Ok(key) => drop(keys.insert(name.clone(), key)),
            Err(error) => errors.push(format!("dns_keys.{name}: {error}")),
        }
    }
    keys
}
