//! Elastic IP operations of [`MockAws`].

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
        let parameters = [("Action", "DescribeInstances"), ("InstanceId.1", instance)];
        let response = self.moto().call(REGION, "ec2", &parameters);
        let parameters = [
            ("Action", "AssignPrivateIpAddresses"),
            (
                "NetworkInterfaceId",
                &first_element_text(&response, "networkInterfaceId"),
            ),
            ("SecondaryPrivateIpAddressCount", &count.to_string()),
        ];
        self.moto().call(REGION, "ec2", &parameters);
    }

    pub fn associated_instance(&self, elastic_ip: &str) -> Option<String> {
        let parameters = [
            ("Action", "DescribeAddresses"),
            ("AllocationId.1", elastic_ip),
        ];
        let response = self.moto().call(REGION, "ec2", &parameters);
        let instance = super::moto::element_texts(&response, "instanceId")
            .into_iter()
            .next();
        instance.filter(|id| !id.is_empty())
    }
}
