//! Groups etcd keys of the form `<prefix><section>/<service>/<field>` by service. A *service* is a backend that is
//! defined in etcd, and its *upstreams* are its servers. The parent module documents each field.

use std::collections::BTreeMap;

use crate::etcd::Keys;
use crate::etcd::servers::excerpt;
use crate::response::SkippedItem;

/// The etcd subtree that holds a service. If both sections use the same service name, `Http` sorts first and wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Section {
    /// HTTP services, which are routed by host and path.
    Http,
    /// TCP services, which each listen on their own port.
    Tcp,
}

impl Section {
    pub(super) fn key_segment(self) -> &'static str {
        match self {
            Self::Http => "services",
            Self::Tcp => "tcp-services",
        }
    }

    fn from_key_segment(segment: &str) -> Option<Self> {
        [Self::Http, Self::Tcp]
            .into_iter()
            .find(|section| section.key_segment() == segment)
    }

    fn fields(self) -> &'static [&'static str] {
        match self {
            Self::Http => &["domain", "url_beg", "port", "cert", "balance"],
            Self::Tcp => &["external_port", "internal_port", "balance"],
        }
    }
}

/// The unparsed keys of one service.
#[derive(Debug)]
pub(super) struct RawService<'a> {
    pub(super) section: Section,
    pub(super) name: &'a str,
    /// The values by field name, such as `port`.
    fields: BTreeMap<&'a str, &'a str>,
    /// The address of each server, from the fields `upstreams/<server>`. The map's key is `<server>`.
    pub(super) upstreams: BTreeMap<&'a str, &'a str>,
}

impl<'a> RawService<'a> {
    pub(super) fn field(&self, key: &str) -> Option<&'a str> {
        self.fields
            .get(key)
            .map(|value| value.trim())
            .filter(|value| !value.is_empty())
    }
}

/// All services, ordered by section and name, and the invalid keys.
#[derive(Debug)]
pub(super) struct Layout<'a> {
    pub(super) services: Vec<RawService<'a>>,
    pub(super) skipped: Vec<SkippedItem>,
}

impl<'a> Layout<'a> {
    /// Groups the `keys` under `prefix`. Keys outside the two service sections are ignored.
    pub(super) fn from_keys(prefix: &'a str, keys: &'a Keys) -> Self {
        let mut services: BTreeMap<(Section, &str), RawService<'_>> = BTreeMap::new();
        let mut skipped = Vec::new();
        for (key, value) in keys.under_prefix(prefix) {
            let value = std::str::from_utf8(value);
            let Ok(key) = std::str::from_utf8(key) else {
                let full_key = format!("{prefix}{}", String::from_utf8_lossy(key));
                let reason = "key is not valid UTF-8".to_owned();
                skipped.push(SkippedItem {
                    name: full_key,
                    reason,
                });
                continue;
            };

            let mut parts = key.splitn(3, '/');
            let section = parts.next().and_then(Section::from_key_segment);
            let (Some(section), Some(name), Some(field)) = (section, parts.next(), parts.next())
            else {
                continue;
            };
            let raw = services
                .entry((section, name))
                .or_insert_with(|| RawService {
                    section,
                    name,
                    fields: BTreeMap::new(),
                    upstreams: BTreeMap::new(),
                });
            if let Err(reason) = insert_field(raw, field, value) {
                let full_key = format!("{prefix}{key}");
                skipped.push(SkippedItem {
                    name: full_key,
                    reason,
                });
            }
        }
        Self {
            services: services.into_values().collect(),
            skipped,
        }
    }
}

/// Adds a field or an upstream to `raw`. The error is the reason why the key is skipped.
fn insert_field<'a>(
    raw: &mut RawService<'a>,
    field: &'a str,
    value: Result<&'a str, std::str::Utf8Error>,
) -> Result<(), String> {
    let valid_fields = raw.section.fields();
    let value = value.map_err(|_| "value is not valid UTF-8".to_owned());
    match field.strip_prefix("upstreams/") {
        // A service without upstreams gets its servers by resolving the service's name in DNS. Store a placeholder for
        // an invalid value, so that it does not trigger that fallback.
        Some(upstream) => raw
            .upstreams
            .insert(upstream, value.unwrap_or("<invalid UTF-8>")),
        None if valid_fields.contains(&field) => raw.fields.insert(field, value?),
        None => {
            let valid_fields = valid_fields.join(", ");
            return Err(format!(
                "unknown service key {:?}: expected {valid_fields} or upstreams/<name>",
                excerpt(field)
            ));
        }
    };
    Ok(())
}
