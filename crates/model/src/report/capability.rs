//! Capabilities of agents, and the spec fields that require them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::NodeReport;

/// A feature that the leader may use only when every agent supports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Capability {
    /// The agent parses the spec fields that 0.2.0 added.
    Spec02,
    /// The agent parses the spec fields that 0.3.0 added.
    Spec03,
    /// The agent accepts certificates from the fleet's intermediate CA.
    IntermediateCa,
    /// The node can be a canary.
    Rollouts,
    /// The agent parses specs with any number of YAML aliases and merge keys.
    UnlimitedAliases,
    /// The agent keeps a traffic baseline, and reports its analysis of each revision.
    TrafficAnalysis,
    /// The agent parses the spec fields that 0.4.0 added.
    Spec04,
    /// The agent leaves DNS records, floating IPs and ACME orders alone while a restored fleet is on hold.
    RestoreHold,
    /// The agent parses the spec fields that 0.5.0 added.
    Spec05,
    /// The agent analyses several revisions concurrently, and as the leader it reverts a watched change that fails.
    Watches,
    /// The agent enforces maintenance and blocks of user agents.
    RequestOverrides,
    /// The agent accepts a revision as a patch, and gossip digests of over 48,000 bytes.
    LargeFleets,
    /// The agent parses the spec fields that 0.6.0 added.
    Spec06,
    /// A capability of a later version.
    #[serde(other)]
    Unknown,
}

impl Capability {
    /// The capabilities that this version lists in `NodeReport::capabilities`. It also has the older capabilities, but
    /// reports those through separate `supports_*` flags.
    pub const SUPPORTED: [Self; 9] = [
        Self::UnlimitedAliases,
        Self::TrafficAnalysis,
        Self::Spec04,
        Self::RestoreHold,
        Self::Spec05,
        Self::Watches,
        Self::RequestOverrides,
        Self::LargeFleets,
        Self::Spec06,
    ];

    /// The spec fields that require each capability, in the notation of `tests/released/*/spec.txt`:
    ///
    /// - `PATH`, such as `.backends[].proto`, matches the field with any value, and so covers all fields below it.
    /// - `PATH: object` matches only if the value is a mapping, and `PATH: string` only if it is a string.
    /// - `PATH: "ldap"` matches only if the value is the quoted string.
    pub const SPEC_FIELDS: &[(Self, &[&str])] = &[
        (Self::Spec02, FIELDS_0_2),
        (Self::Spec03, FIELDS_0_3),
        (Self::Spec04, FIELDS_0_4),
        (Self::Spec05, FIELDS_0_5),
        (Self::Spec06, FIELDS_0_6),
    ];

    /// Returns the entries of [`Self::SPEC_FIELDS`] for this capability that the untyped `spec` has. A field counts even
    /// if it is empty, because older agents reject every unknown field.
    pub fn fields_in(self, spec: &Value) -> impl Iterator<Item = &'static str> {
        let groups = Self::SPEC_FIELDS.iter();
        let groups = groups.filter(move |(capability, _)| *capability == self);
        let fields = groups.flat_map(|(_, fields)| *fields).copied();
        fields.filter(|field| has_field(spec, field))
    }

    /// Like [`Self::fields_in`], for an untyped `part`. A part has top-level fields of a spec, such as `backends`, and
    /// fields of a frontend, such as `routes`.
    pub fn fields_in_part(self, part: &Value) -> Vec<&'static str> {
        let own = PART_FIELDS_0_5.iter().copied();
        let own = own.filter(|field| self == Self::Spec05 && has_field(part, field));
        let wrapped = serde_json::json!({"frontends": [part]});
        let rules = self.fields_in(&wrapped);
        let rules = rules.map(|field| field.trim_start_matches(".frontends[]"));
        own.chain(self.fields_in(part)).chain(rules).collect()
    }

    pub fn is_required_by(self, spec: &Value) -> bool {
        self.fields_in(spec).next().is_some()
    }

    pub fn is_required_by_part(self, part: &Value) -> bool {
        !self.fields_in_part(part).is_empty()
    }
}

