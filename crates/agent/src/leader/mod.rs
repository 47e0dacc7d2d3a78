//! What runs only where this node leads. Every node has it ready; on the others it rests.
//!
//! - [`discovery`]: asks the sources of servers, and writes what they come to.
//! - [`dns`]: keeps names in DNS equal to the nodes in service.
//! - [`elastic`]: keeps Elastic IPs at nodes in service.
//! - [`members`]: removes nodes that are gone for good.
//! - [`overrides`]: changes what operators did by hand, and ends what is over.
//! - [`acme`]: orders the certificates that the spec wants from issuers, and renews them.
//! - [`certificates`]: changes the fleet's certificates. [`written`]: what any write came to.
//! - [`rollout`]: watches nodes that try a spec, and takes it back where it does harm.
//! - [`fitness`]: whether this node can do all of this; one that cannot yields.
//! - [`troubles`]: tells everybody of names and sources that are not as the spec wants.

pub(crate) mod acme;
pub(crate) mod certificates;
pub(crate) mod discovery;
pub(crate) mod dns;
pub(crate) mod edit;
mod elastic;
pub(crate) mod fitness;
pub(crate) mod handle;
pub(crate) mod members;
pub(crate) mod overrides;
pub(crate) mod rollout;
mod troubles;
pub(crate) mod written;

use std::sync::Arc;

use hafleet_cluster::{Role, View};
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::zones::Providers;
use hafleet_dns::{Budget, Zones};
use hafleet_identity::Credentials;
use hafleet_model::Term;
use hafleet_model::spec::Publication;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::daemon::tasks::Tasks;
use crate::features::Features;
use crate::reconcile;
use acme::{AcmeHandle, AcmeLoop};
use certificates::CertificateWriter;
use discovery::{ContainersLoop, DiscoveryHandle, DiscoveryLoop, Launcher};
use dns::{DnsHandle, PublicationLoop};
use elastic::ElasticLoop;
use fitness::{AccessLoop, FeatureCheck, Fitness, FitnessLoop, Machine, RequiredResources};
use members::MembersLoop;
use overrides::expiry::{self, ExpiryLoop};

/// What the loops need that every node has ready for when it leads.
pub(crate) struct LeadersWork<'a> {
    pub(crate) config: &'a Config,
    pub(crate) features: Features,
    pub(crate) certificates: &'a CertificateWriter,
    pub(crate) discovery: &'a DiscoveryHandle,
    pub(crate) dns: &'a DnsHandle,
    pub(crate) acme: &'a AcmeHandle,
    pub(crate) credentials: &'a Arc<Credentials>,
}

impl LeadersWork<'_> {
    /// Starts them.
    pub(crate) fn spawn(&self, tasks: &mut Tasks, stop: &CancellationToken) {
        let node = || self.config.node_id.clone();
        let cluster = &self.certificates.cluster;
        let overrides = &self.certificates.documents.overrides;
        let ec2 = self.features.connect_ec2();
        let fitness = Fitness::default();
        tasks.spawn("discovery", self.discover(&fitness, stop.clone()));
        let budget = Budget::new(Publication::default().requests_per_second);
        let route53 = Route53::new(Route53Settings::default(), budget.clone());
        let zones: Arc<dyn Zones> = Arc::new(Providers::new(route53, self.config.dns_keys.clone()));
        let publication = self.publication(&fitness, (Arc::clone(&zones), budget));
        let leases = publication.leases_held();
        tasks.reconcile(publication, dns::PACE);
        let addresses = ElasticLoop::new(self.certificates.clone(), fitness.clone(), ec2, leases);
        tasks.reconcile(addresses, elastic::PACE);
        let orders = AcmeLoop::new(
            self.config.fleet.clone(),
            self.certificates.clone(),
            self.acme.clone(),
            self.credentials,
            Arc::clone(&zones),
        );
        tasks.reconcile(orders, acme::PACE);
        let expiry = ExpiryLoop::new(node(), cluster, overrides.clone());
        tasks.reconcile(expiry, expiry::PACE);
        let retention = self.config.member_retention();
        let members = MembersLoop::new(node(), cluster, overrides.clone(), retention, ec2);
        tasks.reconcile(members, members::PACE);
        let machine = Machine {
            looking: None,
            data: self.config.data_dir.clone(),
            credentials: Arc::clone(self.credentials),
        };
        let features = FeatureCheck::new(self.features, self.certificates.documents.clone());
        let required = RequiredResources::new(
            self.config.fleet.clone(),
            self.certificates.documents.clone(),
        );
        let access = AccessLoop::new(cluster.clone(), &fitness, required.clone(), ec2, zones);
        tasks.reconcile(access, fitness::PACE);
        let fitness = FitnessLoop::new(cluster.clone(), &fitness, machine, features, required);
        tasks.reconcile(fitness, fitness::PACE);
    }

    /// Runs what asks for servers: the leader's sources, and this node's own containers.
    fn discover(
        &self,
        fitness: &Fitness,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let config = self.config;
        let certificates = &self.certificates.documents.certificates;
        let ec2 = self.features.connect_ec2();
        let launcher = Launcher::new(ec2, config.etcd.clone(), certificates.clone());
        let leading = DiscoveryLoop::new(
            (config.fleet.clone(), config.node_id.clone()),
            self.certificates.clone(),
            self.discovery.clone(),
            fitness.clone(),
            Arc::new(launcher),
        );
        let leading = reconcile::run(leading, discovery::PACE, stop.clone());
        let containers = config.docker.engine().ok().flatten().map(|engine| {
            let (node, cluster) = (config.node_id.clone(), self.certificates.cluster.clone());
            let containers = ContainersLoop::new(node, cluster, self.discovery.clone(), engine);
            reconcile::run(containers, discovery::CONTAINERS_PACE, stop)
        });
        async move {
            match containers {
                Some(containers) => drop(tokio::join!(leading, containers)),
                None => leading.await,
            }
        }
    }

    /// What keeps names in DNS equal to the nodes in service.
    fn publication(&self, fitness: &Fitness, zones: (Arc<dyn Zones>, Budget)) -> PublicationLoop {
        let config = self.config;
        PublicationLoop::new(
            (config.fleet.clone(), config.node_id.clone()),
            self.certificates.clone(),
            self.dns.clone(),
            fitness.clone(),
            Arc::clone(self.credentials),
            zones,
        )
    }
}

/// The term that this node leads; none where it does not.
fn term_led(view: &View) -> Option<Term> {
    match view.leadership.role {
        Role::Leader(term) => Some(term),
        Role::Follower(..) | Role::Settling { .. } | Role::Unfit { .. } => None,
    }
}
