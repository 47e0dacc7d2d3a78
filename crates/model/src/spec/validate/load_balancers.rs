//! Validation of the `load_balancers` section, which defines emulated AWS ELBs. This module checks each load balancer
//! separately, and checks that the names are unique. The ELB gateway checks for other conflicts between load balancers.

use std::collections::BTreeSet;

use super::Validator;
use crate::spec::load_balancer::{
    AccessLog, Instance, InstanceCheck, Listener, Policy, certificate_name, is_valid_cookie_name,
};
use crate::spec::{Diagnostic, LoadBalancer, Spec};

/// The maximum length of *metadata*: free-form text that ELB API clients store, such as a tag or a policy name.
const MAX_METADATA_BYTES: usize = 1024;

/// Validates `balancer` independently of any spec. Paths in the result are relative to `balancer`, such as `name`.
pub fn validate_load_balancer(balancer: &LoadBalancer) -> Vec<Diagnostic> {
    let empty = Spec::default();
    let mut validator = Validator::new(&empty);
    validator.check_load_balancer("", balancer);
    // The empty root path leaves a leading dot in each field's path.
    let diagnostics = validator
        .diagnostics
        .into_iter()
        .map(|diagnostic| Diagnostic {
            path: diagnostic.path.trim_start_matches('.').to_owned(),
            ..diagnostic
        });
    diagnostics.collect()
}

