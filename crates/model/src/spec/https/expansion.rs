//! Writes the fields that the `https` preset implies into an untyped spec.
//!
//! Only the untyped form shows whether a field is explicit, as in `forwarded: false`. Lists grow only at their end, so
//! written items keep their indexes. Malformed values are skipped, because deserialization reports them afterwards.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{HTTP_PORT, HTTPS_PORT, order_error, subject_name};
use crate::secrets::CertificateName;
use crate::spec::{AcmeCertificate, AcmeDirectory, Diagnostic, MAX_SPEC_BYTES, covering_names};

const OTHER_CA: &str = "select another CA with `https: {issuers: […]}`, or list the host in an entry of `certificates`";

/// The result of [`expand`].
#[derive(Debug, Default)]
pub(in crate::spec) struct Expansion {
    /// Maps the path of each implied value to the path of the written field that implies it.
    pub origins: BTreeMap<String, String>,
    pub errors: Vec<Diagnostic>,
}

/// Adds the fields that each frontend's `https` implies to `root`. Expanding the result again changes nothing.
pub(in crate::spec) fn expand(root: &mut Value) -> Expansion {
    let frontends = items(&root["frontends"]).iter().enumerate();
    let mut presets: Vec<_> = frontends.filter_map(Preset::read).collect();
    if presets.is_empty() {
        return Expansion::default();
    }
    let mut expander = Expander::default();
    for entry in Vec::<AcmeCertificate>::deserialize(&root["certificates"]).unwrap_or_default() {
        expander.index(entry.name(), entry.request().names);
    }
    if let Err(TooLarge) = expander.expand(root, &mut presets) {
        let message = format!(
            "the `https` presets imply more than {MAX_SPEC_BYTES} bytes: use fewer `issuers`, or cover the hosts with a wildcard in `certificates`"
        );
        expander.error("frontends", message);
    }
    expander.result
}

/// A frontend that has the preset.
struct Preset {
    index: usize,
    path: String,
    issuers: Vec<AcmeDirectory>,
    /// The certificates for the frontend's binds, in order. `None` if every TLS bind lists its own.
    certificates: Option<Vec<String>>,
}

impl Preset {
    fn read((index, frontend): (usize, &Value)) -> Option<Self> {
        let https = super::deserialize(frontend.get("https")?).ok()??;
        let binds = &frontend["binds"];
        let needs_certificates = binds.is_null() || items(binds).iter().any(lacks_certificates);
        // Validation rejects the preset in mode tcp.
        (frontend["mode"] != "tcp").then(|| Self {
            index,
            path: format!("frontends[{index}]"),
            issuers: https.issuers,
            certificates: needs_certificates.then(Vec::new),
        })
    }
}

/// The error for implied values that exceed [`MAX_SPEC_BYTES`]. A short spec can imply hosts × issuers values.
struct TooLarge;

#[derive(Default)]
struct Expander {
    /// The names of the `certificates` entries, in order.
    entries: Vec<String>,
    /// The names of the entries that list each DNS name.
    entries_by_subject: BTreeMap<String, Vec<String>>,
    /// The index of the frontend for which each host's certificate is ordered.
    ordered_for: BTreeMap<String, usize>,
    added_bytes: usize,
    result: Expansion,
}

impl Expander {
    fn expand(&mut self, root: &mut Value, presets: &mut [Preset]) -> Result<(), TooLarge> {
        for preset in presets.iter_mut() {
            self.cover_hosts(root, preset)?;
        }
        let unused = self.unused_entries(root, presets);
        let has_default_backend = has_raw_default_backend(&root["defaults"]);
        let team_presets = self.inherit_issuers(root, presets)?;
        for preset in presets {
            if let Some(certificates) = &mut preset.certificates {
                self.count(&unused)?;
                certificates.extend_from_slice(&unused);
            }
            let frontend = &mut root["frontends"][preset.index];
            self.write_binds(frontend, preset, team_presets.contains(&preset.index))?;
            write_rules(frontend, has_default_backend);
        }
        Ok(())
    }

