//! Tests of the conversion from SDK instances.

use aws_sdk_ec2::types::{
    InstanceIpv6Address, InstanceNetworkInterface, InstanceState, Placement, Tag,
};

use super::*;

/// Builds an interface whose primary address is the last of `addresses`.
fn interface(index: i32, addresses: &[&str]) -> InstanceNetworkInterface {
    let addresses = addresses.iter().map(|address| {
        InstanceIpv6Address::builder()
            .ipv6_address(*address)
            .is_primary_ipv6(Some(address) == addresses.last())
            .build()
    });
    let attachment = InstanceNetworkInterfaceAttachment::builder().device_index(index);
    InstanceNetworkInterface::builder()
        .attachment(attachment.build())
        .set_ipv6_addresses(Some(addresses.collect()))
        .build()
}

fn group(id: &str, name: &str) -> GroupIdentifier {
    let group = GroupIdentifier::builder().group_id(id).group_name(name);
    group.build()
}

#[test]
fn converts_all_fields_in_stable_order() {
    let described = SdkInstance::builder()
        .instance_id("i-1")
        .private_ip_address("10.0.0.7")
        .public_ip_address("192.0.2.7")
        .vpc_id("vpc-1")
        .placement(Placement::builder().availability_zone("eu-west-1a").build())
        .network_interfaces(interface(1, &["2001:db8::9"]))
        .network_interfaces(interface(0, &["2001:db8::1", "2001:db8::3", "2001:db8::2"]))
        .ipv6_address("2001:db8::2")
        .security_groups(group("sg-2", "web"))
        .security_groups(group("sg-1", "api"))
        .tags(Tag::builder().key("port").value("81").build())
        .tags(Tag::builder().key("role").build())
        .tags(
            Tag::builder()
                .key(Instance::GROUP_TAG)
                .value("blue")
                .build(),
        );
    let converted = instance(&described.build(), "eu-west-1").unwrap();
    assert_eq!(converted.id, "i-1");
    assert_eq!(converted.zone.as_deref(), Some("eu-west-1a"));
    assert_eq!(converted.private_ip, Some([10, 0, 0, 7].into()));
    assert_eq!(converted.public_ip, Some([192, 0, 2, 7].into()));
    let ipv6: Vec<_> = converted.ipv6.iter().map(ToString::to_string).collect();
    let expected = ["2001:db8::2", "2001:db8::1", "2001:db8::3", "2001:db8::9"];
    assert_eq!(ipv6, expected);
    let groups = converted.security_groups.iter();
    let names: Vec<_> = groups.map(|group| group.name.as_str()).collect();
    assert_eq!(names, ["api", "web"]);
    assert_eq!(converted.tags["port"], "81");
    assert_eq!(converted.tags["role"], "");
    assert_eq!(converted.auto_scaling_group(), Some("blue"));
    assert!(converted.is_in_service());
}

#[test]
fn instances_that_are_not_running_are_skipped() {
    let is_included = |state: InstanceStateName| {
        let state = InstanceState::builder().name(state).build();
        let described = SdkInstance::builder().instance_id("i-1").state(state);
        instance(&described.build(), "eu-west-1").is_some()
    };
    assert!(is_included(InstanceStateName::Running));
    assert!(!is_included(InstanceStateName::ShuttingDown));
    assert!(!is_included(InstanceStateName::Pending));
}
