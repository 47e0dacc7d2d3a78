//! Elastic IP types, and the interface of a client that moves Elastic IPs between instances.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::Ipv4Addr;

use async_trait::async_trait;

use crate::error::SourceError;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElasticIp {
    /// The allocation ID, `eipalloc-…`.
    pub id: String,
    pub region: String,
    /// The network border group, which is the set of zones in which the address can be associated.
    pub border_group: Option<String>,
    pub address: Ipv4Addr,
    pub association: Option<Association>,
}

/// The attachment of an Elastic IP to a resource. Every new association has a new ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Association {
    /// The association ID, `eipassoc-…`.
    pub id: String,
    /// `None` if the resource is not an instance, for example if it is a NAT gateway.
    pub instance: Option<String>,
}

/// A private IPv4 address of an instance, with which one Elastic IP can be associated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivateAddress {
    pub region: String,
    /// The zone of the network interface, such as `eu-west-1a`.
    pub zone: Option<String>,
    pub instance: String,
    /// The network interface ID, `eni-…`.
    pub interface: String,
    pub address: Ipv4Addr,
    /// Whether this is the interface's primary address. An auto-assigned public IP maps to the primary address.
    pub is_primary: bool,
    /// The public IP that is currently associated with this address.
    pub public: Option<Ipv4Addr>,
}

impl PrivateAddress {
    /// Returns whether the address is in an *edge zone*: a Local Zone or Wavelength Zone, such as `us-west-2-lax-1a`.
    /// The name of any other zone is the region plus one letter. Only edge zones have their own network border groups.
    pub fn is_in_edge_zone(&self) -> bool {
        self.zone.as_ref().is_some_and(|zone| {
            let suffix = zone.strip_prefix(&self.region);
            suffix.is_none_or(|suffix| suffix.len() > 1)
        })
    }
}

/// A client that moves Elastic IPs. A `region` of `None` means the client's default region.
///
/// A move takes two calls, [`Self::disassociate`] and [`Self::associate`]. Neither is retried: after a failure, the
/// caller must read the Elastic IP again to learn whether the call took effect.
#[async_trait]
pub trait ElasticIpApi: Debug + Send + Sync {
    /// Returns the Elastic IPs among `ids` that the account has in `region`.
    ///
    /// # Errors
    /// Fails, without a partial result, if EC2 is unreachable or rejects the request.
    async fn elastic_ips(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<Vec<ElasticIp>, SourceError>;

    /// Returns the private addresses of `instances` in `region`, ordered by the device index of their interface.
    ///
    /// # Errors
    /// See [`ElasticIpApi::elastic_ips`].
    async fn private_addresses(
        &self,
        region: Option<&str>,
        instances: &BTreeSet<String>,
    ) -> Result<Vec<PrivateAddress>, SourceError>;

    /// Returns the network border group of each zone in `region`, by zone name.
    ///
    /// # Errors
    /// See [`ElasticIpApi::elastic_ips`].
    async fn border_groups(
        &self,
        region: Option<&str>,
    ) -> Result<BTreeMap<String, String>, SourceError>;

    /// Checks with a dry run that the credentials permit moving `address` to the private address `to`.
    ///
    /// # Errors
    /// Fails if the check itself fails, or if a permission is missing. The error names the missing permission.
    async fn dry_run_move(
        &self,
        address: &ElasticIp,
        to: &PrivateAddress,
    ) -> Result<(), SourceError>;

    /// Disassociates `address`, unless its association has changed since it was read.
    ///
    /// # Errors
    /// Fails if EC2 rejects the request or does not respond. In the latter case, the call may have taken effect.
    async fn disassociate(&self, address: &ElasticIp) -> Result<(), SourceError>;

    /// Associates the unassociated `address` with `to`. Returns `None` if another client associated it first.
    ///
    /// # Errors
    /// See [`ElasticIpApi::disassociate`].
    async fn associate(
        &self,
        address: &ElasticIp,
        to: &PrivateAddress,
    ) -> Result<Option<Association>, SourceError>;
}
