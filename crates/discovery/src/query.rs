//! A *query* consists of the settings of a discovery source that determine what is fetched. Equal queries run only
//! once, even if the backends that use them set different ports or weights.

use std::collections::BTreeSet;
use std::fmt;

use hafleet_aws::InstanceQuery;
use hafleet_model::Spec;
use hafleet_model::spec::{DnsRecord, Resolver, Source};

use crate::kubernetes::{self, KubernetesQuery};

/// A request for servers. Its `Display` form identifies the source in `hafleet source list` and the endpoints document.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Query {
    /// An EC2 `DescribeInstances` call with these filters.
    Ec2(InstanceQuery),
    Dns(DnsQuery),
    /// All servers under an etcd prefix.
    Etcd(EtcdQuery),
    /// All *services* under an etcd prefix. A service defines a whole backend, with its route or port.
    Services(EtcdQuery),
    /// The containers of all nodes. Each node queries its own Docker daemon and sends the result to the leader.
    Docker,
    File(String),
    Kubernetes(KubernetesQuery),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DnsQuery {
    pub name: String,
    pub record: DnsRecord,
    /// The name servers to query. If empty, the system's name servers are used.
    pub resolvers: BTreeSet<Resolver>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EtcdQuery {
    /// The client URLs of the cluster's members.
    pub endpoints: BTreeSet<String>,
    pub prefix: String,
}

impl Query {
    /// Returns the query for `source`. `backend` and `fleet` are names, which are used in the default etcd prefix.
    pub fn from_source(source: &Source, backend: &str, spec: &Spec, fleet: &str) -> Self {
        match source {
            Source::Ec2(ec2) => Self::Ec2(InstanceQuery {
                security_groups: to_set(&ec2.security_groups),
                tags: ec2.tags.clone(),
                auto_scaling_groups: to_set(&ec2.auto_scaling_groups),
                vpc: ec2.vpc.clone(),
                filters: ec2
                    .filters
                    .iter()
                    .map(|(name, values)| (name.clone(), to_set(values)))
                    .collect(),
                regions: to_set(&ec2.regions),
                roles: to_set(&ec2.roles),
            }),
            Source::Dns(dns) => Self::Dns(DnsQuery {
                name: dns.name.clone(),
                record: dns.record,
                resolvers: dns.resolvers.iter().copied().collect(),
            }),
            Source::Etcd(etcd) => {
                let explicit_prefix = etcd.prefix.clone();
                let prefix = explicit_prefix
                    .unwrap_or_else(|| format!("{}backends/{backend}/", etcd_prefix(spec, fleet)));
                Self::Etcd(EtcdQuery {
                    endpoints: etcd_endpoints(spec),
                    prefix,
                })
            }
            Source::Docker(_) => Self::Docker,
            Source::File(file) => Self::File(file.path.clone()),
            Source::Kubernetes(source) => Self::Kubernetes(KubernetesQuery {
                cluster: source.cluster.clone(),
                namespace: source.namespace.clone(),
                service: source.service.clone(),
                port: source.port.clone(),
                via: source.via,
                node_selector: source.node_selector.clone(),
                node_address: source.node_address.unwrap_or_default(),
            }),
        }
    }

    pub fn for_services(spec: &Spec) -> Option<Self> {
        let source = spec.discovery.services.as_ref()?;
        Some(Self::Services(EtcdQuery {
            endpoints: etcd_endpoints(spec),
            prefix: source.prefix.clone(),
        }))
    }

    /// Returns the kind of source, as spelled in the spec.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Ec2(_) => "ec2",
            Self::Dns(_) => "dns",
            Self::Etcd(_) => "etcd",
            Self::Services(_) => "services",
            Self::Docker => "docker",
            Self::File(_) => "file",
            Self::Kubernetes(_) => kubernetes::KIND,
        }
    }
}

fn to_set(items: &[String]) -> BTreeSet<String> {
    items.iter().cloned().collect()
}

fn etcd_endpoints(spec: &Spec) -> BTreeSet<String> {
    spec.discovery
        .etcd
        .as_ref()
        .map(|etcd| to_set(&etcd.endpoints))
        .unwrap_or_default()
}

fn etcd_prefix(spec: &Spec, fleet: &str) -> String {
    let configured = spec
        .discovery
        .etcd
        .as_ref()
        .and_then(|etcd| etcd.prefix.clone());
    let prefix = configured.unwrap_or_else(|| format!("/hafleet/{fleet}/"));
    if prefix.ends_with('/') {
        prefix
    } else {
        format!("{prefix}/")
    }
}

impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::Ec2(query) => query.fmt(f),
            Self::Dns(query) => query.fmt(f),
            Self::Etcd(query) | Self::Services(query) => write!(f, " {}", query.prefix),
            Self::Docker => Ok(()),
            Self::File(path) => write!(f, " {path}"),
            Self::Kubernetes(query) => query.fmt(f),
        }
    }
}

impl fmt::Display for DnsQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let record = match self.record {
            DnsRecord::A => "A",
            DnsRecord::Aaaa => "AAAA",
            DnsRecord::Srv => "SRV",
        };
        write!(f, " {} {record}", self.name)?;
        for Resolver(address) in &self.resolvers {
            write!(f, " @{address}")?;
        }
        Ok(())
    }
}
