//! Optional integrations, which the CLI crate selects with Cargo features.
//!
//! A binary without an integration rejects specs that need it, and is ineligible to lead a fleet that has such a spec.
//! It still serves as a follower, because only the leader calls EC2.

use hafleet_aws::EC2_DISABLED;
use hafleet_aws::{DisabledEc2, Ec2Factory};
use hafleet_model::Spec;
use hafleet_model::spec::load_balancer::Instance;
use hafleet_model::spec::{Diagnostic, Diagnostics, LoadedSpec, Source};

/// The optional integrations that are compiled into this binary.
#[derive(Debug, Clone, Copy)]
pub struct Features {
    /// The constructor of EC2 clients, if the binary has the `ec2` feature.
    pub ec2: Option<Ec2Factory>,
}

impl Features {
    /// Returns the constructor of EC2 clients. Without the `ec2` feature, it builds a stub client whose calls all fail.
    pub fn ec2_factory(self) -> Ec2Factory {
        self.ec2.unwrap_or(DisabledEc2::connect)
    }

    pub fn is_complete(self) -> bool {
        self.ec2.is_some()
    }

    /// Checks that this binary has every integration that `loaded` needs.
    ///
    /// # Errors
    /// Returns one diagnostic for each field that needs a missing integration.
    pub fn check(self, loaded: &LoadedSpec) -> Result<(), Diagnostics> {
        if self.is_complete() {
            return Ok(());
        }
        let diagnostics: Vec<_> = ec2_fields(&loaded.spec)
            .into_iter()
            .map(|path| {
                loaded.locate(Diagnostic::new(
                    path,
                    format!("needs EC2, but {EC2_DISABLED}"),
                ))
            })
            .collect();
        match diagnostics.is_empty() {
            true => Ok(()),
            false => Err(Diagnostics(diagnostics)),
        }
    }
}

/// Returns the paths of the fields of `spec` that make the leader call EC2.
fn ec2_fields(spec: &Spec) -> Vec<String> {
    let mut paths = Vec::new();
    for (index, backend) in spec.backends.iter().enumerate() {
        for (position, source) in backend.sources.iter().enumerate() {
            if matches!(source, Source::Ec2(_)) {
                paths.push(format!("backends[{index}].sources[{position}].ec2"));
            }
        }
    }
    for (index, address) in spec.addresses.iter().enumerate() {
        if address.elastic_ip.is_some() {
            paths.push(format!("addresses[{index}].elastic_ip"));
        }
    }
    let is_ec2_id = |name: &String| matches!(Instance::parse(name), Some(Instance::Ec2(_)));
    for (index, balancer) in spec.load_balancers.iter().enumerate() {
        if balancer.instances.iter().any(is_ec2_id) {
            paths.push(format!("load_balancers[{index}].instances"));
        }
        if balancer.auto_scaling_group.is_some() {
            paths.push(format!("load_balancers[{index}].auto_scaling_group"));
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec;

    use super::*;

    const WITHOUT_EC2: Features = Features { ec2: None };

    #[test]
    fn every_field_that_needs_ec2_is_reported() {
        let loaded = spec::load(
            "version: 1
backends:
  - name: app
    health_check: {type: tcp}
    sources: [{file: {path: /etc/servers}}, {ec2: {tags: {role: web}, port: 80}}]
addresses: [{elastic_ip: eipalloc-01234567}]
load_balancers:
  - name: shop
    listeners: [{protocol: http, port: 80, instance_port: 80}]
    instances: [192.0.2.1, i-0123456789abcdef0]
    auto_scaling_group: web
",
        )
        .unwrap();
        let Diagnostics(diagnostics) = WITHOUT_EC2.check(&loaded).unwrap_err();
        let locations: Vec<_> = diagnostics
            .iter()
            .map(|diagnostic| (diagnostic.path.as_str(), diagnostic.line))
            .collect();
        let expected = [
            ("backends[0].sources[1].ec2", Some(5)),
            ("addresses[0].elastic_ip", Some(6)),
            ("load_balancers[0].instances", Some(10)),
            ("load_balancers[0].auto_scaling_group", Some(11)),
        ];
        assert_eq!(locations, expected);
        let with_ec2 = Features {
            ec2: Some(DisabledEc2::connect),
        };
        assert!(with_ec2.check(&loaded).is_ok());
    }

    #[test]
    fn route53_and_virtual_ips_do_not_need_ec2() {
        let text = "version: 1
addresses: [{ip: 192.0.2.20}]
dns: {records: [{zone: example.com, name: www.example.com}]}
";
        assert!(WITHOUT_EC2.check(&spec::load(text).unwrap()).is_ok());
    }
}
