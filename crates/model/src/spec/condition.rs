//! The conditions by which routes, redirects, access rules and rate limits select requests.

use std::collections::BTreeMap;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::{Network, RateLimit, Spec};

/// Defines the struct of a rule, with a field for each [`Condition`] before its own fields.
///
/// `#[serde(flatten)]` cannot share these fields, because errors would lose their location and their suggestions.
macro_rules! with_conditions {
    ($(#[$attribute:meta])* pub struct $name:ident { $($own_fields:tt)* }) => {
        $(#[$attribute])*
        pub struct $name {
            /// The request host, ignoring port and case. `*.example.com` matches all subdomains.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub host: Option<String>,
            /// Several hosts, of which one must match. An alternative to `host`.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub hosts: Vec<String>,
            /// The exact path. `/` matches only the root path.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub path: Option<String>,
            /// The path prefix, matched by whole segments: `/api` matches `/api` and `/api/x`, but not `/apix`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub path_prefix: Option<String>,
            /// Endings of the path, such as `.css`, of which one must match.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub path_suffix: Vec<String>,
            /// A regular expression that the path must match. Not allowed in a team's part.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub path_regex: Option<String>,
            /// The HTTP methods to match.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub methods: Vec<String>,
            /// Required request headers. An entry without a value tests only for presence. A value matches one element
            /// of a comma-separated list, or the whole header if the value contains a comma.
            #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
            pub headers: $crate::spec::NamedValues,
            /// Required query parameters. An entry without a value tests only for presence.
            #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
            pub query: $crate::spec::NamedValues,
            /// Required cookies. An entry without a value tests only for presence.
            #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
            pub cookies: $crate::spec::NamedValues,
            /// The client CIDRs to match. Also supported in `tcp` mode.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub networks: Vec<$crate::spec::Network>,
            /// Path prefixes to exclude, matched by whole segments against the path as sent.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub except_paths: Vec<String>,
            /// Request hosts to exclude.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub except_hosts: Vec<String>,
            /// Client CIDRs to exclude. Also supported in `tcp` mode.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            pub except_networks: Vec<$crate::spec::Network>,
            /// Request headers, each of which excludes a request.
            #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
            pub except_headers: $crate::spec::NamedValues,
            $($own_fields)*
        }

        impl $name {
            /// Returns [`Conditions::hosts`](crate::spec::Conditions::hosts) without collecting the conditions.
            pub fn host_list(&self) -> &[String] {
                self.host.as_ref().map_or(&self.hosts, std::slice::from_ref)
            }

            pub fn conditions(&self) -> $crate::spec::Conditions<'_> {
                use $crate::spec::Condition;
                let conditions = [
                    self.host.as_ref().map(Condition::Host),
                    (!self.hosts.is_empty()).then(|| Condition::Hosts(&self.hosts)),
                    self.path.as_deref().map(Condition::Path),
                    self.path_prefix.as_deref().map(Condition::PathPrefix),
                    (!self.path_suffix.is_empty()).then(|| Condition::PathSuffix(&self.path_suffix)),
                    self.path_regex.as_deref().map(Condition::PathRegex),
                    (!self.methods.is_empty()).then(|| Condition::Methods(&self.methods)),
                    (!self.headers.is_empty()).then(|| Condition::Headers(&self.headers)),
                    (!self.query.is_empty()).then(|| Condition::Query(&self.query)),
                    (!self.cookies.is_empty()).then(|| Condition::Cookies(&self.cookies)),
                    (!self.networks.is_empty()).then(|| Condition::Networks(&self.networks)),
                    (!self.except_paths.is_empty()).then(|| Condition::ExceptPaths(&self.except_paths)),
                    (!self.except_hosts.is_empty()).then(|| Condition::ExceptHosts(&self.except_hosts)),
                    (!self.except_networks.is_empty()).then(|| Condition::ExceptNetworks(&self.except_networks)),
                    (!self.except_headers.is_empty()).then(|| Condition::ExceptHeaders(&self.except_headers)),
                ];
                conditions.into_iter().flatten().collect()
            }
        }
    };
}
pub(super) use with_conditions;

/// One condition of a rule.
///
/// Match on this enum without a wildcard arm, so that the compiler lists every place that must handle a new condition.
/// Names of cookies and stick tables contain a digest of the serialized form, so do not rename a variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Condition<'a> {
    Host(&'a String),
    Hosts(&'a [String]),
    Path(&'a str),
    PathPrefix(&'a str),
    PathSuffix(&'a [String]),
    PathRegex(&'a str),
    Methods(&'a [String]),
    Headers(&'a NamedValues),
    Query(&'a NamedValues),
    Cookies(&'a NamedValues),
    Networks(&'a [Network]),
    ExceptPaths(&'a [String]),
    ExceptHosts(&'a [String]),
    ExceptNetworks(&'a [Network]),
    ExceptHeaders(&'a NamedValues),
}

impl<'a> Condition<'a> {
    /// Returns the name of the field that sets this condition.
    pub fn field(self) -> &'static str {
        match self {
            Self::Host(_) => "host",
            Self::Hosts(_) => "hosts",
            Self::Path(_) => "path",
            Self::PathPrefix(_) => "path_prefix",
            Self::PathSuffix(_) => "path_suffix",
            Self::PathRegex(_) => "path_regex",
            Self::Methods(_) => "methods",
            Self::Headers(_) => "headers",
            Self::Query(_) => "query",
            Self::Cookies(_) => "cookies",
            Self::Networks(_) => "networks",
            Self::ExceptPaths(_) => "except_paths",
            Self::ExceptHosts(_) => "except_hosts",
            Self::ExceptNetworks(_) => "except_networks",
            Self::ExceptHeaders(_) => "except_headers",
        }
    }

    /// Describes each value of the condition, such as `GET` or `X-Beta=1`.
    pub fn values(self) -> Vec<String> {
        match self {
            Self::Host(host) => vec![host.clone()],
            Self::Path(text) | Self::PathPrefix(text) | Self::PathRegex(text) => {
                vec![text.to_owned()]
            }
            Self::Hosts(texts)
            | Self::PathSuffix(texts)
            | Self::Methods(texts)
            | Self::ExceptPaths(texts)
            | Self::ExceptHosts(texts) => texts.to_vec(),
            Self::Networks(networks) | Self::ExceptNetworks(networks) => {
                networks.iter().map(ToString::to_string).collect()
            }
            Self::Headers(values)
            | Self::Query(values)
            | Self::Cookies(values)
            | Self::ExceptHeaders(values) => {
                let describe = |(name, value): (&String, &Option<ValueMatch>)| match value {
                    None => name.clone(),
                    Some(ValueMatch::Equals(value)) => format!("{name}={value}"),
                    Some(ValueMatch::Pattern(Pattern::Contains(texts))) => {
                        format!("{name} contains {}", texts.join(" or "))
                    }
                    Some(ValueMatch::Pattern(Pattern::Regex(regex))) => {
                        format!("{name} matches {regex}")
                    }
                };
                values.iter().map(describe).collect()
            }
        }
    }

    pub fn needs_http(self) -> bool {
        !matches!(self, Self::Networks(_) | Self::ExceptNetworks(_))
    }

    pub fn named_values(self) -> Option<&'a NamedValues> {
        match self {
            Self::Headers(values)
            | Self::Query(values)
            | Self::Cookies(values)
            | Self::ExceptHeaders(values) => Some(values),
            _ => None,
        }
    }

    pub(super) fn has_regex(self) -> bool {
        let mut values = self.named_values().into_iter().flat_map(BTreeMap::values);
        matches!(self, Self::PathRegex(_))
            || values.any(|value| matches!(value, Some(ValueMatch::Pattern(Pattern::Regex(_)))))
    }
}

/// The conditions that a rule sets, in the order in which HAProxy evaluates them. A request must meet all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Conditions<'a>(Vec<Condition<'a>>);

impl<'a> Conditions<'a> {
    pub fn iter(&self) -> impl Iterator<Item = Condition<'a>> + Clone {
        self.0.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value of `host` or `hosts`. An empty list matches every host.
    pub fn hosts(&self) -> &'a [String] {
        match self.0.first() {
            Some(Condition::Host(host)) => std::slice::from_ref(*host),
            Some(Condition::Hosts(hosts)) => hosts,
            _ => &[],
        }
    }

    /// Returns each of [`Self::hosts`] with its field, such as `host` or `hosts[1]`.
    pub(super) fn hosts_by_field(&self) -> impl Iterator<Item = (String, &'a str)> + use<'a> {
        let is_list = matches!(self.0.first(), Some(Condition::Hosts(_)));
        let hosts = self.hosts().iter().enumerate();
        hosts.map(move |(index, host)| match is_list {
            true => (format!("hosts[{index}]"), host.as_str()),
            false => ("host".to_owned(), host.as_str()),
        })
    }

    pub fn reads_host(&self) -> bool {
        !self.hosts().is_empty()
            || self
                .iter()
                .any(|condition| matches!(condition, Condition::ExceptHosts(_)))
    }

    /// Returns the conditions other than [`Self::hosts`].
    pub fn without_hosts(&self) -> &[Condition<'a>] {
        let host_fields = usize::from(!self.hosts().is_empty());
        self.0.get(host_fields..).unwrap_or_default()
    }
}

impl<'a> FromIterator<Condition<'a>> for Conditions<'a> {
    fn from_iter<I: IntoIterator<Item = Condition<'a>>>(conditions: I) -> Self {
        Self(conditions.into_iter().collect())
    }
}

impl Spec {
    /// Calls `visit` with the field path and the conditions of each route, redirect, access rule and rate limit.
    pub(super) fn visit_rules(&self, mut visit: impl FnMut(&str, &Conditions<'_>)) {
        let mut visit_rule = |path: &str, conditions: Conditions<'_>, limits: &[RateLimit]| {
            visit(path, &conditions);
            for (index, limit) in limits.iter().enumerate() {
                visit(&format!("{path}.rate_limits[{index}]"), &limit.conditions());
            }
        };
        for (index, frontend) in self.frontends.iter().enumerate() {
            let path = format!("frontends[{index}]");
            visit_rule(&path, Conditions::default(), &frontend.rate_limits);
            for (index, route) in frontend.routes.iter().enumerate() {
                visit_rule(
                    &format!("{path}.routes[{index}]"),
                    route.conditions(),
                    &route.rate_limits,
                );
            }
            for (index, policy) in frontend.host_policies.iter().enumerate() {
                visit_rule(
                    &format!("{path}.host_policies[{index}]"),
                    policy.conditions(),
                    &policy.rate_limits,
                );
            }
            for (index, redirect) in frontend.redirects.iter().enumerate() {
                visit_rule(
                    &format!("{path}.redirects[{index}]"),
                    redirect.conditions(),
                    &[],
                );
            }
            for (index, access) in frontend.access.iter().enumerate() {
                visit_rule(&format!("{path}.access[{index}]"), access.conditions(), &[]);
            }
        }
        for (index, backend) in self.backends.iter().enumerate() {
            visit_rule(
                &format!("backends[{index}]"),
                Conditions::default(),
                &backend.rate_limits,
            );
        }
    }
}

/// Headers, cookies or query parameters, by name. `None` matches any value.
pub type NamedValues = BTreeMap<String, Option<ValueMatch>>;

/// The value that a header, cookie or query parameter must have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(untagged)]
pub enum ValueMatch {
    Equals(String),
    Pattern(Pattern),
}

/// A test of a value other than equality.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Pattern {
    /// Texts of which the value must contain one, ignoring case.
    Contains(Vec<String>),
    /// A regular expression that the value must match. Not allowed in a team's part.
    Regex(String),
}

// `#[serde(untagged)]` would replace each error with one that names no cause.
impl<'de> Deserialize<'de> for ValueMatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueMatchVisitor)
    }
}

struct ValueMatchVisitor;

impl<'de> Visitor<'de> for ValueMatchVisitor {
    type Value = ValueMatch;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<ValueMatch, E> {
        Ok(ValueMatch::Equals(value.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ValueMatch, A::Error> {
        Pattern::deserialize(MapAccessDeserializer::new(map)).map(ValueMatch::Pattern)
    }
}

impl JsonSchema for ValueMatch {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "ValueMatch".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let pattern = generator.subschema_for::<Pattern>();
        json_schema!({"description": "The exact value, or a pattern.", "anyOf": [{"type": "string"}, pattern]})
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::spec::Route;

    #[test]
    fn each_condition_is_named_after_its_field() {
        for (fields, value) in [
            ("host path path_prefix path_regex", json!("/a")),
            (
                "hosts path_suffix methods except_paths except_hosts",
                json!(["a"]),
            ),
            (
                "headers query cookies except_headers",
                json!({"a": {"contains": ["b"]}}),
            ),
            ("networks except_networks", json!(["10.0.0.0/8"])),
        ] {
            for field in fields.split(' ') {
                let route: Route = serde_json::from_value(json!({field: value})).unwrap();
                let fields = Vec::from_iter(route.conditions().iter().map(super::Condition::field));
                assert_eq!(fields, [field]);
            }
        }
    }
}
