//! The agent's file and its environment, read once at start into values that are valid.
//!
//! Each section is one type, which serde fills. Its `check` has the rules between keys.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use figment::Figment;
use figment::providers::{Env, Format as _, Serialized, Toml};
use hafleet_cluster::MEMBER_RETENTION;
use hafleet_discovery::etcd::EtcdSettings;
use hafleet_dns::rfc2136::UpdateKey;
use hafleet_gateways::{elb, lb_agent};
use hafleet_identity::IdentityFiles;
use hafleet_model::report::{InstanceName, NodeContext, NodeReport};
use hafleet_model::spec::{NodeAddress, TimeSpan};
use hafleet_model::{FleetName, NodeId};
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

mod dns_keys;
mod docker;
mod errors;
mod haproxy;
mod http;
mod issuer;
mod limits;
mod node;
mod telemetry;

pub use docker::DockerConfig;
pub use haproxy::HaproxyConfig;
pub use http::HttpConfig;
pub use issuer::IssuerConfig;
pub use limits::{LimitsConfig, RequestLimits};
pub use node::Fact;
pub use telemetry::{AuditConfig, LogConfig, LogFormat, StatsdConfig, StatsdFormat, TracesConfig};

use dns_keys::DnsKeySection;
use node::AddressesConfig;

/// Before each key of the environment; two underscores stand between a section and its key.
const ENVIRONMENT_PREFIX: &str = "HAFLEET_AGENT_";
/// The port of agents unless told otherwise.
pub const DEFAULT_PORT: u16 = 7440;
/// Below that, a node that is starved of its processor is taken for dead.
const MIN_GOSSIP_INTERVAL: TimeSpan = TimeSpan::from_millis(500);
/// Above that, a fleet takes minutes to notice who is gone.
const MAX_GOSSIP_INTERVAL: TimeSpan = TimeSpan::from_secs(10);

/// Everything an agent is told about itself and its machine. What the file leaves out has its default, also where that depends on
/// other keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Its name in the fleet; the machine's unless it is said.
    pub node_id: NodeId,
    /// The fleet.
    pub fleet: FleetName,
    address: IpAddr,
    #[serde(default = "default_port")]
    port: u16,
    listen: IpAddr,
    /// Agents to meet first, HOST:PORT.
    #[serde(default, deserialize_with = "with_ports::<_, DEFAULT_PORT>")]
    pub seeds: Vec<String>,
    /// Where it keeps its state.
    pub data_dir: PathBuf,
    /// Whether it runs no HAProxy: it counts when a majority is asked for and may lead, and is never in service.
    #[serde(default)]
    pub witness: bool,
    member_retention: Option<TimeSpan>,
    /// Which instance of EC2 it is, where that is known.
    pub instance: Option<Fact<InstanceName>>,
    /// Its availability zone.
    pub zone: Option<String>,
    #[serde(default)]
    addresses: AddressesConfig,
    /// Its share of clients where names in DNS spread them by weight, 0 to 255.
    #[serde(default = "NodeReport::default_weight")]
    pub weight: u8,
    /// How often it gossips; the same in the whole fleet.
    #[serde(default = "default_gossip_interval")]
    pub gossip_interval: TimeSpan,
    /// Its certificate, key and authority.
    #[serde(default = "default_tls", with = "TlsSection")]
    pub tls: IdentityFiles,
    /// How the fleet's secrets are kept.
    pub secrets: SecretsConfig,
    /// Its HAProxy.
    pub haproxy: HaproxyConfig,
    /// How it makes itself known to etcd, where a spec has sources there.
    #[serde(default)]
    pub etcd: EtcdSettings,
    /// Its Docker engine, if it has one whose containers are servers.
    #[serde(default)]
    pub docker: DockerConfig,
    #[serde(default, rename = "dns_keys")]
    dns_keys_section: BTreeMap<String, DnsKeySection>,
    /// The keys with which updates of name servers are signed, by their names.
    #[serde(skip)]
    pub dns_keys: BTreeMap<String, UpdateKey>,
    /// How much anybody may ask of its port.
    #[serde(default)]
    pub limits: LimitsConfig,
    /// Its log.
    #[serde(default)]
    pub log: LogConfig,
    /// Where its audit log is written, if to a file.
    #[serde(default)]
    pub audit: AuditConfig,
    /// How it certifies new nodes.
    #[serde(default)]
    pub issuer: IssuerConfig,
    /// The listener for callers of lb-agent, if it has one.
    pub lb_agent: Option<lb_agent::Settings>,
    /// The listener for programs written for Elastic Load Balancing, if it has one.
    pub elb: Option<elb::Settings>,
    /// The listener for machines, if it has one.
    pub http: Option<HttpConfig>,
    /// Where its figures are pushed, if anywhere.
    pub statsd: Option<StatsdConfig>,
    /// Where its traces are sent, if anywhere.
    pub traces: Option<TracesConfig>,
}

