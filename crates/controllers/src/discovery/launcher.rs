//! Creates discovery sources with the connection settings from the agent configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use hafleet_aws::{Ec2Api, Ec2Factory, Ec2Settings};
use hafleet_discovery::dns::DnsSource;
use hafleet_discovery::ec2::Ec2Source;
use hafleet_discovery::etcd::{Etcd, EtcdSettings};
use hafleet_discovery::file::FileSource;
use hafleet_discovery::kubernetes::{KUBERNETES_DISABLED, KubernetesApi};
use hafleet_discovery::services::CertificateStore;
use hafleet_discovery::{Query, Source, SourceError, SourceFactory, SourceSettings};
use hafleet_identity::Bundle;
use hafleet_model::RevisionId;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_state::SecretStore;
use parking_lot::Mutex;

/// The factory for discovery sources, which holds the clients that they share.
pub struct Launcher {
    ec2: Arc<dyn Ec2Api>,
    /// `None` in a binary without the `kubernetes` feature.
    kubernetes: Option<Arc<dyn KubernetesApi>>,
    etcd: Etcd,
    certificates: Arc<FleetCertificates>,
}

impl Launcher {
    pub fn new(
        ec2: Ec2Factory,
        kubernetes: Option<Arc<dyn KubernetesApi>>,
        etcd: EtcdSettings,
        certificates: SecretStore,
    ) -> Self {
        Self {
            ec2: ec2(Ec2Settings::default()),
            kubernetes,
            etcd: Etcd::new(etcd),
            certificates: Arc::new(FleetCertificates::new(certificates)),
        }
    }
}

impl SourceFactory for Launcher {
    fn create_source(
        &self,
        query: &Query,
        settings: SourceSettings,
    ) -> Result<Box<dyn Source>, SourceError> {
        Ok(match query {
            Query::Ec2(query) => {
                let client = Arc::clone(&self.ec2);
                Box::new(Ec2Source::new(client, query.clone(), settings))
            }
            Query::Dns(query) => Box::new(DnsSource::new(query.clone(), settings)),
            Query::Etcd(query) => self.etcd.servers(query, settings),
            Query::Services(query) => {
                let certificates = Arc::clone(&self.certificates);
                self.etcd.services(query, settings, certificates)
            }
            Query::File(path) => Box::new(FileSource::new(path, settings)),
            Query::Kubernetes(query) => {
                let disabled = || SourceError::unconfigured("Kubernetes", KUBERNETES_DISABLED);
                let client = self.kubernetes.as_ref().ok_or_else(disabled)?;
                client.source(query.clone(), settings)
            }
            Query::Docker => {
                return Err(SourceError::Unconfigured {
                    what: query.to_string(),
                    reason:
                        "every node reports its own containers, so the leader does not poll Docker"
                            .to_owned(),
                });
            }
        })
    }
}

/// Gives sources access to the fleet's certificates.
struct FleetCertificates {
    secrets: SecretStore,
    cached_names: Mutex<CachedNames>,
}

#[derive(Default)]
struct CachedNames {
    revision_id: Option<RevisionId>,
    names: BTreeSet<CertificateName>,
}

impl FleetCertificates {
    fn new(secrets: SecretStore) -> Self {
        Self {
            secrets,
            cached_names: Mutex::default(),
        }
    }
}

impl fmt::Debug for FleetCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FleetCertificates").finish_non_exhaustive()
    }
}

impl CertificateStore for FleetCertificates {
    fn validate(&self, pem: &Confidential) -> Result<Confidential, String> {
        let bundle = Bundle::read([pem.expose()]).map_err(|error| error.to_string())?;
        let validity = bundle.check_validity(jiff::Timestamp::now());
        validity.map_err(|error| error.to_string())?;
        Ok(bundle.pem().clone())
    }

    fn contains(&self, name: &CertificateName) -> bool {
        let mut cached = self.cached_names.lock();
        let document = self.secrets.document();
        let revision_id = document.as_ref().map(|document| document.revision_id());
        if cached.revision_id != revision_id {
            let Ok(secrets) = self.secrets.vault.read(document.as_deref()) else {
                return false;
            };
            cached.revision_id = revision_id;
            cached.names = secrets.iter().map(|(name, _)| name.clone()).collect();
        }
        cached.names.contains(name)
    }
}
