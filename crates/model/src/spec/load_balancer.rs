//! The model of AWS Classic Load Balancers (Elastic Load Balancing API version 2012-06-01).
//!
//! API clients edit load balancers through an agent's ELB endpoint, and users edit the same data in the spec. The `elb`
//! module of `hafleet-haproxy-config` expands each load balancer into frontends and backends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::endpoints::Endpoint;

/// The predefined AWS security policies. The first is the strictest, and is the default for TLS listeners.
pub const SECURITY_POLICIES: [&str; 9] = [
    "ELBSecurityPolicy-TLS-1-2-2017-01",
    "ELBSecurityPolicy-TLS-1-1-2017-01",
    "ELBSecurityPolicy-2016-08",
    "ELBSecurityPolicy-2015-05",
    "ELBSecurityPolicy-2015-03",
    "ELBSecurityPolicy-2015-02",
    "ELBSecurityPolicy-2014-10",
    "ELBSecurityPolicy-2014-01",
    "ELBSecurityPolicy-2011-08",
];

/// An ELB-compatible load balancer, with its listeners and instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LoadBalancer {
    /// A unique name of 1 to 32 letters, digits and hyphens.
    pub name: String,
    /// The ports and protocols on which clients connect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<Listener>,
    /// Registered instances. Each is an EC2 instance ID (`i-…`), an IP address, a hostname, or the name of a static or
    /// discovered server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<String>,
    /// An Auto Scaling group whose instances are also registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_scaling_group: Option<String>,
    /// Instances that receive no traffic. Use this to deregister a member of the Auto Scaling group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except_instances: Vec<String>,
    /// Availability Zones whose instances receive no traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except_zones: Vec<String>,
    /// IDs of subnets whose instances receive no traffic. Subnet membership is queried from EC2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except_subnets: Vec<String>,
    /// The hostnames that are routed to this load balancer when several load balancers share a port. The load
    /// balancer's own DNS name is always included.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// The health check for instances. By default, an instance is healthy if it accepts TCP connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<InstanceCheck>,
    /// Policy definitions that `listeners` and `instance_policies` can refer to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Policy>,
    /// The policies that apply to connections to the instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instance_policies: Vec<InstancePolicies>,
    /// Load balancer attributes, such as timeouts and access logging.
    #[serde(default, skip_serializing_if = "Attributes::is_default")]
    pub attributes: Attributes,
    /// User-defined tags.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// `internet-facing` or `internal`. It is reported to API clients, but HAProxy always listens on all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<String>,
    /// Availability Zones. They are reported to API clients, but do not affect HAProxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub availability_zones: Vec<String>,
    /// Subnet IDs. They are reported to API clients, but do not affect HAProxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subnets: Vec<String>,
    /// Security groups. They are reported to API clients, but do not affect HAProxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// The time at which an API client created the load balancer (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
}

/// The protocol on the client side or instance side of a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// HTTP (layer 7).
    #[default]
    #[serde(alias = "HTTP")]
    Http,
    /// HTTP over TLS.
    #[serde(alias = "HTTPS")]
    Https,
    /// TCP (layer 4): data is forwarded without inspection.
    #[serde(alias = "TCP")]
    Tcp,
    /// TCP over TLS.
    #[serde(alias = "SSL")]
    Ssl,
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::Http, Self::Https, Self::Tcp, Self::Ssl];

    /// Returns the name used by the AWS API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "HTTP",
            Self::Https => "HTTPS",
            Self::Tcp => "TCP",
            Self::Ssl => "SSL",
        }
    }

    /// Parses an AWS protocol name, ignoring case.
    pub fn parse(text: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|protocol| protocol.as_str().eq_ignore_ascii_case(text))
    }

    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::Ssl)
    }

    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }
}

/// A client-facing port, and the instance port that it forwards to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    /// The TCP port that clients connect to. Must be unique within the load balancer.
    pub port: u16,
    /// The client-facing protocol.
    #[serde(default)]
    pub protocol: Protocol,
    /// The instances' TCP port.
    pub instance_port: u16,
    /// The protocol used to connect to instances. Defaults to `protocol` without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_protocol: Option<Protocol>,
    /// A fleet certificate, specified by name or by an ARN that ends in `/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Names of the policies that apply to client connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
}

impl Listener {
    pub fn instance_protocol(&self) -> Protocol {
        self.instance_protocol
            .unwrap_or(match self.protocol.is_http() {
                true => Protocol::Http,
                false => Protocol::Tcp,
            })
    }
}

/// A health check for a load balancer's instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceCheck {
    /// The check target: `TCP:PORT`, `SSL:PORT`, `HTTP:PORT/PATH` or `HTTPS:PORT/PATH`. HTTP and HTTPS checks require
    /// status 200.
    pub target: String,
    /// The interval between checks, in seconds.
    pub interval: u16,
    /// The response timeout, in seconds.
    pub timeout: u16,
    /// The number of consecutive failed checks that take an instance out of service.
    pub unhealthy_threshold: u16,
    /// The number of consecutive successful checks that return an instance to service.
    pub healthy_threshold: u16,
}

