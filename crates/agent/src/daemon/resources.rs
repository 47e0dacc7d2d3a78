//! Opens the resources that an agent needs to join its fleet, such as certificates, ports and the store, and starts the
//! cluster layer. Any resource may be temporarily unavailable.

use std::sync::Arc;

use hafleet_cluster::{Cluster, ClusterConfig, PeerServer, Store, find_duplicate_node};
use hafleet_dataplane::LocalConfigStore;
use hafleet_gateways::{elb, lb_agent};
use hafleet_identity::{Credentials, Identity, certificate};
use hafleet_model::{DocumentKind, Secrets, with_causes};
use hafleet_state::Vault;
use tokio::net::TcpListener;

use super::error::AgentError;
use super::fleet_record::{FleetRecord, FleetRecordLoop};
use super::settings::{cluster_config, listen};
use crate::audit::AuditLog;
use crate::config::{Config, HttpConfig};
use crate::host::metadata::{self, AddressesLoop, InstanceLoop};
use crate::ports::{Port, Ports};
use crate::trust::intermediate_ca;
use crate::trust::joins::{self, Enrollment};
use crate::trust::node_certificate::{self, NodeCertificateError};
use crate::trust::revocations::RevocationStore;
use crate::trust::tokens::TokenStore;

/// The open resources of an agent that is ready to start its components. A [`Port`] is not necessarily bound yet.
pub(crate) struct AgentResources {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) revocations: RevocationStore,
    pub(crate) grpc_listener: TcpListener,
    pub(crate) lb_agent: Option<(lb_agent::Settings, Port)>,
    pub(crate) elb: Option<(elb::Settings, Port)>,
    pub(crate) http: Option<(HttpConfig, Port)>,
    /// The join tokens, and the port on which new nodes redeem them.
    pub(crate) joins: (TokenStore, Port),
    /// Collects the bind errors of each [`Port`] above.
    pub(crate) ports: Ports,
    pub(crate) local_config: LocalConfigStore,
    pub(crate) audit: AuditLog,
    /// This node's keys, which encrypt and decrypt the secrets document.
    pub(crate) vault: Vault,
    pub(crate) cluster: Cluster,
    pub(crate) peers: PeerServer,
    /// Keeps the node's reported addresses in sync with the EC2 instance metadata.
    pub(crate) addresses_loop: AddressesLoop,
    /// Retries the lookup of this node's EC2 instance, if the lookup failed at startup.
    pub(crate) instance_loop: InstanceLoop,
    pub(crate) fleet_record_loop: FleetRecordLoop,
}

impl AgentResources {
    /// Opens all resources and joins the cluster. The store is opened last, because that takes longest.
    ///
    /// # Errors
    /// Returns the first failure, and releases everything opened before it.
    pub(crate) async fn open(config: &Config) -> Result<Self, AgentError> {
        let credentials = Arc::new(load_or_renew_credentials(config)?);
        let revocations = open_revocations(config, &credentials)?;
        // Refuse to start if another machine is already running with this node's ID.
        let address_file = config.data_dir.join("address");
        let duplicate =
            find_duplicate_node(&credentials, config.address(), &config.seeds, &address_file).await;
        if let Some(address) = duplicate {
            return Err(AgentError::DuplicateNode {
                node: config.node_id.clone(),
                address,
                own: config.address(),
            });
        }
        let grpc_listener = listen(config.listen())?;
        let ports = Ports::default();
        let lb_agent = open_lb_agent(config, &credentials, &ports)?;
        let elb = config.elb.as_ref();
        let elb = elb.map(|elb| (elb.clone(), ports.port("elb.listen", elb.listen)));
        let http = config.http.as_ref();
        let http = http.map(|http| (http.clone(), ports.port("http.listen", http.listen)));
        let joins = open_joins(config, &credentials, &ports)?;
        let local_config = open_local_config(config)?;
        let audit = AuditLog::open(config.node_id.clone(), &config.audit)
            .map_err(|source| AgentError::Audit { source })?;
        let vault = open_vault(config)?;
        let store = open_store(config)?;

        let address_sources = config.addresses();
        let addresses = metadata::addresses_at_start(&address_sources).await;
        let instance = metadata::instance_at_start(config.instance.as_ref()).await;
        let record = FleetRecord::beside(&config.data_dir);
        let recorded_fleet_id = record.read(&config.fleet);
        let cluster_config = ClusterConfig {
            recorded_fleet_id,
            addresses: addresses.clone(),
            instance: instance.clone(),
            // The public key with which peers encrypt secrets for this node.
            sealing_key: Some(vault.recipient().to_string()),
            key_provider: Some(Arc::new(vault.clone())),
            ..cluster_config(config)
        };
        let starting = Cluster::start(cluster_config, store, Arc::clone(&credentials));
        let (cluster, peers) = starting.await?;
        Ok(Self {
            credentials,
            revocations,
            grpc_listener,
            lb_agent,
            elb,
            http,
            joins,
            ports,
            local_config,
            audit,
            vault,
            peers,
            addresses_loop: AddressesLoop {
                sources: address_sources,
                known: addresses,
                cluster: cluster.clone(),
            },
            instance_loop: InstanceLoop {
                source: config.instance.clone(),
                known: instance,
                cluster: cluster.clone(),
            },
            fleet_record_loop: FleetRecordLoop {
                record,
                fleet: config.fleet.clone(),
                cluster: cluster.clone(),
                was_recorded: recorded_fleet_id.is_some(),
            },
            cluster,
        })
    }
}

