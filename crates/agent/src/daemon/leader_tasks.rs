//! Starts the control loops that are active only while this node is the leader.

use std::sync::Arc;

use hafleet_aws::Ec2Factory;
use hafleet_controllers::access_probe::AccessLoop;
use hafleet_controllers::certificates::acme;
use hafleet_controllers::certificates::acme::controller::AcmeController;
use hafleet_controllers::discovery::containers::ContainersLoop;
use hafleet_controllers::discovery::controller::DiscoveryController;
use hafleet_controllers::discovery::launcher::Launcher;
use hafleet_controllers::dns::controller::DnsController;
use hafleet_controllers::fitness::features::FeatureCheck;
use hafleet_controllers::fitness::resources::RequiredResources;
use hafleet_controllers::fitness::{self, Fitness, FitnessLoop, HostCheck};
use hafleet_controllers::members::controller::MembersController;
use hafleet_controllers::overrides::expiry::{self, ExpiryController};
use hafleet_controllers::virtual_ip::elastic;
use hafleet_controllers::virtual_ip::elastic::controller::ElasticIpController;
use hafleet_controllers::{discovery, dns, members};
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::zones::Providers;
use hafleet_dns::{Budget, ZoneLookup};
use hafleet_model::spec::Publication;
use hafleet_state::{Features, LeaderLoop, reconcile};
use tokio_util::sync::CancellationToken;

use super::tasks::Tasks;
use crate::api::AdminApi;
use crate::config::Config;

/// Starts the leader's controllers. Only the rollout controller starts later, with the listeners.
pub(super) fn spawn_leader_tasks(
    tasks: &mut Tasks,
    config: &Config,
    features: Features,
    api: &AdminApi,
    stop: &CancellationToken,
) {
    let (fleet, renderer, ec2) = (&api.fleet, &api.local.renderer, features.ec2_factory());
    let fitness = Fitness::default();
    tasks.spawn(
        "discovery",
        run_discovery(config, api, ec2, &fitness, stop.clone()),
    );
    let budget = Budget::new(Publication::default().requests_per_second);
    let route53 = Route53::new(Route53Settings::default(), budget.clone());
    let zones: Arc<dyn ZoneLookup> = Arc::new(Providers::new(route53, config.dns_keys.clone()));
    let dns_controller = DnsController::new(
        renderer.clone(),
        api.dns.clone(),
        fitness.clone(),
        Arc::clone(&api.credentials),
        Arc::clone(&zones),
        budget,
    );
    let leases = dns_controller.leases_held();
    tasks.reconcile(
        LeaderLoop::new(fleet, dns_controller),
        dns::controller::SCHEDULE,
    );
    let elastic_ips = ElasticIpController::new(renderer.clone(), fitness.clone(), ec2, leases);
    tasks.reconcile(
        LeaderLoop::new(fleet, elastic_ips),
        elastic::controller::SCHEDULE,
    );
    let (writer, handle) = (api.certificates.clone(), api.acme.clone());
    let acme_controller = AcmeController::new(writer, handle, &api.credentials, Arc::clone(&zones));
    tasks.reconcile(
        LeaderLoop::new(fleet, acme_controller),
        acme::controller::SCHEDULE,
    );
    let expiry = ExpiryController::new(fleet);
    tasks.reconcile(LeaderLoop::new(fleet, expiry), expiry::SCHEDULE);
    let members = MembersController::new(fleet, config.member_retention(), ec2);
    tasks.reconcile(
        LeaderLoop::new(fleet, members),
        members::controller::SCHEDULE,
    );
    let host_check = HostCheck {
        pending_check: None,
        data_dir: config.data_dir.clone(),
        credentials: Arc::clone(&api.credentials),
    };
    let features = FeatureCheck::new(features, fleet.clone());
    let (cluster, required) = (&fleet.cluster, RequiredResources::new(fleet.clone()));
    let access = AccessLoop::new(cluster.clone(), &fitness, required.clone(), ec2, zones);
    tasks.reconcile(access, fitness::SCHEDULE);
    let fitness = FitnessLoop::new(cluster.clone(), &fitness, host_check, features, required);
    tasks.reconcile(fitness, fitness::SCHEDULE);
}

/// Runs the discovery controller, and the reporter of this node's containers if it has a Docker engine.
fn run_discovery(
    config: &Config,
    api: &AdminApi,
    ec2: Ec2Factory,
    fitness: &Fitness,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let (fleet, handle) = (&api.fleet, &api.discovery);
    let launcher = Arc::new(Launcher::new(
        ec2,
        config.etcd.clone(),
        fleet.secrets.clone(),
    ));
    let writer = api.certificates.clone();
    let sources = DiscoveryController::new(writer, handle.clone(), fitness.clone(), launcher);
    let sources = LeaderLoop::new(fleet, sources);
    let sources = reconcile::run(sources, discovery::controller::SCHEDULE, stop.clone());
    let containers = config.docker.engine().ok().flatten().map(|engine| {
        let containers = ContainersLoop::new(fleet, handle.clone(), engine);
        reconcile::run(containers, discovery::containers::SCHEDULE, stop)
    });
    async move {
        match containers {
            Some(containers) => drop(tokio::join!(sources, containers)),
            None => sources.await,
        }
    }
}