impl InstanceCheck {
    /// Returns the health check that AWS uses by default.
    pub fn default_for_port(port: u16) -> Self {
        Self {
            target: format!("TCP:{port}"),
            interval: 30,
            timeout: 5,
            unhealthy_threshold: 2,
            healthy_threshold: 10,
        }
    }

    /// Parses the target into its protocol, port and path. Returns `None` if it is malformed.
    pub fn target(&self) -> Option<(Protocol, u16, Option<&str>)> {
        let (protocol, rest) = self.target.split_once(':')?;
        let protocol = Protocol::parse(protocol)?;
        let path_start = rest.find('/').unwrap_or(rest.len());
        let (port, path) = rest.split_at(path_start);
        let path = Some(path).filter(|path| !path.is_empty());
        let port = port.parse().ok().filter(|port| *port > 0)?;
        // HTTP and HTTPS targets must have a path. TCP and SSL targets must not.
        (path.is_some() == protocol.is_http()).then_some((protocol, port, path))
    }
}

/// A named ELB policy that can be applied to listeners or instance ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The policy name. Must be unique within the load balancer.
    pub name: String,
    /// The AWS policy type, such as `LBCookieStickinessPolicyType`.
    #[serde(rename = "type")]
    pub policy_type: String,
    /// The attributes that AWS defines for the policy type.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attributes: Vec<PolicyAttribute>,
}

impl Policy {
    /// The policy type for stickiness based on a cookie that the load balancer generates.
    pub const LB_COOKIE: &'static str = "LBCookieStickinessPolicyType";
    /// The policy type for stickiness based on an application cookie.
    pub const APP_COOKIE: &'static str = "AppCookieStickinessPolicyType";
    /// The policy type that sends the PROXY protocol to instances.
    pub const PROXY_PROTOCOL: &'static str = "ProxyProtocolPolicyType";
    /// The policy type that selects TLS versions and ciphers.
    pub const SSL_NEGOTIATION: &'static str = "SSLNegotiationPolicyType";
    /// The attribute that refers to one of the predefined [`SECURITY_POLICIES`].
    pub const REFERENCE: &'static str = "Reference-Security-Policy";

    /// Returns a policy that refers to the predefined security policy `name`.
    pub fn predefined(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            policy_type: Self::SSL_NEGOTIATION.to_owned(),
            attributes: vec![PolicyAttribute {
                name: Self::REFERENCE.to_owned(),
                value: name.to_owned(),
            }],
        }
    }

    /// Returns the first value of the attribute `name`.
    pub fn attribute(&self, name: &str) -> Option<&str> {
        let mut attributes = self.attributes.iter();
        let attribute = attributes.find(|attribute| attribute.name == name)?;
        Some(attribute.value.as_str())
    }
}

/// An attribute of an ELB policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyAttribute {
    /// The attribute name, as defined by AWS.
    pub name: String,
    /// The attribute value.
    #[serde(default)]
    pub value: String,
}

/// The policies that apply to connections to one instance port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstancePolicies {
    /// The instances' TCP port.
    pub instance_port: u16,
    /// Names of the policies to apply.
    pub policies: Vec<String>,
}

/// Load balancer attributes, as in `ModifyLoadBalancerAttributes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Attributes {
    /// Cross-zone load balancing. It is reported to API clients, but HAProxy always balances across all zones.
    pub cross_zone: bool,
    /// The number of seconds after which an idle connection is closed.
    pub idle_timeout: u16,
    /// Whether open connections to a deregistered instance are closed after `draining_timeout`. If `false`, the
    /// connections stay open until they finish.
    pub connection_draining: bool,
    /// The connection draining timeout, in seconds.
    pub draining_timeout: u16,
    /// Access log settings. Only agents that have a log directory (`elb.access_logs`) write access logs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_log: Option<AccessLog>,
    /// Additional attributes, by their AWS names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub additional: BTreeMap<String, String>,
}

impl Default for Attributes {
    fn default() -> Self {
        Self {
            cross_zone: false,
            idle_timeout: 60,
            connection_draining: false,
            draining_timeout: 300,
            access_log: None,
            additional: BTreeMap::new(),
        }
    }
}

impl Attributes {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl LoadBalancer {
    pub fn effective_health_check(&self) -> InstanceCheck {
        let port = self
            .listeners
            .first()
            .map_or(80, |first| first.instance_port);
        let check = self.health_check.clone();
        check.unwrap_or_else(|| InstanceCheck::default_for_port(port))
    }

    pub fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.iter().find(|policy| policy.name == name)
    }

    /// Returns the policy that selects the TLS versions and ciphers of `listener`, if any.
    pub fn security_policy(&self, listener: &Listener) -> Option<&Policy> {
        let policies = listener.policies.iter();
        let mut policies = policies.filter_map(|name| self.policy(name));
        policies.find(|policy| policy.policy_type == Policy::SSL_NEGOTIATION)
    }

