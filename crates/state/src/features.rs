//! Optional integrations, which the CLI crate selects with Cargo features.
//!
//! A node rejects a new spec that needs an integration that its binary lacks. If the fleet already has such a spec, the
//! node cannot lead. The node can still be a follower, because only the leader calls EC2 and watches Kubernetes.

use hafleet_aws::EC2_DISABLED;
use hafleet_aws::{DisabledEc2, Ec2Factory};
use hafleet_discovery::kubernetes::{KUBERNETES_DISABLED, KubernetesFactory};
use hafleet_model::Spec;
use hafleet_model::spec::load_balancer::Instance;
use hafleet_model::spec::{Diagnostic, Diagnostics, LoadedSpec, Source};

/// The optional integrations that are compiled into this binary.
#[derive(Debug, Clone, Copy)]
pub struct Features {
    /// `None` if the binary lacks the `ec2` feature.
    pub ec2: Option<Ec2Factory>,
    /// `None` if the binary lacks the `kubernetes` feature.
    pub kubernetes: Option<KubernetesFactory>,
}

impl Features {
    /// Returns the constructor of EC2 clients. Without the `ec2` feature, the clients are stubs whose calls all fail.
    pub fn ec2_factory(self) -> Ec2Factory {
        self.ec2.unwrap_or(DisabledEc2::connect)
    }

    pub fn is_complete(self) -> bool {
        self.ec2.is_some() && self.kubernetes.is_some()
    }

    /// Checks that this binary has every integration that `loaded` needs.
    ///
    /// # Errors
    /// Returns one diagnostic for each field that needs a missing integration.
    pub fn check(self, loaded: &LoadedSpec) -> Result<(), Diagnostics> {
        let mut diagnostics = Vec::new();
        let mut reject = |paths: Vec<String>, message: String| {
            let located = |path| loaded.locate(Diagnostic::new(path, &message));
            diagnostics.extend(paths.into_iter().map(located));
        };
        if self.ec2.is_none() {
            reject(
                ec2_fields(&loaded.spec),
                format!("needs EC2, but {EC2_DISABLED}"),
            );
        }
        if self.kubernetes.is_none() {
            let is_kubernetes = |source: &Source| matches!(source, Source::Kubernetes(_));
            reject(
                source_fields(&loaded.spec, "kubernetes", is_kubernetes),
                format!("needs Kubernetes, but {KUBERNETES_DISABLED}"),
            );
        }
        match diagnostics.is_empty() {
            true => Ok(()),
            false => Err(Diagnostics(diagnostics)),
        }
    }
}

/// Returns the field paths of the discovery sources that match `is_kind`. `kind` is the last segment of each path.
fn source_fields(spec: &Spec, kind: &str, is_kind: fn(&Source) -> bool) -> Vec<String> {
    let mut paths = Vec::new();
    for (index, backend) in spec.backends.iter().enumerate() {
        for (position, source) in backend.sources.iter().enumerate() {
            if is_kind(source) {
                paths.push(format!("backends[{index}].sources[{position}].{kind}"));
            }
        }
    }
    paths
}

/// Returns the paths of the fields of `spec` that make the leader call EC2.
fn ec2_fields(spec: &Spec) -> Vec<String> {
    let mut paths = source_fields(spec, "ec2", |source| matches!(source, Source::Ec2(_)));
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

    const NO_FEATURES: Features = Features {
        ec2: None,
        kubernetes: None,
    };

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
        let Diagnostics(diagnostics) = NO_FEATURES.check(&loaded).unwrap_err();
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
            kubernetes: None,
        };
        assert!(with_ec2.check(&loaded).is_ok());
    }

    #[test]
    fn kubernetes_source_needs_its_feature() {
        let text = "version: 1
backends: [{name: app, sources: [{kubernetes: {cluster: a, namespace: b, service: c}}]}]
";
        let Diagnostics(diagnostics) = NO_FEATURES.check(&spec::load(text).unwrap()).unwrap_err();
        assert_eq!(diagnostics[0].path, "backends[0].sources[0].kubernetes");
        assert!(diagnostics[0].message.contains(KUBERNETES_DISABLED));
    }

    #[test]
    fn route53_and_virtual_ips_do_not_need_ec2() {
        let text = "version: 1
addresses: [{ip: 192.0.2.20}]
dns: {records: [{zone: example.com, name: www.example.com}]}
";
        assert!(NO_FEATURES.check(&spec::load(text).unwrap()).is_ok());
    }
}
