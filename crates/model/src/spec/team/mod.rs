//! Teams, and the parts of the configuration that they own.
//!
//! In the spec, an admin grants hosts and networks to a [`Team`]. The team applies one [`Part`] file per service. Parts
//! are stored separately, and [`LoadedSpec::merge_parts`](super::LoadedSpec::merge_parts) merges them into the spec.

mod conflicts;
mod grant;
mod https;
mod merge;
mod part;
mod part_file;
mod server_policy;
mod shadowing;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) use merge::MergedParts;
pub use merge::{PartRecord, PartRecords, changed_parts};
pub use part::{Part, PartBackend, PartId, PartSelection};
pub use part_file::{LoadedPart, MAX_PART_BYTES, is_part, load_part};
pub use server_policy::{ServerPolicy, dropped_server_warnings};

use super::{AcmeCertificate, AcmeDirectory, Network, Spec, host_covers};

/// A team and its grant: the hosts and server networks that its parts may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Team {
    /// The team name. The names of the team's backends start with this name and a dot.
    pub name: String,
    /// The `http` frontend that receives the team's routes, redirects, access rules and certificates.
    pub frontend: String,
    /// The team's hosts. `*.example.com` grants all subdomains. The hosts of different teams must not overlap.
    pub hosts: Vec<String>,
    /// The CIDRs that the team's server addresses must be in. A wide CIDR does not grant loopback addresses, node
    /// addresses or VIPs; list those explicitly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    /// The users who may change the team's parts, as named in their client certificates. The viewer role is sufficient.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// Whether members may watch the live requests that are routed to the team's backends, including client addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub view_traffic: bool,
    /// The ACME CAs for the team's certificates. Defaults to those of the frontend's `https`, or else to Let's Encrypt.
    #[serde(
        default = "AcmeCertificate::default_issuers",
        skip_serializing_if = "AcmeCertificate::is_default"
    )]
    pub issuers: Vec<AcmeDirectory>,
    /// Limits that apply to all of the team's parts combined.
    #[serde(default)]
    pub quotas: Quotas,
}

/// Limits that apply to all of a team's parts combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Quotas {
    /// The maximum number of parts.
    pub parts: u32,
    /// The maximum number of backends.
    pub backends: u32,
    /// The maximum number of static servers and DNS sources.
    pub servers: u32,
    /// The maximum number of routes, redirects, access rules and headers in host policies. A rule counts once per host.
    pub rules: u32,
    /// The maximum number of rate limits. Each can take about 30 MB of memory on every node.
    pub rate_limits: u32,
    /// The maximum number of names in all certificates, including those that the frontend's `https` orders.
    pub certificate_names: u32,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            parts: 100,
            backends: 200,
            servers: 2000,
            rules: 1000,
            rate_limits: 10,
            certificate_names: 20,
        }
    }
}

impl Team {
    pub fn has_member(&self, user: &str) -> bool {
        self.members.iter().any(|member| member == user)
    }

    /// Returns whether the grant covers `host`. If `host` is a wildcard, the grant must cover every matching name.
    pub fn has_host(&self, host: &str) -> bool {
        self.hosts.iter().any(|granted| host_covers(granted, host))
    }
}

impl Spec {
    pub fn team(&self, name: &str) -> Option<&Team> {
        self.teams.iter().find(|team| team.name == name)
    }

    /// Returns the part that defines `backend`, or `None` if it is not a team's backend. The spec must be merged.
    pub fn backend_owner(&self, backend: &str) -> Option<&PartId> {
        let found = self.backends.iter().find(|other| other.name == backend);
        found?.part.as_ref()
    }
}

/// Returns whether `name` is valid for a team or a part. Dots are forbidden, so that the backend prefix `TEAM.` matches
/// the backends of only one team.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= crate::name::MAX_NAME_LEN
        && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests;