#[derive(Deserialize)]
#[serde(remote = "IdentityFiles", deny_unknown_fields, default = "default_tls")]
struct TlsSection {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

/// The section `secrets`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretsConfig {
    /// The key of this node, to which the fleet's secrets are sealed. Made when there is none.
    pub key_file: PathBuf,
}

fn default_port() -> u16 {
    DEFAULT_PORT
}

fn default_gossip_interval() -> TimeSpan {
    TimeSpan::from_secs(1)
}

fn default_tls() -> IdentityFiles {
    IdentityFiles::from_directory(Path::new("/etc/hafleet/identity"))
}

/// A file or an environment that is no configuration; one line for each fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ConfigError(Vec<String>);

impl Config {
    /// Reads `path`, and over it the environment: `HAFLEET_AGENT_FLEET` is `fleet`, `HAFLEET_AGENT_LOG__FORMAT` is
    /// `format` of the section `log`.
    ///
    /// # Errors
    /// Every fault, each naming the file or variable, the key, what was found and what is allowed.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let missing = match path.metadata() {
            Ok(found) if found.is_file() => None,
            Err(error) if error.kind() != io::ErrorKind::NotFound => Some(error.to_string()),
            _ => Some("no such file; see `hafleet agent --help`".to_owned()),
        };
        if let Some(why) = missing {
            return Err(ConfigError(vec![format!("{}: {why}", path.display())]));
        }
        let environment = Env::prefixed(ENVIRONMENT_PREFIX).split("__");
        let given = Figment::new()
            .merge(Toml::file_exact(path))
            .merge(environment);
        let given = with_dependent_defaults(given);
        let mut config: Self = given.extract().map_err(|errors| {
            let faults = errors.into_iter();
            ConfigError(
                faults
                    .map(|error| errors::fault(path, &given, &error))
                    .collect(),
            )
        })?;
        let faults = config.check();
        if !faults.is_empty() {
            let faults = faults.into_iter();
            let faults = faults.map(|fault| format!("{}: {fault}", path.display()));
            return Err(ConfigError(faults.collect()));
        }
        Ok(config)
    }

    /// Returns the files that hold the TSIG secrets.
    pub(crate) fn dns_secret_files(&self) -> impl Iterator<Item = PathBuf> {
        let keys = self.dns_keys_section.values();
        keys.map(|key| key.secret_file.clone())
    }

    /// Where others reach its gRPC port.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// Where it listens; the same unless the machine is behind address translation.
    pub fn listen(&self) -> SocketAddr {
        SocketAddr::new(self.listen, self.port)
    }

    /// How long a node that is dead is kept, before the fleet goes on without it. The leader's counts.
    pub fn member_retention(&self) -> Duration {
        self.member_retention
            .map_or(MEMBER_RETENTION, TimeSpan::duration)
    }

    /// Where new nodes reach its issuer.
    pub fn issuer_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.issuer.port)
    }

    /// Where its issuer listens.
    pub fn issuer_listen(&self) -> SocketAddr {
        SocketAddr::new(self.listen, self.issuer.port)
    }

    /// Where clients that resolve names in DNS are sent. Where nothing is said, the address of its HAProxy is taken: as IPv6 if it
    /// is such, and else as the public and the private one. Nobody is ever sent to a witness.
    pub fn addresses(&self) -> BTreeMap<NodeAddress, Fact<IpAddr>> {
        let of_haproxy = self.haproxy.address;
        let said = [
            (NodeAddress::Public, self.addresses.public),
            (NodeAddress::Private, self.addresses.private),
            (NodeAddress::Ipv6, self.addresses.ipv6),
        ];
        let known = said.into_iter().filter_map(|(kind, said)| {
            let is_of_kind = of_haproxy.is_ipv6() == (kind == NodeAddress::Ipv6);
            let usual = is_of_kind.then_some(Fact::Given(of_haproxy));
            Some((kind, said.or(usual)?))
        });
        known.filter(|_| !self.witness).collect()
    }

    /// All ports at which the agent listens.
    pub fn ports(&self) -> BTreeSet<u16> {
        let others = [
            self.lb_agent.as_ref().map(|lb_agent| lb_agent.listen),
            self.elb.as_ref().map(|elb| elb.listen),
            self.http.as_ref().map(|http| http.listen),
        ];
        let others = others.into_iter().flatten().map(|place| place.port());
        others.chain([self.port, self.issuer.port]).collect()
    }

    /// What a configuration of HAProxy may depend on besides the spec.
    pub fn node_context(&self) -> NodeContext {
        NodeContext {
            fleet: self.fleet.to_string(),
            id: self.node_id.clone(),
            address: self.haproxy.address,
            zone: self.zone.clone(),
            certificate_dir: self.haproxy.certificate_dir.display().to_string(),
        }
    }

    /// Where the agent keeps the certificate and key that it has made itself, and an issuer of the fleet until that is stored.
    pub fn identity_directory(&self) -> PathBuf {
        self.data_dir.join("identity")
    }

    /// What the rules between keys forbid.
    fn check(&mut self) -> Vec<String> {
        let mut faults = Vec::new();
        if self.port == 0 {
            faults.push("port: 0 is not allowed; use a port from 1 to 65535".into());
        }
        let mut told = [
            ("address", self.address),
            ("haproxy.address", self.haproxy.address),
        ]
        .into_iter();
        if let Some((key, address)) = told.find(|(_, address)| address.is_unspecified()) {
            faults.push(format!(
                "{key}: {address} is not a routable address"
            ));
        }
        let interval = self.gossip_interval;
        if interval < MIN_GOSSIP_INTERVAL || interval > MAX_GOSSIP_INTERVAL {
            faults.push(format!(
                "gossip_interval: {interval} is not allowed; use {MIN_GOSSIP_INTERVAL} to {MAX_GOSSIP_INTERVAL}"
            ));
        }
        self.haproxy.check(&mut faults);
        self.addresses.check(&mut faults);
        faults.extend(self.docker.engine().err());
        self.issuer.check(self.port, &mut faults);
        if let Some(lb_agent) = &self.lb_agent {
            lb_agent.check(self.witness, &mut faults);
        }
        if let Some(elb) = &self.elb {
            elb.check(&mut faults);
        }
        self.http.iter().for_each(|http| http.check(&mut faults));
        self.statsd
            .iter()
            .for_each(|statsd| statsd.check(&mut faults));
        self.traces
            .iter()
            .for_each(|traces| traces.check(&mut faults));
        self.audit.check(&mut faults);
        self.limits.check(&mut faults);
        self.dns_keys = dns_keys::read(&self.dns_keys_section, &mut faults);
        faults
    }
}