    /// Finds a `certificates` entry for each host of the frontend, and adds the entries that are missing.
    fn cover_hosts(&mut self, root: &mut Value, preset: &mut Preset) -> Result<(), TooLarge> {
        let Some(certificates) = &mut preset.certificates else {
            return Ok(());
        };
        let (mut seen_hosts, mut seen_subjects) = (BTreeSet::new(), BTreeSet::new());
        for (field, host) in rule_hosts(&root["frontends"][preset.index]) {
            if !seen_hosts.insert(host.clone()) {
                continue;
            }
            let path = format!("{}.{field}", preset.path);
            if let Some(&other) = self.ordered_for.get(&host)
                && root["frontends"][other]["https"] != root["frontends"][preset.index]["https"]
            {
                let message = format!(
                    "frontends[{other}] has {host:?} with another `https`: use the same value, or list the host in an entry of `certificates`"
                );
                self.error(&path, message);
            }
            if !covering_names(&host).any(|name| self.entries_by_subject.contains_key(&name)) {
                if let Some(message) = order_error((&host, &host), &preset.issuers, OTHER_CA) {
                    self.error(&path, message);
                    continue;
                }
                let mut entry = json!({"names": [host]});
                if !AcmeCertificate::is_default(&preset.issuers) {
                    entry["issuers"] = json!(preset.issuers);
                }
                self.count(&entry)?;
                let entry_path = format!("certificates[{}]", items(&root["certificates"]).len());
                self.result.origins.insert(entry_path, path);
                append(&mut root["certificates"], entry);
                self.index(&host, [host.clone()]);
                self.ordered_for.insert(host.clone(), preset.index);
            }
            for subject in covering_names(&host).filter(|name| seen_subjects.insert(name.clone())) {
                let entries = self.entries_by_subject.get(&subject);
                let entries = entries.cloned().unwrap_or_default();
                self.count(&entries)?;
                certificates.extend(entries);
            }
        }
        let mut listed = BTreeSet::new();
        certificates.retain(|name| listed.insert(name.clone()));
        Ok(())
    }

    /// Returns the entries that no bind serves. They are for hosts that no rule names, such as those of teams or of a
    /// `default_backend`.
    fn unused_entries(&self, root: &Value, presets: &[Preset]) -> Vec<String> {
        let frontends = items(&root["frontends"]).iter();
        let binds = frontends.flat_map(|frontend| items(&frontend["binds"]));
        let explicit = binds.flat_map(|bind| items(&bind["tls"]["certificates"]));
        let implied = presets
            .iter()
            .flat_map(|preset| preset.certificates.iter().flatten());
        let implied = implied.map(String::as_str);
        let used: BTreeSet<_> = explicit.filter_map(Value::as_str).chain(implied).collect();
        let unused = self
            .entries
            .iter()
            .filter(|name| !used.contains(name.as_str()));
        unused.cloned().collect()
    }

    /// Gives each team without `issuers` those of its frontend. Returns the indexes of the frontends that have teams.
    fn inherit_issuers(
        &mut self,
        root: &mut Value,
        presets: &[Preset],
    ) -> Result<BTreeSet<usize>, TooLarge> {
        let by_name = presets.iter().filter_map(|preset| {
            let name = root["frontends"][preset.index]["name"].as_str()?;
            Some((name.to_owned(), preset))
        });
        let by_name: BTreeMap<_, _> = by_name.collect();
        let mut with_teams = BTreeSet::new();
        let teams = root.get_mut("teams").and_then(Value::as_array_mut);
        for team in teams.into_iter().flatten() {
            let Some(preset) = team["frontend"].as_str().and_then(|name| by_name.get(name)) else {
                continue;
            };
            with_teams.insert(preset.index);
            if team.get("issuers").is_none() && !AcmeCertificate::is_default(&preset.issuers) {
                self.count(&preset.issuers)?;
                team["issuers"] = json!(preset.issuers);
            }
        }
        Ok(with_teams)
    }

