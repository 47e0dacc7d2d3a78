//! Validation of discovery sources and settings.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Validator, is_dns_name};
use crate::spec::kubernetes::is_label;
use crate::spec::{
    DnsRecord, DnsSource, Ec2Source, KubernetesSource, Server, ServicePort, Source, Via,
    is_kubernetes_name,
};

/// The maximum number of values in an EC2 filter.
const MAX_FILTER_VALUES: usize = 200;

impl Validator<'_> {
    pub(super) fn check_discovery(&mut self) {
        let discovery = &self.spec.discovery;
        let interval = discovery.poll_interval.duration();
        if !(Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&interval) {
            let message = format!("{} is out of range: use 1s to 1h", discovery.poll_interval);
            self.error("discovery.poll_interval", message);
        }
        if discovery.max_shrink > 100 {
            let message = format!(
                "{} is out of range: use a percentage from 0 to 100",
                discovery.max_shrink
            );
            self.error("discovery.max_shrink", message);
        }
        if discovery.shrink_confirm == 0 {
            let message = "0 would disable the protection against mass removal: use 1 or more";
            self.error("discovery.shrink_confirm", message);
        }
        for (index, backend) in self.spec.backends.iter().enumerate() {
            let mut seen_sources = BTreeSet::new();
            for (source_index, source) in backend.sources.iter().enumerate() {
                let path = format!("backends[{index}].sources[{source_index}]");
                self.check_source(&path, source);
                if !seen_sources.insert(format!("{source:?}")) {
                    self.error(path, "duplicate source: remove it");
                }
            }
        }
    }

    fn check_source(&mut self, path: &str, source: &Source) {
        match source {
            Source::Ec2(ec2) => self.check_ec2_source(&format!("{path}.ec2"), ec2),
            Source::Dns(dns) => self.check_dns_source(&format!("{path}.dns"), dns),
            Source::Docker(docker) => {
                self.check_port_and_weight(&format!("{path}.docker"), docker.port, docker.weight);
            }
            Source::File(file) => {
                let path = format!("{path}.file");
                if !file.path.starts_with('/') {
                    let message =
                        format!("{:?} is not an absolute path: start it with /", file.path);
                    self.error(format!("{path}.path"), message);
                }
                self.check_port_and_weight(&path, file.port, file.weight);
            }
            Source::Kubernetes(kubernetes) => {
                self.check_kubernetes_source(&format!("{path}.kubernetes"), kubernetes);
            }
            // `check_etcd` validates etcd sources together with the cluster settings.
            Source::Etcd(_) => {}
        }
    }

    fn check_ec2_source(&mut self, path: &str, ec2: &Ec2Source) {
        let has_filter = !ec2.security_groups.is_empty()
            || !ec2.tags.is_empty()
            || !ec2.auto_scaling_groups.is_empty()
            || ec2.vpc.is_some()
            || !ec2.filters.is_empty();
        if !has_filter {
            let message = "the source would match every instance in the account: set `security_groups`, \
                 `tags`, `auto_scaling_groups`, `vpc` or `filters`";
            self.error(path, message);
        }
        if ec2.port.is_none() && ec2.port_tag.is_none() {
            self.error(
                path,
                "the servers' port is missing: set `port` or `port_tag`",
            );
        }
        if ec2.filters.contains_key("instance-state-name") {
            let message = "only running instances are ever discovered: remove this filter";
            self.error(format!("{path}.filters.instance-state-name"), message);
        }
        for (name, values) in &ec2.filters {
            if values.is_empty() || values.len() > MAX_FILTER_VALUES {
                let message = format!("a filter must have 1 to {MAX_FILTER_VALUES} values");
                self.error(format!("{path}.filters.{name}"), message);
            }
        }
        for (index, role) in ec2.roles.iter().enumerate() {
            if !role.starts_with("arn:") {
                let message = format!(
                    "{role:?} is not a role ARN: use one such as arn:aws:iam::123456789012:role/hafleet"
                );
                self.error(format!("{path}.roles[{index}]"), message);
            }
        }
        self.check_port_and_weight(path, ec2.port, ec2.weight);
    }

    fn check_dns_source(&mut self, path: &str, dns: &DnsSource) {
        if !is_dns_name(&dns.name) {
            let message = format!(
                "{:?} is not a valid DNS name: use one such as app.example.com",
                dns.name
            );
            self.error(format!("{path}.name"), message);
        }
        if dns.record != DnsRecord::Srv && dns.port.is_none() {
            let message = "A and AAAA records have no port: set `port`, or use `record: srv`";
            self.error(path, message);
        }
        self.check_port_and_weight(path, dns.port, dns.weight);
    }

    fn check_kubernetes_source(&mut self, path: &str, source: &KubernetesSource) {
        let mut names = vec![
            ("cluster", &source.cluster),
            ("namespace", &source.namespace),
            ("service", &source.service),
        ];
        match &source.port {
            Some(ServicePort::Number(port)) => self.check_port(&format!("{path}.port"), *port),
            Some(ServicePort::Name(name)) if name.parse::<u64>().is_ok() => {
                let message = format!("{name:?} is not a port name: write a number without quotes");
                self.error(format!("{path}.port"), message);
            }
            Some(ServicePort::Name(name)) => names.push(("port", name)),
            None => {}
        }
        for (field, name) in names {
            if !is_kubernetes_name(name) {
                let message = format!(
                    "{name:?} is not a valid name: use up to 63 characters from a-z, 0-9 and '-', without '-' at either end"
                );
                self.error(format!("{path}.{field}"), message);
            }
        }
        self.check_node_selection(path, source);
        self.check_port_and_weight(path, None, source.weight);
    }

    fn check_node_selection(&mut self, path: &str, source: &KubernetesSource) {
        for (field, is_set) in [
            ("node_selector", !source.node_selector.is_empty()),
            ("node_address", source.node_address.is_some()),
        ] {
            if is_set && source.via == Via::Pods {
                let message = "this field applies only to Nodes: remove it, or set `via: nodes`";
                self.error(format!("{path}.{field}"), message);
            }
        }
        for (key, value) in &source.node_selector {
            if !is_label(key, value) {
                let message = format!(
                    "{key:?}: {value:?} is not a label: use an exact key and value, such as `example.com/pool: edge`"
                );
                self.error(format!("{path}.node_selector"), message);
            }
        }
    }

    pub(super) fn check_port_and_weight(
        &mut self,
        path: &str,
        port: Option<u16>,
        weight: Option<u16>,
    ) {
        if let Some(port) = port {
            self.check_port(&format!("{path}.port"), port);
        }
        if let Some(weight) = weight.filter(|weight| *weight > Server::MAX_WEIGHT) {
            let max = Server::MAX_WEIGHT;
            let message = format!("{weight} is too large: use a weight from 0 to {max}");
            self.error(format!("{path}.weight"), message);
        }
    }
}

#[cfg(test)]
#[path = "sources_tests.rs"]
mod tests;