impl NodeReport {
    /// Returns whether the node's agent has `capability`.
    ///
    /// `Spec02` and `Spec03` have no flags of their own. They are inferred from other flags that first appeared in
    /// releases 0.2.0 and 0.3.0. The version number cannot be used, because 0.3.0 reports itself as 0.2.0.
    pub fn supports(&self, capability: Capability) -> bool {
        match capability {
            Capability::Spec02 => self.supports_fleet_ids,
            Capability::Spec03 => self.supports_files && self.supports_rollouts,
            Capability::IntermediateCa => self.supports_intermediate_ca,
            Capability::Rollouts => self.supports_rollouts,
            listed => self.capabilities.contains(&listed),
        }
    }
}

/// Returns whether `spec` matches `field`, an entry of [`Capability::SPEC_FIELDS`].
fn has_field(spec: &Value, field: &str) -> bool {
    match field.split_once(": ") {
        None => !select(spec, field).is_empty(),
        Some((path, "object")) => select(spec, path).into_iter().any(Value::is_object),
        Some((path, "string")) => select(spec, path).into_iter().any(Value::is_string),
        Some((path, literal)) => {
            let mut values = select(spec, path).into_iter();
            values.any(|value| value.as_str() == Some(literal.trim_matches('"')))
        }
    }
}

/// Returns the values of `root` at `path`, such as `.backends[].proto`, in which `[]` stands for every item of a list,
/// and `*` for every value of a mapping.
fn select<'a>(root: &'a Value, path: &str) -> Vec<&'a Value> {
    // The leading dot yields an empty first segment.
    path.split('.').skip(1).fold(vec![root], |values, segment| {
        let values = values.into_iter();
        match segment.strip_suffix("[]") {
            Some(key) => values
                .filter_map(|value| value.get(key)?.as_array())
                .flatten()
                .collect(),
            None if segment == "*" => values
                .filter_map(Value::as_object)
                .flat_map(serde_json::Map::values)
                .collect(),
            None => values.filter_map(|value| value.get(segment)).collect(),
        }
    })
}

const FIELDS_0_2: &[&str] = &[
    ".backends[].discovered.send_proxy",
    ".backends[].discovered.send_proxy_v2",
    ".backends[].drain_timeout",
    ".backends[].error_pages",
    r#".backends[].health_check.type: "ldap""#,
    r#".backends[].health_check.type: "mysql""#,
    r#".backends[].health_check.type: "pgsql""#,
    r#".backends[].health_check.type: "redis""#,
    r#".backends[].health_check.type: "smtp""#,
    ".backends[].health_check.user",
    ".backends[].proto",
    ".backends[].servers[].check",
    ".backends[].servers[].send_proxy",
    ".backends[].servers[].send_proxy_v2",
    ".frontends[].access",
    ".frontends[].binds[].tls.ciphers",
    ".frontends[].binds[].tls.client_header",
    ".frontends[].binds[].tls.client_verify",
    ".frontends[].compression",
    ".frontends[].cors",
    ".frontends[].error_pages",
    ".frontends[].forwarded",
    ".frontends[].hsts",
    ".frontends[].log",
    ".frontends[].rate_limits",
    ".frontends[].redirects[].except_hosts",
    ".frontends[].redirects[].except_paths",
    ".frontends[].redirects[].path",
    ".frontends[].redirects[].replace_prefix",
    ".frontends[].redirects[].www",
    ".frontends[].request_headers",
    ".frontends[].response_headers",
    ".frontends[].routes[].headers",
    ".frontends[].routes[].methods",
    ".frontends[].routes[].networks",
    ".frontends[].routes[].query",
    ".frontends[].routes[].share",
    ".frontends[].routes[].share_by",
    ".frontends[].routes[].sni",
    ".load_balancers",
];

