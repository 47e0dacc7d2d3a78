//! The `kubernetes` discovery source.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Backend, Diagnostic, Mode, Source, Spec};

/// The servers behind a Kubernetes Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KubernetesSource {
    /// The name of a `[kubernetes.NAME]` section in the agent configuration. That section provides the cluster's URL
    /// and credentials.
    pub cluster: String,
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The name or number of one of the Service's TCP ports. Defaults to its only TCP port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<ServicePort>,
    /// Whether the servers are the cluster's Nodes or the Service's pods.
    #[serde(default)]
    pub via: Via,
    /// The labels that a Node must have, with their exact values. Only for `via: nodes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// The type of the Nodes' addresses. Defaults to `InternalIP`. Only for `via: nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_address: Option<KubernetesAddress>,
    /// The weight of each server, 0 to 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether to allow loopback addresses, which refer to each load balancer's own machine. By default, they are rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback: bool,
}

/// A reference to a port of a Kubernetes Service.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(
    untagged,
    expecting = "expected the name of a Service port, or its number from 1 to 65535"
)]
pub enum ServicePort {
    /// The Service's `port`, rather than its `targetPort` or `nodePort`.
    Number(u16),
    /// The port's `name`.
    Name(String),
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// The path that traffic takes to a Kubernetes Service.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// The Service's NodePort on the cluster's Nodes.
    #[default]
    Nodes,
    /// The pods' own addresses, which must be routable from the load balancers.
    Pods,
}

/// The type of an entry in a Node's `status.addresses`.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub enum KubernetesAddress {
    /// An address in the cluster's network.
    #[default]
    #[serde(rename = "InternalIP")]
    Internal,
    /// An address that is routable from outside the cluster's network.
    #[serde(rename = "ExternalIP")]
    External,
}

impl KubernetesAddress {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Internal => "InternalIP",
            Self::External => "ExternalIP",
        }
    }
}

/// Returns whether `key` and `value` have only the characters of a Kubernetes label. The value may be empty.
pub(super) fn is_label(key: &str, value: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_allowed);
    key.splitn(2, '/').all(is_part) && value.chars().all(is_allowed)
}

/// Returns whether `name` is valid for a cluster, namespace, Service or port: a lowercase DNS label (RFC 1123).
pub fn is_kubernetes_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// Warns about HTTP backends that cannot detect when Kubernetes has given a pod's address to another application.
pub(super) fn kubernetes_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let targets_pods =
        |source: &Source| matches!(source, Source::Kubernetes(source) if source.via == Via::Pods);
    let backends = spec.backends.iter().enumerate();
    let unprotected = backends.filter(|(_, backend)| {
        backend.mode == Mode::Http
            && backend.sources.iter().any(targets_pods)
            && !identifies_servers(backend)
    });
    let message = "Kubernetes reuses pod addresses, so requests could reach another application while the cluster is \
         unreachable: add an HTTP health check, or set `discovered.tls.server_name`";
    unprotected
        .map(|(index, _)| Diagnostic::new(format!("backends[{index}].sources"), message))
        .collect()
}

/// Returns whether `backend` checks which application responds at an address, rather than only that the port is open.
fn identifies_servers(backend: &Backend) -> bool {
    let check = backend.health_check.as_ref();
    let has_http_check = check.is_some_and(|check| check.check_type.is_http_or_grpc());
    let tls = backend.discovered.tls.as_ref();
    let verifies_server_name = tls.is_some_and(|tls| tls.verify && tls.server_name.is_some());
    has_http_check || verifies_server_name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    #[test]
    fn pods_without_an_http_check_or_server_name_cause_a_warning() {
        for (via, fields, expected) in [
            ("pods", "health_check: {type: tcp}", 1),
            ("pods", "health_check: {type: http}", 0),
            ("pods", "health_check: {type: grpc}", 0),
            (
                "pods",
                "discovered: {tls: {server_name: web.example.com}}",
                0,
            ),
            ("nodes", "health_check: {type: tcp}", 0),
        ] {
            let source = format!("{{cluster: a, namespace: b, service: c, via: {via}}}");
            let text = format!(
                "version: 1\nbackends: [{{name: app, {fields}, sources: [{{kubernetes: {source}}}]}}]"
            );
            let warnings = kubernetes_warnings(&load(&text).unwrap().spec);
            assert_eq!(warnings.len(), expected, "{text}");
        }
    }
}