/// `given` with the defaults that depend on the machine, or on other keys.
fn with_dependent_defaults(given: Figment) -> Figment {
    let host = rustix::system::uname();
    let data_dir = given.extract_inner("data_dir");
    let data_dir: PathBuf = data_dir.unwrap_or_else(|_| "/var/lib/hafleet".into());
    // An agent without an address is refused for that.
    let address = given.extract_inner("address");
    let address: IpAddr = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    given
        .join(Serialized::default(
            "node_id",
            host.nodename().to_string_lossy(),
        ))
        .join(Serialized::default("listen", address))
        .join(Serialized::default("haproxy.address", address))
        .join(Serialized::default(
            "haproxy.runtime_dir",
            data_dir.join("run"),
        ))
        .join(Serialized::default(
            "secrets.key_file",
            data_dir.join("node.key"),
        ))
        .join(Serialized::default("data_dir", data_dir))
}

/// Reads places, each `HOST:PORT` or a host alone, which gets the port `DEFAULT`.
fn with_ports<'de, D: Deserializer<'de>, const DEFAULT: u16>(
    from: D,
) -> Result<Vec<String>, D::Error> {
    let places = Vec::<String>::deserialize(from)?.into_iter();
    let places = places.map(|place| {
        with_port(&place, DEFAULT).ok_or_else(|| {
            D::Error::custom(format_args!(
                "{place:?} is not an address; use HOST or HOST:PORT"
            ))
        })
    });
    places.collect()
}

/// `HOST:PORT` of what may lack the port.
fn with_port(seed: &str, default: u16) -> Option<String> {
    let (host, port) = match seed.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, port.parse().ok()?)
        }
        Some(_) if seed.parse::<std::net::Ipv6Addr>().is_ok() => {
            return Some(format!("[{seed}]:{default}"));
        }
        Some(_) => return None,
        None => (seed, default),
    };
    let is_host = !host.is_empty()
        && host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.[]:".contains(c));
    (is_host && port != 0).then(|| format!("{host}:{port}"))
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "config_files_tests.rs"]
mod files_tests;
