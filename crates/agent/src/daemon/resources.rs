//! What an agent needs to take part in its fleet, all that may be missing for a while: certificates, its ports, the store; and
//! the cluster that it joins with them.

use std::sync::Arc;

use hafleet_cluster::{Cluster, ClusterConfig, PeerServer, Store, find_twin};
use hafleet_dataplane::LocalConfigStore;
use hafleet_gateways::{elb, lb_agent};
use hafleet_identity::{Credentials, Identity, certificate};
use hafleet_model::{DocumentKind, Secrets, with_causes};
use hafleet_state::Vault;
use tokio::net::TcpListener;

use super::error::AgentError;
use super::settings::{cluster_config, listen};
use crate::audit::AuditLog;
use crate::config::{Config, HttpConfig};
use crate::host::metadata::{self, AddressesLoop, InstanceLoop};
use crate::ports::{Port, Ports};
use crate::trust::issuer;
use crate::trust::joins::{self, Issuing};
use crate::trust::node_certificate::{self, OwnCertificateError};
use crate::trust::revocations::RevocationStore;
use crate::trust::tokens::Tokens;

/// All of it, opened.
pub(crate) struct Parts {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) revocations: RevocationStore,
    pub(crate) listener: TcpListener,
    pub(crate) callers: Option<(lb_agent::Settings, Port)>,
    pub(crate) elb: Option<(elb::Settings, Port)>,
    pub(crate) http: Option<(HttpConfig, Port)>,
    /// The tokens of new nodes, and the port where they ask.
    pub(crate) joins: (Tokens, Port),
    pub(crate) ports: Ports,
    pub(crate) own: LocalConfigStore,
    pub(crate) audit: AuditLog,
    pub(crate) vault: Vault,
    pub(crate) cluster: Cluster,
    pub(crate) peers: PeerServer,
    pub(crate) addresses: AddressesLoop,
    pub(crate) instance: InstanceLoop,
}

impl Parts {
    /// Opens all of it and joins the cluster, or does neither: the store comes last, which takes longest.
    ///
    /// # Errors
    /// What is missing.
    pub(crate) async fn open(config: &Config) -> Result<Self, AgentError> {
        let credentials = Arc::new(own_credentials(config)?);
        let revocations = open_revocations(config, &credentials)?;
        let remembered = config.data_dir.join("address");
        let twin = find_twin(&credentials, config.address(), &config.seeds, &remembered).await;
        if let Some(address) = twin {
            return Err(AgentError::Twin {
                node: config.node_id.clone(),
                address,
                own: config.address(),
            });
        }
        let listener = listen(config.listen())?;
        let ports = Ports::default();
        let callers = callers_of_lb_agent(config, &credentials, &ports)?;
        let elb = config.elb.as_ref();
        let elb = elb.map(|elb| (elb.clone(), ports.port("elb.listen", elb.listen)));
        let http = config.http.as_ref();
        let http = http.map(|http| (http.clone(), ports.port("http.listen", http.listen)));
        let joins = open_joins(config, &credentials, &ports)?;
        let own = own_configuration(config)?;
        let audit = AuditLog::open(config.node_id.clone(), &config.audit)
            .map_err(|source| AgentError::Audit { source })?;
        let vault = open_vault(config)?;
        let store = open_store(config)?;

        let sources = config.addresses();
        let addresses = metadata::addresses_at_start(&sources).await;
        let instance = metadata::instance_at_start(config.instance.as_ref()).await;
        let cluster_config = ClusterConfig {
            addresses: addresses.clone(),
            instance: instance.clone(),
            sealing_key: Some(vault.recipient().to_string()),
            key_shares: Some(Arc::new(vault.clone())),
            ..cluster_config(config)
        };
        let joined = Cluster::start(cluster_config, store, Arc::clone(&credentials));
        let (cluster, peers) = joined.await?;
        Ok(Self {
            credentials,
            revocations,
            listener,
            callers,
            elb,
            http,
            joins,
            ports,
            own,
            audit,
            vault,
            peers,
            addresses: AddressesLoop {
                sources,
                known: addresses,
                cluster: cluster.clone(),
            },
            instance: InstanceLoop {
                source: config.instance.clone(),
                known: instance,
                cluster: cluster.clone(),
            },
            cluster,
        })
    }
}