const FIELDS_0_3: &[&str] = &[
    ".addresses",
    ".backends[].discovered.maxconn: object",
    ".backends[].hash_type",
    ".backends[].health_check.tls",
    ".backends[].servers[].maxconn: object",
    ".backends[].sources[].dns.loopback",
    ".backends[].sources[].docker.loopback",
    ".backends[].sources[].ec2.loopback",
    ".backends[].sources[].etcd.loopback",
    ".backends[].sources[].file.loopback",
    ".certificates",
    ".discovery.services.loopback",
    r#".dns.records[].addresses[]: "moving""#,
    ".files",
    ".frontends[].binds[].http3",
    ".frontends[].rate_limits[].scope",
    ".load_balancers[].except_instances",
    ".load_balancers[].except_subnets",
    ".load_balancers[].except_zones",
    ".rollout",
    ".tests",
];

const FIELDS_0_4: &[&str] = &[
    ".addresses[].advert_interval",
    ".addresses[].interface",
    ".addresses[].private_ips",
    ".addresses[].unicast",
    ".backends[].discovered.maxconn.split",
    ".backends[].prefer_own_zone",
    ".backends[].servers[].maxconn.split",
    ".backends[].servers[].zone",
    ".backends[].sources[].kubernetes",
    ".backup",
    ".frontends[].rate_limits[].count_rejected",
    ".sign_in",
    ".teams",
    ".traffic_capture",
];

const FIELDS_0_5: &[&str] = &[
    ".backends[].close_when_down",
    ".backends[].eject_after",
    ".backends[].expected_up",
    ".backends[].fail_open",
    ".backends[].max_queue",
    ".backends[].resilient",
    ".backends[].retries",
    ".backends[].sources[].kubernetes.node_address",
    ".backends[].sources[].kubernetes.node_selector",
    ".defaults.resilient",
    ".backends[].health_check.headers",
    r#".backends[].health_check.type: "grpc""#,
    ".discovery.keep_healthy",
    ".failover",
    ".frontends[].connections_per_client",
    ".frontends[].strict_paths",
    ".backends[].cors",
    ".backends[].hsts",
    ".backends[].rate_limits",
    ".backends[].request_headers",
    ".backends[].response_headers",
    ".frontends[].access[].client_ca",
    ".frontends[].access[].cookies",
    r#".frontends[].access[].deny: "all""#,
    ".frontends[].access[].except_headers",
    ".frontends[].access[].except_hosts",
    ".frontends[].access[].except_networks",
    ".frontends[].access[].except_paths",
    ".frontends[].access[].headers",
    ".frontends[].access[].hosts",
    ".frontends[].access[].methods",
    ".frontends[].access[].networks",
    ".frontends[].access[].path",
    ".frontends[].access[].path_regex",
    ".frontends[].access[].path_suffix",
    ".frontends[].access[].query",
    ".frontends[].binds[].raw",
    ".frontends[].default_response",
    ".frontends[].host_policies",
    ".frontends[].rate_limits[].cookies",
    ".frontends[].rate_limits[].except_headers",
    ".frontends[].rate_limits[].except_hosts",
    ".frontends[].rate_limits[].headers",
    ".frontends[].rate_limits[].hosts",
    ".frontends[].rate_limits[].methods",
    ".frontends[].rate_limits[].networks",
    ".frontends[].rate_limits[].path",
    ".frontends[].rate_limits[].path_regex",
    ".frontends[].rate_limits[].path_suffix",
    ".frontends[].rate_limits[].query",
    ".frontends[].redirects[].cookies",
    ".frontends[].redirects[].except_headers",
    ".frontends[].redirects[].except_networks",
    ".frontends[].redirects[].headers",
    ".frontends[].redirects[].hosts",
    ".frontends[].redirects[].methods",
    ".frontends[].redirects[].networks",
    ".frontends[].redirects[].path_regex",
    ".frontends[].redirects[].path_suffix",
    ".frontends[].redirects[].query",
    ".frontends[].routes[].cookies",
    ".frontends[].routes[].cors",
    ".frontends[].routes[].except_headers",
    ".frontends[].routes[].except_hosts",
    ".frontends[].routes[].except_networks",
    ".frontends[].routes[].except_paths",
    ".frontends[].routes[].headers.*: object",
    ".frontends[].routes[].hosts",
    ".frontends[].routes[].hsts",
    ".frontends[].routes[].path",
    ".frontends[].routes[].path_regex",
    ".frontends[].routes[].path_suffix",
    ".frontends[].routes[].query.*: object",
    ".frontends[].routes[].rate_limits",
    ".frontends[].routes[].replace_path",
    ".frontends[].routes[].replace_prefix",
    ".frontends[].routes[].request_headers",
    ".frontends[].routes[].respond",
    ".frontends[].routes[].response_headers",
    r#".frontends[].routes[].share_by: "cookie""#,
    ".frontends[].routes[].split",
    ".sign_in[].acr_values",
    ".sign_in[].max_age",
    ".sign_in[].prompt",
    ".teams[].quotas.rate_limits",
];