    /// Returns whether a discovered instance is excluded, individually or through its zone or subnet.
    pub fn excludes(&self, instance: &Endpoint) -> bool {
        let zone = instance.zone.as_ref();
        // An `Endpoint` has no subnet field. Instead, discovery gives weight 0 to an instance in an excluded subnet.
        let is_subnet_excluded = !self.except_subnets.is_empty() && instance.weight == 0;
        is_subnet_excluded
            || self.except_instances.contains(&instance.name)
            || zone.is_some_and(|zone| self.except_zones.contains(zone))
    }

    /// Returns the name of the HAProxy backend that is generated for this load balancer's listener on `port`.
    pub fn backend_name(&self, port: u16) -> String {
        format!("elb-{}-{port}", self.name)
    }

    /// Returns the load balancer's DNS name, `NAME.DOMAIN`, if the spec publishes a wildcard record `*.DOMAIN`.
    pub fn dns_name(&self, spec: &super::Spec) -> Option<String> {
        let (_, domain) = wildcard_record(spec)?;
        Some(format!("{}.{domain}", self.name).to_ascii_lowercase())
    }

    /// Returns the Route 53 zone ID of the spec's first wildcard record. Returns `None` if that record specifies its
    /// zone by name.
    pub fn zone_id<'s>(&self, spec: &'s super::Spec) -> Option<&'s str> {
        let (record, _) = wildcard_record(spec)?;
        record.provider.zone_id(&record.zone)
    }
}

/// Returns the spec's first wildcard DNS record, and the record's name without the leading `*.`.
fn wildcard_record(spec: &super::Spec) -> Option<(&super::PublishedName, &str)> {
    let mut records = spec.dns.records.iter();
    records.find_map(|record| {
        let domain = record.name.strip_prefix("*.")?;
        Some((record, domain.trim_end_matches('.')))
    })
}

/// The access log settings of a load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AccessLog {
    /// Whether access logging is enabled.
    pub enabled: bool,
    /// The S3 bucket name, which hafleet uses as a directory name.
    pub bucket: String,
    /// The path prefix of log files within the bucket.
    pub prefix: String,
    /// The interval between log files, in minutes: 5 or 60. Defaults to 60.
    pub interval: u16,
}

impl AccessLog {
    /// Returns the relative path `bucket/prefix`, or `None` if a path component is unsafe, such as `..`.
    pub fn directory(&self) -> Option<PathBuf> {
        let is_safe = |part: &str| {
            let allowed = |c: char| c.is_ascii_alphanumeric() || "!-_.*'()".contains(c);
            part.chars().all(allowed) && ![".", ".."].contains(&part)
        };
        let parts = [self.bucket.as_str()]
            .into_iter()
            .chain(self.prefix.split('/'));
        if self.bucket.contains('/') || !parts.clone().all(is_safe) {
            return None;
        }
        Some(parts.filter(|part| !part.is_empty()).collect())
    }

    /// Returns the period that one log file covers, in seconds.
    pub fn interval_secs(&self) -> i64 {
        match self.interval {
            5 => 300,
            _ => 3600,
        }
    }
}

/// An entry of [`LoadBalancer::instances`], classified by its syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Instance<'a> {
    /// An EC2 instance ID, such as `i-0123456789abcdef0`.
    Ec2(&'a str),
    /// An IP address, or a hostname that contains a dot.
    Address(&'a str),
    /// The name of a static or discovered server.
    Named(&'a str),
}

impl<'a> Instance<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        if let Some(id) = text.strip_prefix("i-")
            && id.len() >= 8
            && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return Some(Self::Ec2(text));
        }
        if text.parse::<IpAddr>().is_ok() {
            return Some(Self::Address(text));
        }
        let is_name = (1..=128).contains(&text.len())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_name {
            None
        } else if text.contains('.') {
            Some(Self::Address(text))
        } else {
            Some(Self::Named(text))
        }
    }
}

/// Returns whether `text` is a cookie name that needs no quoting in HAProxy's configuration.
pub fn is_valid_cookie_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    (1..=128).contains(&text.len()) && text.chars().all(allowed)
}

/// Returns the name of the fleet certificate that an ARN or a plain name refers to.
pub fn certificate_name(text: &str) -> &str {
    match text.starts_with("arn:") {
        true => text.rsplit('/').next().unwrap_or(text),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_log_directory_rejects_path_traversal() {
        let directory = |bucket: &str, prefix: &str| {
            let log = AccessLog {
                bucket: bucket.to_owned(),
                prefix: prefix.to_owned(),
                ..AccessLog::default()
            };
            log.directory()
        };
        assert_eq!(directory("logs", "a//b/"), Some(PathBuf::from("logs/a/b")));
        assert_eq!(directory("", ""), Some(PathBuf::new()));
        for (bucket, prefix) in [
            ("..", ""),
            ("a/b", ""),
            ("logs", "a/../../b"),
            ("logs", "a\0"),
        ] {
            assert_eq!(directory(bucket, prefix), None, "{bucket} {prefix}");
        }
    }
}