impl Validator<'_> {
    pub(super) fn check_load_balancers(&mut self) {
        let mut names = BTreeSet::new();
        for (index, balancer) in self.spec.load_balancers.iter().enumerate() {
            let path = format!("load_balancers[{index}]");
            if !names.insert(&balancer.name) {
                let message = format!(
                    "{:?} is already the name of another load balancer: choose a unique name",
                    balancer.name
                );
                self.error(format!("{path}.name"), message);
            }
            self.check_load_balancer(&path, balancer);
        }
    }

    fn check_load_balancer(&mut self, path: &str, balancer: &LoadBalancer) {
        self.check_load_balancer_name(path, &balancer.name);
        let policy_names: BTreeSet<_> = balancer
            .policies
            .iter()
            .map(|policy| &policy.name)
            .collect();
        for (index, listener) in balancer.listeners.iter().enumerate() {
            self.check_listener(
                &format!("{path}.listeners[{index}]"),
                &policy_names,
                listener,
            );
        }
        self.check_instances(path, balancer);
        for (index, host) in balancer.hosts.iter().enumerate() {
            self.check_host(&format!("{path}.hosts[{index}]"), host);
        }
        if let Some(check) = &balancer.health_check {
            self.check_elb_health_check(&format!("{path}.health_check"), check);
        }
        for (index, policy) in balancer.policies.iter().enumerate() {
            self.check_policy(&format!("{path}.policies[{index}]"), policy);
        }
        for (index, port_policies) in balancer.instance_policies.iter().enumerate() {
            let path = format!("{path}.instance_policies[{index}].policies");
            self.check_policy_references(&path, &policy_names, &port_policies.policies);
        }
        let idle = balancer.attributes.idle_timeout;
        if !(1..=4000).contains(&idle) {
            let message = format!("{idle} is out of range: use 1 to 4000 seconds");
            self.error(format!("{path}.attributes.idle_timeout"), message);
        }
        if let Some(log) = &balancer.attributes.access_log {
            self.check_access_log(&format!("{path}.attributes.access_log"), log);
        }
        for (key, value) in &balancer.tags {
            self.check_metadata(&format!("{path}.tags"), key);
            self.check_metadata(&format!("{path}.tags.{key}"), value);
        }
    }

    fn check_load_balancer_name(&mut self, path: &str, name: &str) {
        let is_valid_name = (1..=32).contains(&name.len())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && !name.starts_with('-')
            && !name.ends_with('-');
        if !is_valid_name {
            let message = format!(
                "{name:?} is not a valid load balancer name: use 1 to 32 letters, digits and \
                 hyphens, without a leading or trailing hyphen"
            );
            self.error(format!("{path}.name"), message);
        }
    }

    fn check_instances(&mut self, path: &str, balancer: &LoadBalancer) {
        for (index, instance) in balancer.instances.iter().enumerate() {
            if Instance::parse(instance).is_none() {
                let message = format!(
                    "{instance:?} is not a valid instance: use an instance ID such as \
                     i-0123456789abcdef0, an IP address, a hostname or a server name"
                );
                self.error(format!("{path}.instances[{index}]"), message);
            }
        }
        if let Some(group) = &balancer.auto_scaling_group {
            self.check_metadata(&format!("{path}.auto_scaling_group"), group);
        }
        let exclusions = [
            ("except_instances", &balancer.except_instances),
            ("except_zones", &balancer.except_zones),
            ("except_subnets", &balancer.except_subnets),
        ];
        for (field, names) in exclusions {
            for (index, name) in names.iter().enumerate() {
                self.check_metadata(&format!("{path}.{field}[{index}]"), name);
            }
        }
    }

    fn check_access_log(&mut self, path: &str, log: &AccessLog) {
        if log.directory().is_none() {
            let message = format!(
                "bucket {:?} and prefix {:?} are not a valid S3 location: use letters, digits and \
                 -_.!*'(), with slashes only in the prefix",
                log.bucket, log.prefix
            );
            self.error(path, message);
        }
        // 0 means that the interval is not set.
        if ![0, 5, 60].contains(&log.interval) {
            let message = format!("{} is not allowed: use 5 or 60 minutes", log.interval);
            self.error(format!("{path}.interval"), message);
        }
    }

    fn check_listener(
        &mut self,
        path: &str,
        policy_names: &BTreeSet<&String>,
        listener: &Listener,
    ) {
        self.check_port(&format!("{path}.port"), listener.port);
        self.check_port(&format!("{path}.instance_port"), listener.instance_port);
        let (protocol, instance_protocol) = (listener.protocol, listener.instance_protocol());
        if protocol.is_http() != instance_protocol.is_http() {
            let message = format!(
                "instance protocol {} is incompatible with listener protocol {}: use HTTP or HTTPS \
                 for both, or TCP or SSL for both",
                instance_protocol.as_str(),
                protocol.as_str()
            );
            self.error(format!("{path}.instance_protocol"), message);
        }
        match &listener.certificate {
            Some(certificate) if protocol.is_tls() => {
                self.check_file_name(
                    &format!("{path}.certificate"),
                    certificate_name(certificate),
                );
            }
            None if protocol.is_tls() => {
                let message = format!(
                    "an {} listener requires a certificate: set `certificate`",
                    protocol.as_str()
                );
                self.error(format!("{path}.certificate"), message);
            }
            _ => {}
        }
        self.check_policy_references(
            &format!("{path}.policies"),
            policy_names,
            &listener.policies,
        );
    }

    fn check_policy_references(
        &mut self,
        path: &str,
        defined: &BTreeSet<&String>,
        names: &[String],
    ) {
        for (index, name) in names.iter().enumerate() {
            if !defined.contains(name) {
                let message = format!("unknown policy {name:?}: define it under `policies`");
                self.error(format!("{path}[{index}]"), message);
            }
        }
    }

    fn check_policy(&mut self, path: &str, policy: &Policy) {
        self.check_metadata(&format!("{path}.name"), &policy.name);
        for attribute in &policy.attributes {
            self.check_metadata(&format!("{path}.attributes"), &attribute.name);
        }
        // A missing cookie name is reported as an empty one.
        let name = policy.attribute("CookieName").unwrap_or_default();
        if policy.policy_type == Policy::APP_COOKIE && !is_valid_cookie_name(name) {
            let message = format!(
                "{name:?} is not a supported cookie name: use letters, digits, '-', '_' and '.'"
            );
            self.error(format!("{path}.attributes"), message);
        }
    }

    fn check_elb_health_check(&mut self, path: &str, check: &InstanceCheck) {
        match check.target() {
            Some((_protocol, _port, Some(url_path))) => {
                self.check_word(&format!("{path}.target"), url_path);
            }
            // TCP and SSL targets have no URL path.
            Some(_) => {}
            None => {
                let message = format!(
                    "{:?} is not a valid target: use the form TCP:80, SSL:443, HTTP:80/path or HTTPS:443/path",
                    check.target
                );
                self.error(format!("{path}.target"), message);
            }
        }
        let numbers = [
            ("interval", check.interval, 1..=300),
            ("timeout", check.timeout, 1..=60),
            ("unhealthy_threshold", check.unhealthy_threshold, 1..=10),
            ("healthy_threshold", check.healthy_threshold, 1..=10),
        ];
        for (field, number, allowed) in numbers {
            if !allowed.contains(&number) {
                let message = format!(
                    "{number} is out of range: use {} to {}",
                    allowed.start(),
                    allowed.end()
                );
                self.error(format!("{path}.{field}"), message);
            }
        }
    }

    fn check_metadata(&mut self, path: &str, text: &str) {
        if text.len() > MAX_METADATA_BYTES || text.chars().any(char::is_control) {
            let message = format!(
                "the value must be at most {MAX_METADATA_BYTES} bytes long, without control characters"
            );
            self.error(path, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_host_is_reported_at_its_list_entry() {
        let balancer = LoadBalancer {
            name: "shop".into(),
            hosts: vec!["shop.example.com".into(), "not a host".into()],
            ..LoadBalancer::default()
        };
        let paths: Vec<_> = validate_load_balancer(&balancer)
            .into_iter()
            .map(|diagnostic| diagnostic.path)
            .collect();
        assert_eq!(paths, ["hosts[1]"]);
    }
}
