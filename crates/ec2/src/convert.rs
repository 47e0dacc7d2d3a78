//! Conversion from the SDK's instance type to [`Instance`].

use std::net::Ipv6Addr;
use std::str::FromStr;

use aws_sdk_ec2::types::{
    GroupIdentifier, Instance as SdkInstance, InstanceNetworkInterfaceAttachment, InstanceStateName,
};
use hafleet_aws::{Instance, SecurityGroup};

/// Converts an instance. Returns `None` if the instance is not running or has no ID.
///
/// Queries ask only for running instances, but EC2 can still return others (see "Eventual consistency" in its docs).
pub(crate) fn instance(described: &SdkInstance, region: &str) -> Option<Instance> {
    let state = described.state().and_then(|state| state.name());
    if state.is_some_and(|state| *state != InstanceStateName::Running) {
        return None;
    }
    let placement = described.placement();
    let tags = described.tags().iter();
    let tags = tags.filter_map(|tag| {
        let value = tag.value().unwrap_or_default();
        Some((tag.key()?.to_owned(), value.to_owned()))
    });
    Some(Instance {
        id: described.instance_id()?.to_owned(),
        region: region.to_owned(),
        zone: non_empty(placement.and_then(|placement| placement.availability_zone())),
        vpc: non_empty(described.vpc_id()),
        private_ip: parse_address(described.private_ip_address()),
        public_ip: parse_address(described.public_ip_address()),
        ipv6: ipv6_addresses(described),
        security_groups: security_groups(described.security_groups()),
        tags: tags.collect(),
        lifecycle: None,
        warning: None,
    })
}

fn non_empty(text: Option<&str>) -> Option<String> {
    text.filter(|text| !text.is_empty()).map(str::to_owned)
}

fn parse_address<T: FromStr>(text: Option<&str>) -> Option<T> {
    text?.parse().ok()
}

/// Returns all IPv6 addresses without duplicates. EC2 returns them in arbitrary order, so they are sorted by the
/// interface's device index. Within an interface, the primary address comes first.
fn ipv6_addresses(described: &SdkInstance) -> Vec<Ipv6Addr> {
    let mut interfaces: Vec<_> = described.network_interfaces().iter().collect();
    interfaces.sort_by_key(|interface| {
        let attachment = interface.attachment();
        attachment.and_then(InstanceNetworkInterfaceAttachment::device_index)
    });
    let interface_addresses = interfaces.iter().flat_map(|interface| {
        let addresses = interface.ipv6_addresses().iter();
        let mut addresses: Vec<_> = addresses
            .filter_map(|ipv6| {
                let is_primary = ipv6.is_primary_ipv6().unwrap_or_default();
                // `false` sorts first, which puts the primary address at the front.
                Some((!is_primary, parse_address(ipv6.ipv6_address())?))
            })
            .collect();
        addresses.sort();
        addresses.into_iter().map(|(_, address)| address)
    });
    let mut unique: Vec<Ipv6Addr> = Vec::new();
    for ipv6 in interface_addresses.chain(parse_address(described.ipv6_address())) {
        if !unique.contains(&ipv6) {
            unique.push(ipv6);
        }
    }
    unique
}

fn security_groups(identifiers: &[GroupIdentifier]) -> Vec<SecurityGroup> {
    let convert = |group: &GroupIdentifier| {
        Some(SecurityGroup {
            id: group.group_id()?.to_owned(),
            name: group.group_name().unwrap_or_default().to_owned(),
        })
    };
    let mut groups: Vec<_> = identifiers.iter().filter_map(convert).collect();
    groups.sort();
    groups
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