/// Loads the node certificate. If it has expired, renews it offline with an intermediate CA that this node stores.
fn load_or_renew_credentials(config: &Config) -> Result<Credentials, AgentError> {
    let load_error = match node_certificate::load(config) {
        Err(error) if error.is_fixed_by_renewal() => error,
        loaded => return Ok(loaded?),
    };
    match renew_locally(config) {
        Ok(credentials) => {
            let until = credentials.certificate_details().not_after;
            tracing::info!(%until, "renewed this node's expired certificate");
            Ok(credentials)
        }
        Err(reason) => Err(NodeCertificateError::NotRenewed {
            error: Box::new(load_error),
            reason,
        })?,
    }
}

/// Tries each available intermediate CA in turn, until one issues a node certificate that loads successfully.
fn renew_locally(config: &Config) -> Result<Credentials, String> {
    let path = node_certificate::current_files(config).certificate;
    let pem = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let expired = certificate::parse_pem(&pem).map_err(|error| error.to_string())?;
    let identity = Identity::node(config.fleet.clone(), config.node_id.clone());
    if expired.identity.as_ref() != Some(&identity) {
        return Err("the certificate belongs to another node".to_owned());
    }
    let mut last_failure =
        "the fleet had no intermediate CA when this node was last connected".to_owned();
    for ca in intermediate_ca::candidates(config, &stored_secrets(config)?) {
        intermediate_ca::renew_node_certificate(config, &ca, &expired)?;
        match node_certificate::load(config) {
            Ok(credentials) => return Ok(credentials),
            Err(error) => last_failure = with_causes(&error),
        }
    }
    Err(last_failure)
}

/// Decrypts the newest secrets document in this node's store, without contacting the fleet.
fn stored_secrets(config: &Config) -> Result<Secrets, String> {
    let store = open_store(config).map_err(|error| with_causes(&error))?;
    let newest = store.newest(DocumentKind::Secrets);
    let newest = newest.map_err(|error| with_causes(&error))?;
    let vault = open_vault(config).map_err(|error| with_causes(&error))?;
    let secrets = vault.read(newest.as_ref());
    secrets.map_err(|error| with_causes(&error))
}

pub(crate) fn open_store(config: &Config) -> Result<Arc<Store>, AgentError> {
    Ok(Store::open(config.data_dir.join("state.redb"))?)
}

pub(crate) fn open_vault(config: &Config) -> Result<Vault, AgentError> {
    let keyring = config.data_dir.join("fleet-keys.json");
    let (node, fleet) = (config.node_id.clone(), config.fleet.clone());
    Ok(Vault::open(node, fleet, &config.secrets.key_file, keyring)?)
}

/// Checks the files that the `[lb_agent]` section refers to. Returns the section and its port, if it is configured.
fn open_lb_agent(
    config: &Config,
    credentials: &Credentials,
    ports: &Ports,
) -> Result<Option<(lb_agent::Settings, Port)>, AgentError> {
    let Some(lb_agent) = &config.lb_agent else {
        return Ok(None);
    };
    let (token_errors, certificate_errors) = lb_agent.check_files(credentials);
    if !token_errors.is_empty() {
        return Err(AgentError::LbAgent(token_errors.join("; ")));
    }
    // An invalid certificate causes only a warning. A certificate can also expire while the agent runs, so the agent
    // has to tolerate that state anyway.
    for problem in certificate_errors {
        tracing::warn!(problem, "an lb_agent certificate is invalid");
    }
    let port = ports.port("lb_agent.listen", lb_agent.listen);
    Ok(Some((lb_agent.clone(), port)))
}

/// Opens the file for the *local configuration*. If a node has a local configuration, the node runs that configuration
/// instead of the fleet's spec.
pub(super) fn open_local_config(config: &Config) -> Result<LocalConfigStore, AgentError> {
    let path = config.data_dir.join("own-configuration.json");
    LocalConfigStore::open(path.clone()).map_err(|source| AgentError::LocalConfig {
        path: path.display().to_string(),
        source,
    })
}

fn open_revocations(
    config: &Config,
    credentials: &Arc<Credentials>,
) -> Result<RevocationStore, AgentError> {
    let path = config.data_dir.join("revocations");
    let configured_revocation_lists = config.tls.revocations();
    let opened = RevocationStore::open(
        Arc::clone(credentials),
        path.clone(),
        &configured_revocation_lists,
    );
    opened.map_err(|source| AgentError::Directory {
        path: path.display().to_string(),
        source,
    })
}

/// Opens the join tokens and the port on which new nodes join. Also validates this node's own intermediate CA, if any.
///
/// The `[issuer]` section of `agent.toml` configures both that port and that CA. `AgentError::Issuer` is named after
/// the section.
fn open_joins(
    config: &Config,
    credentials: &Credentials,
    ports: &Ports,
) -> Result<(TokenStore, Port), AgentError> {
    if let Some(ca_files) = config.issuer.local_ca_files() {
        // The CA is loaded only to fail early if its files are invalid.
        joins::load_node_ca(&config.fleet, ca_files, credentials).map_err(AgentError::Issuer)?;
    }
    let path = Enrollment::tokens_path(&config.data_dir);
    let tokens = TokenStore::open(path.clone()).map_err(|error| {
        let file = path.display();
        AgentError::Issuer(format!(
            "{file}: {error}; remove the file, which invalidates its join tokens"
        ))
    })?;
    Ok((tokens, ports.port("issuer.port", config.issuer_listen())))
}
