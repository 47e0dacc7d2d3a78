//! Wraps a complete `haproxy.cfg` in a spec, as the value of its `haproxy_cfg` field.

use serde_json::{Value, json};

use super::{Publication, Spec, load};

impl Spec {
    /// Returns a copy with only the *preserved sections*, which are kept when a complete `haproxy.cfg` replaces the
    /// spec: DNS records, floating IPs, failover and rollout rules, backup settings, tests, ACME certificates and
    /// sign-in providers.
    ///
    /// The copy has only the `files` that the preserved sections refer to. Teams are not preserved, so the copy's
    /// sign-in rules have no `teams`.
    #[must_use]
    pub fn preserved_sections(&self) -> Self {
        let mut files = self.acme_ca_files();
        files.extend(self.sign_in_files());
        Self {
            version: Self::VERSION,
            dns: self.dns.clone(),
            addresses: self.addresses.clone(),
            failover: self.failover.clone(),
            rollout: self.rollout.clone(),
            backup: self.backup.clone(),
            tests: self.tests.clone(),
            certificates: self.certificates.clone(),
            sign_in: self.sign_in_without_teams(),
            files,
            ..Self::default()
        }
    }

    /// Serialises the version and the [preserved sections](Self::preserved_sections), except `files`, as YAML.
    pub fn preserved_sections_yaml(&self) -> String {
        let mut sections = non_default_sections(self);
        sections.retain(|(name, _)| *name != "files");
        yaml_header(&sections)
    }
}

/// Returns the text of a spec whose `haproxy_cfg` is `configuration`, with a final newline added if it is missing.
///
/// The [preserved sections](Spec::preserved_sections) are copied from `previous`. The result is normally YAML with a
/// block scalar, which is easy to read and diff. If `configuration` would not survive a round trip through YAML, the
/// result is JSON instead.
pub fn wrap_haproxy_cfg(configuration: &str, previous: &Spec) -> String {
    let mut configuration = configuration.to_owned();
    if !configuration.ends_with('\n') {
        configuration.push('\n');
    }
    let mut spec = previous.preserved_sections();
    let sections = non_default_sections(&spec);
    let text = to_yaml(&configuration, &sections);
    spec.haproxy_cfg = Some(configuration.clone());
    let round_trips = |text: &str| load(text).is_ok_and(|loaded| loaded.spec == spec);
    match round_trips(&text) {
        true => text,
        false => to_json(&configuration, sections),
    }
}

/// Returns the name and value of each preserved section of `spec` that differs from its default.
fn non_default_sections(spec: &Spec) -> Vec<(&'static str, Value)> {
    let mut sections = Vec::new();
    if spec.dns != Publication::default() {
        sections.push(("dns", json!(&spec.dns)));
    }
    if !spec.addresses.is_empty() {
        sections.push(("addresses", json!(&spec.addresses)));
    }
    if !spec.failover.is_default() {
        sections.push(("failover", json!(&spec.failover)));
    }
    if !spec.certificates.is_empty() {
        sections.push(("certificates", json!(&spec.certificates)));
    }
    if let Some(rollout) = &spec.rollout {
        sections.push(("rollout", json!(rollout)));
    }
    if !spec.backup.is_empty() {
        sections.push(("backup", json!(&spec.backup)));
    }
    if !spec.sign_in.is_empty() {
        sections.push(("sign_in", json!(&spec.sign_in)));
    }
    if !spec.tests.is_empty() {
        sections.push(("tests", json!(&spec.tests)));
    }
    if !spec.files.is_empty() {
        sections.push(("files", json!(&spec.files)));
    }
    sections
}

fn yaml_header(sections: &[(&str, Value)]) -> String {
    let mut text = format!("version: {}\n", Spec::VERSION);
    for (name, section) in sections {
        // JSON is valid YAML.
        text.push_str(&format!("{name}: {section}\n"));
    }
    text
}

fn to_yaml(configuration: &str, sections: &[(&str, Value)]) -> String {
    let mut text = yaml_header(sections);
    // In `|2+`, `2` sets the indentation in case the first line is indented, and `+` keeps trailing blank lines.
    text.push_str("haproxy_cfg: |2+\n");
    for line in configuration.lines() {
        match line {
            "" => text.push('\n'),
            line => text.push_str(&format!("  {line}\n")),
        }
    }
    text
}

fn to_json(configuration: &str, sections: Vec<(&str, Value)>) -> String {
    let mut members = serde_json::Map::new();
    members.insert("version".to_owned(), Spec::VERSION.into());
    let sections = sections.into_iter();
    members.extend(sections.map(|(name, section)| (name.to_owned(), section)));
    members.insert("haproxy_cfg".to_owned(), configuration.into());
    Value::Object(members).to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(configuration: &str, previous: &Spec) -> Spec {
        let text = wrap_haproxy_cfg(configuration, previous);
        load(&text).map_or_else(|error| panic!("{error}\n{text}"), |loaded| loaded.spec)
    }

    #[test]
    fn configuration_becomes_block_scalar() {
        let text = wrap_haproxy_cfg("global\n\tmaxconn 5\n\nbackend b", &Spec::default());
        assert_eq!(
            text,
            "version: 1\nhaproxy_cfg: |2+\n  global\n  \tmaxconn 5\n\n  backend b\n"
        );
    }

    #[test]
    fn falls_back_to_json_if_yaml_is_lossy() {
        let configuration = "global\r\n  # \u{1}\n";
        let text = wrap_haproxy_cfg(configuration, &Spec::default());
        assert!(text.starts_with('{'), "{text}");
        let spec = round_trip(configuration, &Spec::default());
        assert_eq!(spec.haproxy_cfg.as_deref(), Some(configuration));
    }

    #[test]
    fn non_haproxy_sections_are_preserved() {
        let text = "version: 1
rollout: {waves: [2, [lb3], 100%]}
dns: {lease_ttl: 77s}
addresses: [{ip: 192.0.2.10, id: 7}]
tests: [{url: 'http://a/', backend: b}]
files: {ca.pem: x, a.map: y}
certificates: [{names: [a], issuers: [{name: own, directory: 'https://a/b', ca: ca.pem}]}]";
        let previous = load(text).unwrap_or_else(|error| panic!("{error}")).spec;
        let spec = round_trip("global\n", &previous);
        assert_eq!(
            (&spec.dns, &spec.certificates, &spec.rollout, &spec.tests),
            (
                &previous.dns,
                &previous.certificates,
                &previous.rollout,
                &previous.tests
            )
        );
        assert_eq!(spec.addresses, previous.addresses);
        assert_eq!(spec.files.keys().collect::<Vec<_>>(), ["ca.pem"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_configuration_round_trips(configuration in "([ \t#:|>'\"-]|\\PC|\n|\r){0,60}") {
            let spec = round_trip(&configuration, &Spec::default());
            let read = spec.haproxy_cfg.unwrap_or_default();
            prop_assert_eq!(read.strip_suffix('\n').unwrap_or(&read), configuration.strip_suffix('\n').unwrap_or(&configuration));
        }
    }
}