    fn write_binds(
        &mut self,
        frontend: &mut Value,
        preset: &Preset,
        has_teams: bool,
    ) -> Result<(), TooLarge> {
        let (path, https) = (
            format!("{}.binds", preset.path),
            format!("{}.https", preset.path),
        );
        let certificates = preset.certificates.as_deref().unwrap_or_default();
        if frontend["binds"].is_null() {
            frontend["binds"] = json!([{"port": HTTP_PORT}]);
            if !certificates.is_empty() {
                let bind = json!({"port": HTTPS_PORT, "tls": {"certificates": certificates}});
                append(&mut frontend["binds"], bind);
            } else if !has_teams && rule_hosts(frontend).is_empty() {
                let message = "the frontend has no host to order a certificate for: add a route with a `host`, or an \
                     entry in `certificates`";
                self.error(&https, message);
            }
            self.result.origins.insert(path, https);
            return Ok(());
        }
        if !items(&frontend["binds"])
            .iter()
            .any(|bind| bind["tls"].is_object())
        {
            let message = "`https` needs a TLS bind: add `{port: 443, tls: {certificates: []}}`, or remove `binds`";
            self.error(&path, message);
        }
        let binds = frontend["binds"].as_array_mut().into_iter().flatten();
        for bind in binds.filter(|bind| lacks_certificates(bind)) {
            self.count(&certificates)?;
            bind["tls"]["certificates"] = json!(certificates);
        }
        Ok(())
    }

    fn index(&mut self, entry: &str, subjects: impl IntoIterator<Item = String>) {
        // Validation rejects a longer name. Skipping it bounds the size of the copies.
        if entry.len() > CertificateName::MAX_LEN {
            return;
        }
        self.entries.push(entry.to_owned());
        for subject in subjects {
            let entries = self.entries_by_subject.entry(subject).or_default();
            entries.push(entry.to_owned());
        }
    }

    /// Counts `value` toward the size limit.
    fn count(&mut self, value: &impl Serialize) -> Result<(), TooLarge> {
        self.added_bytes += serde_json::to_vec(value).map_or(0, |bytes| bytes.len());
        (self.added_bytes <= MAX_SPEC_BYTES)
            .then_some(())
            .ok_or(TooLarge)
    }

    fn error(&mut self, path: &str, message: impl Into<String>) {
        self.result.errors.push(Diagnostic::new(path, message));
    }
}

/// Adds the forwarded headers, the redirect and the 404 response, unless the frontend has its own.
fn write_rules(frontend: &mut Value, inherits_default_backend: bool) {
    if frontend["forwarded"].is_null() {
        frontend["forwarded"] = true.into();
    }
    let redirects = items(&frontend["redirects"]);
    if redirects.iter().all(|rule| rule["scheme"].is_null()) {
        append(
            &mut frontend["redirects"],
            json!({"scheme": "https", "code": 308}),
        );
    }
    let has_default = inherits_default_backend
        || has_raw_default_backend(frontend)
        || !frontend["default_backend"].is_null()
        || !frontend["default_response"].is_null();
    if !has_default {
        frontend["default_response"] = json!({"status": 404});
    }
}

/// Returns the field path and the subject name of each host in the routes and redirects of `frontend`.
fn rule_hosts(frontend: &Value) -> Vec<(String, String)> {
    let mut hosts = Vec::new();
    for list in ["routes", "redirects"] {
        for (index, rule) in items(&frontend[list]).iter().enumerate() {
            let listed = items(&rule["hosts"]).iter().enumerate();
            let listed = listed.map(|(position, host)| (format!("hosts[{position}]"), host));
            let fields = listed.chain([("host".to_owned(), &rule["host"])]);
            hosts.extend(fields.filter_map(|(field, host)| {
                Some((
                    format!("{list}[{index}].{field}"),
                    subject_name(host.as_str()?),
                ))
            }));
        }
    }
    hosts
}

fn lacks_certificates(bind: &Value) -> bool {
    bind["tls"]["certificates"]
        .as_array()
        .is_some_and(Vec::is_empty)
}

fn has_raw_default_backend(section: &Value) -> bool {
    let texts = items(&section["raw"]).iter().filter_map(Value::as_str);
    let mut lines = texts.flat_map(str::lines);
    lines.any(|line| line.split_whitespace().next() == Some("default_backend"))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Appends `item` to `list`, which is null if the field is absent.
pub(in crate::spec) fn append(list: &mut Value, item: Value) {
    match list {
        Value::Null => *list = json!([item]),
        Value::Array(items) => items.push(item),
        _ => {}
    }
}