const FIELDS_0_6: &[&str] = &[
    ".backends[].servers[]: string",
    ".backends[].websocket_proto",
    ".frontends[].access[].client_header",
    ".frontends[].https",
    ".frontends[].redirects[].keep_query",
    ".frontends[].routes[].same_site",
    ".frontends[].routes[].timeouts",
];

/// The fields that specs had earlier, but parts only since 0.5.0.
const PART_FIELDS_0_5: &[&str] = &[".routes[].networks", ".routes[].share_by", ".routes[].sni"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse_yaml;

    #[test]
    fn newer_part_fields_require_their_capability() {
        for (text, expected) in [
            ("routes: [{host: a, path_prefix: /, backend: a}]", false),
            ("routes: [{host: a, networks: [192.0.2.1]}]", true),
            ("routes: [{host: a, respond: {}}]", true),
            ("access: [{host: a, client_ca: ca.pem}]", true),
            ("host_policies: []", true),
            ("backends: [{name: a, rate_limits: []}]", true),
        ] {
            let part = parse_yaml(text, 100).unwrap();
            let is_required = Capability::Spec05.is_required_by_part(&part);
            assert_eq!(is_required, expected, "{text}");
        }
    }

    #[test]
    fn short_forms_require_release_0_6() {
        for (text, expected) in [
            ("frontends: [{https: auto}]", true),
            ("backends: [{servers: [{name: a}, '10.0.0.1:80']}]", true),
            ("backends: [{servers: [{name: '10.0.0.1:80'}]}]", false),
        ] {
            let spec = parse_yaml(text, 100).unwrap();
            assert_eq!(Capability::Spec06.is_required_by(&spec), expected, "{text}");
        }
    }

    #[test]
    fn newer_spec_fields_require_their_capability() {
        // Each expectation is `[requires Spec02, requires Spec03]`.
        for (text, expected) in [
            (
                "backends: [{name: a, servers: [{maxconn: 5}]}]",
                [false, false],
            ),
            ("backends: [{health_check: {type: http}}]", [false, false]),
            (
                "backends: [{}, {health_check: {type: redis}}]",
                [true, false],
            ),
            (
                "backends: [{servers: [{maxconn: {fleet: 5}}]}]",
                [false, true],
            ),
            ("frontends: [{binds: [{http3: false}]}]", [false, true]),
            (
                "dns: {records: [{addresses: [public, moving]}]}",
                [false, true],
            ),
            ("load_balancers: [{except_zones: [a]}]", [true, true]),
            ("certificates: []", [false, true]),
            ("addresses: [{ip: 192.0.2.1}]", [false, true]),
        ] {
            let spec = parse_yaml(text, 100).unwrap();
            let required = [Capability::Spec02, Capability::Spec03]
                .map(|capability| capability.is_required_by(&spec));
            assert_eq!(required, expected, "{text}");
        }
    }
}
