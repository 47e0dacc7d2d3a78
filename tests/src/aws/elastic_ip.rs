//! Elastic IP operations of [`MockAws`], which forwards them to the AWS emulator moto.

use std::net::Ipv4Addr;

use super::cloud::{MockAws, REGION, first_element_text};

impl MockAws {
    /// Allocates an unassociated Elastic IP and returns its allocation ID.
    pub fn add_elastic_ip(&self) -> String {
        let parameters = [("Action", "AllocateAddress"), ("Domain", "vpc")];
        first_element_text(
            &self.moto().call(REGION, "ec2", &parameters),
            "allocationId",
        )
    }

    /// Assigns `count` secondary private addresses to an instance.
    pub fn add_private_addresses(&self, instance: &str, count: u32) {
        self.assign_private_addresses(
            instance,
            ("SecondaryPrivateIpAddressCount", &count.to_string()),
        );
    }

    pub fn add_private_address(&self, instance: &str, address: Ipv4Addr) {
        self.assign_private_addresses(instance, ("PrivateIpAddress.1", &address.to_string()));
    }

    /// Adds private addresses to the instance's first network interface. `address_parameter` is the name and value of
    /// the EC2 request parameter that specifies either an address or a count.
    fn assign_private_addresses(&self, instance: &str, address_parameter: (&str, &str)) {
        let parameters = [("Action", "DescribeInstances"), ("InstanceId.1", instance)];
        let response = self.moto().call(REGION, "ec2", &parameters);
        let parameters = [
            ("Action", "AssignPrivateIpAddresses"),
            (
                "NetworkInterfaceId",
                &first_element_text(&response, "networkInterfaceId"),
            ),
            address_parameter,
        ];
        self.moto().call(REGION, "ec2", &parameters);
    }

    pub fn associated_instance(&self, allocation_id: &str) -> Option<String> {
        self.elastic_ip_field(allocation_id, "instanceId")
    }

    /// Returns the text of a `DescribeAddresses` element, such as `associationId`, or `None` if it is missing or empty.
    pub fn elastic_ip_field(&self, allocation_id: &str, element: &str) -> Option<String> {
        let parameters = [
            ("Action", "DescribeAddresses"),
            ("AllocationId.1", allocation_id),
        ];
        let response = self.moto().call(REGION, "ec2", &parameters);
        let text = super::moto::element_texts(&response, element)
            .into_iter()
            .next();
        text.filter(|text| !text.is_empty())
    }
}
