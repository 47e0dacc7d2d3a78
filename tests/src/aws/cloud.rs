//! Runs moto (a mock AWS server) behind a fault-injecting proxy, with helpers for EC2 and Auto Scaling operations.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::fault_proxy::{AwsFault, FaultProxy};
use super::moto::{ACCESS_KEY_ID, Moto, element_texts};

pub const REGION: &str = "eu-west-1";

/// An AMI that moto has in every region.
const IMAGE_ID: &str = "ami-12c6146b";

/// Mock EC2 and Auto Scaling services. The code under test reaches them through the fault proxy, at
/// [`MockAws::endpoint`]. The helper methods call moto directly, so injected faults do not affect them.
#[derive(Debug)]
pub struct MockAws {
    moto: Arc<Moto>,
    proxy: FaultProxy,
}

impl MockAws {
    /// moto's private address ranges. The first is for instances without a subnet, the second for the default subnets.
    pub const PRIVATE_RANGES: [&str; 2] = ["10.0.0.0/8", "172.31.0.0/16"];

    /// Starts the services on loopback, with no instances.
    ///
    /// # Panics
    /// Panics if moto fails to start.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST.into())
    }

    /// Starts the services with the proxy listening on `address`.
    ///
    /// # Panics
    /// Panics if moto fails to start or `address` is not local.
    pub fn start_at(address: IpAddr) -> Self {
        let moto = Arc::new(Moto::start(&[]));
        let proxy = FaultProxy::start_at(address, moto.address());
        Self { moto, proxy }
    }

    /// Returns a handle to the same services through a new proxy. Each proxy has its own fault setting.
    pub fn with_separate_proxy(&self) -> Self {
        Self {
            proxy: FaultProxy::start(self.moto.address()),
            moto: Arc::clone(&self.moto),
        }
    }

    pub fn route53(&self) -> super::MockRoute53 {
        super::MockRoute53::from_moto(Arc::clone(&self.moto))
    }

    /// Starts an additional proxy on `address`, so that a test can inject faults for a single client.
    ///
    /// # Panics
    /// Panics if `address` is not local.
    pub fn start_proxy_at(&self, address: IpAddr) -> FaultProxy {
        FaultProxy::start_at(address, self.moto.address())
    }

    /// Returns the value for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        self.proxy.endpoint()
    }

    /// Returns the environment variables that direct an AWS client to this mock and away from the real AWS.
    pub fn environment(&self) -> [(String, String); 5] {
        let environment = [
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "nobody checks it".to_owned()),
            ("AWS_REGION", REGION.to_owned()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
        ];
        environment.map(|(name, value)| (name.to_owned(), value))
    }

    pub fn proxy(&self) -> &FaultProxy {
        &self.proxy
    }

    pub fn moto(&self) -> &Moto {
        &self.moto
    }

    /// Makes the proxy close all connections until [`Self::clear_fault`] is called.
    pub fn start_outage(&self) {
        self.proxy.set_fault(AwsFault::Down);
    }

    pub fn clear_fault(&self) {
        self.proxy.set_fault(AwsFault::None);
    }

    /// Creates a security group and returns its ID.
    pub fn add_security_group(&self, name: &str) -> String {
        self.add_security_group_in(REGION, name)
    }

    pub fn add_security_group_in(&self, region: &str, name: &str) -> String {
        let parameters = [
            ("Action", "CreateSecurityGroup"),
            ("GroupName", name),
            ("GroupDescription", name),
        ];
        first_element_text(&self.moto.call(region, "ec2", &parameters), "groupId")
    }

    /// Launches an instance with `tags` in the security group `group_id`, and returns the instance ID.
    pub fn launch_instance(&self, group_id: &str, tags: &[(&str, &str)]) -> String {
        self.launch_instance_in(REGION, group_id, tags)
    }

    pub fn launch_instance_in(
        &self,
        region: &str,
        group_id: &str,
        tags: &[(&str, &str)],
    ) -> String {
        let zone = format!("{region}a");
        let mut parameters = vec![
            ("Action".to_owned(), "RunInstances".to_owned()),
            ("ImageId".to_owned(), IMAGE_ID.to_owned()),
            ("MinCount".to_owned(), "1".to_owned()),
            ("MaxCount".to_owned(), "1".to_owned()),
            ("SecurityGroupId.1".to_owned(), group_id.to_owned()),
            ("Placement.AvailabilityZone".to_owned(), zone),
        ];
        if !tags.is_empty() {
            let resource_type = "instance".to_owned();
            parameters.push(("TagSpecification.1.ResourceType".to_owned(), resource_type));
        }
        for (number, (name, value)) in (1..).zip(tags) {
            let tag = format!("TagSpecification.1.Tag.{number}");
            parameters.push((format!("{tag}.Key"), (*name).to_owned()));
            parameters.push((format!("{tag}.Value"), (*value).to_owned()));
        }
        loop {
            let response = self.call_with_owned_parameters(region, "ec2", &parameters);
            let id = first_element_text(&response, "instanceId");
            // moto draws the address at random, and no server can listen in the subnet of a test fleet.
            if !response.contains("<privateIpAddress>10.77.0.") {
                return id;
            }
            let terminate = [("Action", "TerminateInstances"), ("InstanceId.1", &id)];
            self.moto.call(region, "ec2", &terminate);
        }
    }

    /// Launches an instance with the private IP `address`, and returns the instance ID.
    pub fn launch_instance_at(&self, address: Ipv4Addr) -> String {
        let parameters = [
            ("Action", "RunInstances"),
            ("ImageId", IMAGE_ID),
            ("MinCount", "1"),
            ("MaxCount", "1"),
            ("PrivateIpAddress", &address.to_string()),
        ];
        first_element_text(&self.moto.call(REGION, "ec2", &parameters), "instanceId")
    }

    pub fn terminate_instances(&self, ids: &[&str]) {
        self.call_for_instances("TerminateInstances", ids);
    }

    pub fn stop_instances(&self, ids: &[&str]) {
        self.call_for_instances("StopInstances", ids);
    }

    pub fn set_tag(&self, id: &str, tag: &str, value: &str) {
        let parameters = [
            ("Action", "CreateTags"),
            ("ResourceId.1", id),
            ("Tag.1.Key", tag),
            ("Tag.1.Value", value),
        ];
        self.moto.call(REGION, "ec2", &parameters);
    }

    pub fn private_ip(&self, id: &str) -> String {
        let parameters = [("Action", "DescribeInstances"), ("InstanceId.1", id)];
        first_element_text(
            &self.moto.call(REGION, "ec2", &parameters),
            "privateIpAddress",
        )
    }

    /// Creates an Auto Scaling group and a security group, both called `name`, and returns the IDs of the instances.
    pub fn add_auto_scaling_group(&self, name: &str, instances: u32) -> Vec<String> {
        let size = instances.to_string();
        let security_group = self.add_security_group(name);
        let launch = [
            ("Action", "CreateLaunchConfiguration"),
            ("LaunchConfigurationName", name),
            ("ImageId", IMAGE_ID),
            ("InstanceType", "t2.micro"),
            ("SecurityGroups.member.1", &security_group),
        ];
        self.moto.call(REGION, "autoscaling", &launch);
        let zone = format!("{REGION}a");
        let group = [
            ("Action", "CreateAutoScalingGroup"),
            ("AutoScalingGroupName", name),
            ("LaunchConfigurationName", name),
            ("MinSize", "0"),
            ("MaxSize", &size),
            ("DesiredCapacity", &size),
            ("AvailabilityZones.member.1", &zone),
        ];
        self.moto.call(REGION, "autoscaling", &group);
        let parameters = [
            ("Action", "DescribeAutoScalingGroups"),
            ("AutoScalingGroupNames.member.1", name),
        ];
        element_texts(
            &self.moto.call(REGION, "autoscaling", &parameters),
            "InstanceId",
        )
    }

    /// Puts the instance `id` on standby. Its Auto Scaling group, `group`, launches no replacement.
    pub fn enter_standby(&self, group: &str, id: &str) {
        let parameters = [
            ("Action", "EnterStandby"),
            ("AutoScalingGroupName", group),
            ("InstanceIds.member.1", id),
            ("ShouldDecrementDesiredCapacity", "true"),
        ];
        self.moto.call(REGION, "autoscaling", &parameters);
    }

    /// Simulates moving an instance to its Auto Scaling group's warm pool. The method only sets a tag, which our moto
    /// wrapper, `strict_moto_server.py`, translates into that state.
    pub fn move_to_warm_pool(&self, id: &str) {
        self.set_tag(id, "test:warmed", "yes");
    }

    /// Launches a Spot Instance in the security group `default`, and returns its ID.
    pub fn launch_spot_instance(&self) -> String {
        let parameters = [
            ("Action", "RequestSpotInstances"),
            ("InstanceCount", "1"),
            ("LaunchSpecification.ImageId", IMAGE_ID),
            ("LaunchSpecification.InstanceType", "t2.micro"),
        ];
        first_element_text(&self.moto.call(REGION, "ec2", &parameters), "instanceId")
    }

    /// Simulates an interruption notice for a Spot Instance. Like [`Self::move_to_warm_pool`], it only sets a tag.
    pub fn interrupt_spot_instance(&self, id: &str) {
        self.set_tag(id, "test:interrupted", "yes");
    }

    /// Launches an instance in the AWS account `account_id`, in the security group `default`. Returns the ARN of an IAM
    /// role in that account, and the instance ID.
    pub fn add_account(&self, account_id: &str) -> (String, String) {
        let role = format!("arn:aws:iam::{account_id}:role/hafleet");
        // moto selects the account by the caller's credentials, so assume the role before launching the instance.
        let assume = [
            ("Action", "AssumeRole"),
            ("RoleArn", role.as_str()),
            ("RoleSessionName", "test"),
        ];
        let access_key_id =
            first_element_text(&self.moto.call(REGION, "sts", &assume), "AccessKeyId");
        let run = [
            ("Action", "RunInstances"),
            ("ImageId", IMAGE_ID),
            ("MinCount", "1"),
            ("MaxCount", "1"),
        ];
        let response = self.moto.call_as(&access_key_id, REGION, "ec2", &run);
        (role, first_element_text(&response, "instanceId"))
    }

    fn call_for_instances(&self, action: &str, ids: &[&str]) {
        let mut parameters = vec![("Action".to_owned(), action.to_owned())];
        let numbered = (1..).zip(ids);
        parameters.extend(
            numbered.map(|(number, id)| (format!("InstanceId.{number}"), (*id).to_owned())),
        );
        self.call_with_owned_parameters(REGION, "ec2", &parameters);
    }

    fn call_with_owned_parameters(
        &self,
        region: &str,
        service: &str,
        parameters: &[(String, String)],
    ) -> String {
        let parameters: Vec<_> = parameters
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        self.moto.call(region, service, &parameters)
    }
}

pub(super) fn first_element_text(xml: &str, name: &str) -> String {
    let mut elements = element_texts(xml, name).into_iter();
    elements
        .next()
        .unwrap_or_else(|| panic!("no {name} in {xml}"))
}