/// This node's certificate. One that has ended since the agent ran last is renewed by the fleet's issuer, which is among the
/// secrets that this node has stored.
fn own_credentials(config: &Config) -> Result<Credentials, AgentError> {
    let error = match node_certificate::load(config) {
        Err(error) if error.has_ended() => error,
        loaded => return Ok(loaded?),
    };
    let renew = || -> Result<Credentials, String> {
        let certificate = node_certificate::files(config).certificate;
        let before = std::fs::read_to_string(certificate).map_err(|error| error.to_string())?;
        let before = certificate::describe(&before).map_err(|error| error.to_string())?;
        let own = Identity::node(config.fleet.clone(), config.node_id.clone());
        if before.identity.as_ref() != Some(&own) {
            return Err("the certificate belongs to another node".to_owned());
        }
        let mut why = "the fleet had no intermediate CA when this node was last connected".to_owned();
        for issuer in issuer::all(config, &stored_secrets(config)?) {
            issuer::certify_own(config, &issuer, &before)?;
            match node_certificate::load(config) {
                Ok(credentials) => return Ok(credentials),
                Err(error) => why = with_causes(&error),
            }
        }
        Err(why)
    };
    match renew() {
        Ok(credentials) => {
            let until = credentials.facts().not_after;
            tracing::info!(%until, "renewed this node's expired certificate");
            Ok(credentials)
        }
        Err(why) => Err(OwnCertificateError::NotRenewed {
            error: Box::new(error),
            why,
        })?,
    }
}

/// The fleet's secrets as this node has stored them.
fn stored_secrets(config: &Config) -> Result<Secrets, String> {
    let store = open_store(config).map_err(|error| with_causes(&error))?;
    let newest = store.newest(DocumentKind::Secrets);
    let newest = newest.map_err(|error| with_causes(&error))?;
    let vault = open_vault(config).map_err(|error| with_causes(&error))?;
    let secrets = vault.read(newest.as_ref());
    secrets.map_err(|error| with_causes(&error))
}

/// What this node must not forget.
pub(crate) fn open_store(config: &Config) -> Result<Arc<Store>, AgentError> {
    Ok(Store::open(config.data_dir.join("state.redb"))?)
}

/// What opens the fleet's secrets.
pub(crate) fn open_vault(config: &Config) -> Result<Vault, AgentError> {
    let keyring = config.data_dir.join("fleet-keys.json");
    let (node, fleet) = (config.node_id.clone(), config.fleet.clone());
    Ok(Vault::open(node, fleet, &config.secrets.key_file, keyring)?)
}

/// The listener for callers of lb-agent, if the agent's file has one.
fn callers_of_lb_agent(
    config: &Config,
    credentials: &Credentials,
    ports: &Ports,
) -> Result<Option<(lb_agent::Settings, Port)>, AgentError> {
    let Some(lb_agent) = &config.lb_agent else {
        return Ok(None);
    };
    let (unreadable, uncounted) = lb_agent.problems(credentials);
    if !unreadable.is_empty() {
        return Err(AgentError::LbAgent(unreadable.join("; ")));
    }
    for problem in uncounted {
        tracing::warn!(problem, "an lb_agent certificate is invalid");
    }
    let port = ports.port("lb_agent.listen", lb_agent.listen);
    Ok(Some((lb_agent.clone(), port)))
}

/// What this node alone has in place of the fleet's spec.
pub(super) fn own_configuration(config: &Config) -> Result<LocalConfigStore, AgentError> {
    let path = config.data_dir.join("own-configuration.json");
    LocalConfigStore::open(path.clone()).map_err(|source| AgentError::OwnConfiguration {
        path: path.display().to_string(),
        source,
    })
}

fn open_revocations(
    config: &Config,
    credentials: &Arc<Credentials>,
) -> Result<RevocationStore, AgentError> {
    let path = config.data_dir.join("revocations");
    let beside = config.tls.revocations();
    let opened = RevocationStore::open(Arc::clone(credentials), path.clone(), &beside);
    opened.map_err(|source| AgentError::Directory {
        path: path.display().to_string(),
        source,
    })
}

/// What new nodes need here: always open is the port of an issuer that this node alone has.
fn open_joins(
    config: &Config,
    credentials: &Credentials,
    ports: &Ports,
) -> Result<(Tokens, Port), AgentError> {
    if let Some(own) = config.issuer.own() {
        joins::issuer(&config.fleet, own, credentials).map_err(AgentError::Issuer)?;
    }
    let tokens = Issuing::tokens_in(&config.data_dir);
    let tokens = Tokens::open(tokens.clone()).map_err(|error| {
        let file = tokens.display();
        AgentError::Issuer(format!(
            "{file}: {error}; remove the file, which invalidates its join tokens"
        ))
    })?;
    Ok((tokens, ports.port("issuer.port", config.issuer_listen())))
}
