//! EC2 instances, reduced to the fields that hafleet uses.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use serde::Serialize;

/// A running EC2 instance. Instances are ordered by ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Instance {
    /// The instance ID, `i-…`, which is unique across regions and accounts.
    pub id: String,
    pub region: String,
    /// The availability zone, such as `eu-west-1a`.
    pub zone: Option<String>,
    pub vpc: Option<String>,
    /// The private IPv4 address of the first network interface.
    pub private_ip: Option<Ipv4Addr>,
    /// The public IPv4 address, which is the Elastic IP if one is associated.
    pub public_ip: Option<Ipv4Addr>,
    /// The IPv6 addresses, starting with those of the first network interface.
    pub ipv6: Vec<Ipv6Addr>,
    /// Sorted by ID.
    pub security_groups: Vec<SecurityGroup>,
    /// All tags, including those that AWS sets (`aws:…`).
    pub tags: BTreeMap<String, String>,
    /// The Auto Scaling state or Spot interruption notice. `None` if neither applies or lifecycle lookups are disabled.
    pub lifecycle: Option<Lifecycle>,
    /// The reason why `lifecycle` may be missing or incomplete.
    #[serde(skip)]
    pub warning: Option<String>,
}

impl Instance {
    /// The tag that Auto Scaling puts on the instances of its groups (Amazon EC2 Auto Scaling User Guide, "Tag Auto
    /// Scaling groups and instances").
    pub const GROUP_TAG: &str = "aws:autoscaling:groupName";

    pub fn auto_scaling_group(&self) -> Option<&str> {
        self.tags.get(Self::GROUP_TAG).map(String::as_str)
    }

    /// Returns whether the lifecycle state allows the instance to receive traffic.
    pub fn is_in_service(&self) -> bool {
        self.lifecycle.as_ref().is_none_or(Lifecycle::is_in_service)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct SecurityGroup {
    /// The group ID, `sg-…`.
    pub id: String,
    /// The group name, which is unique within a VPC.
    pub name: String,
}

/// The Auto Scaling lifecycle state of an instance, such as `InService`, `Standby` or `Terminating:WaitState` (Amazon EC2
/// Auto Scaling API Reference, `Instance.LifecycleState`).
///
/// The value can also be `Warmed` for an instance in the group's warm pool, or a Spot status such as
/// `marked-for-termination` (Amazon EC2 User Guide, "Spot request status").
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct Lifecycle(pub String);

impl Lifecycle {
    /// The state of an instance in a warm pool.
    pub const WARMED: &str = "Warmed";

    /// Returns whether the state is `InService`, the only one in which an instance should receive traffic.
    pub fn is_in_service(&self) -> bool {
        self.0 == "InService"
    }
}
