//! Starts the control loops that are active only while this node is the leader.

use std::sync::Arc;

use hafleet_controllers::access_probe::AccessLoop;
use hafleet_controllers::certificates::acme;
use hafleet_controllers::certificates::acme::controller::AcmeController;
use hafleet_controllers::discovery::cluster_check::{self, ClusterCheckLoop};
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

/// Starts the leader's controllers, except the rollout controller, which starts later. Also starts the *fitness*
/// checks, which run on every node and test whether the node could do the leader's work.
pub(super) fn spawn_leader_tasks(
    tasks: &mut Tasks,
    config: &Config,
    features: Features,
    api: &AdminApi,
    stop: &CancellationToken,
) {
    let fleet = &api.fleet;
    let renderer = &api.local.renderer;
    let ec2 = features.ec2_factory();
    let fitness = Fitness::default();

    // Service discovery. `kubernetes` is `None` in a binary that was built without that feature.
    let kubernetes = features
        .kubernetes
        .map(|connect| connect(config.kubernetes.clone()));
    let launcher = Launcher::new(
        ec2,
        kubernetes.clone(),
        config.etcd.clone(),
        fleet.secrets.clone(),
    );
    tasks.spawn(
        "discovery",
        run_discovery(config, api, launcher, &fitness, stop.clone()),
    );
    if let Some(kubernetes) = kubernetes.clone() {
        let check = ClusterCheckLoop::new(fleet, kubernetes, stop.clone());
        tasks.spawn_loop(check, cluster_check::SCHEDULE);
    }

    // DNS records, Elastic IPs and ACME certificates.
    let dns_request_budget = Budget::new(Publication::default().requests_per_second);
    let route53 = Route53::new(Route53Settings::default(), dns_request_budget.clone());
    let zones: Arc<dyn ZoneLookup> = Arc::new(Providers::new(route53, config.dns_keys.clone()));
    let dns_controller = DnsController::new(
        renderer.clone(),
        api.dns.clone(),
        fitness.clone(),
        Arc::clone(&api.credentials),
        Arc::clone(&zones),
        dns_request_budget,
    );
    let dns_leases = dns_controller.leases_held();
    tasks.spawn_loop(
        LeaderLoop::new(fleet, dns_controller),
        dns::controller::SCHEDULE,
    );
    let elastic_ips = ElasticIpController::new(renderer.clone(), fitness.clone(), ec2, dns_leases);
    tasks.spawn_loop(
        LeaderLoop::new(fleet, elastic_ips),
        elastic::controller::SCHEDULE,
    );
    let acme_controller = AcmeController::new(
        api.certificates.clone(),
        api.acme.clone(),
        &api.credentials,
        Arc::clone(&zones),
    );
    tasks.spawn_loop(
        LeaderLoop::new(fleet, acme_controller),
        acme::controller::SCHEDULE,
    );

    // The removal of expired overrides and of dead members.
    let expiry = ExpiryController::new(fleet);
    tasks.spawn_loop(LeaderLoop::new(fleet, expiry), expiry::SCHEDULE);
    let members = MembersController::new(fleet, config.member_retention(), ec2);
    tasks.spawn_loop(
        LeaderLoop::new(fleet, members),
        members::controller::SCHEDULE,
    );

    // The fitness checks, which run on every node.
    let host_check = HostCheck {
        pending_check: None,
        data_dir: config.data_dir.clone(),
        credentials: Arc::clone(&api.credentials),
    };
    let feature_check = FeatureCheck::new(features, fleet.clone());
    let cluster = &fleet.cluster;
    let required = RequiredResources::new(fleet.clone());
    let access_loop = AccessLoop::new(
        cluster.clone(),
        &fitness,
        required.clone(),
        ec2,
        kubernetes,
        zones,
    );
    tasks.spawn_loop(access_loop, fitness::SCHEDULE);
    let fitness_loop = FitnessLoop::new(
        cluster.clone(),
        &fitness,
        host_check,
        feature_check,
        required,
    );
    tasks.spawn_loop(fitness_loop, fitness::SCHEDULE);
}

/// Runs the discovery controller and, if this node has a Docker engine, the loop that reports the node's containers.
fn run_discovery(
    config: &Config,
    api: &AdminApi,
    launcher: Launcher,
    fitness: &Fitness,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let fleet = &api.fleet;
    let handle = &api.discovery;
    let launcher = Arc::new(launcher);
    let writer = api.certificates.clone();
    let checks = Arc::new(api.queries.clone());
    let controller =
        DiscoveryController::new(writer, handle.clone(), fitness.clone(), launcher, checks);
    let controller = LeaderLoop::new(fleet, controller);
    let controller = reconcile::run(controller, discovery::controller::SCHEDULE, stop.clone());
    let containers = config.docker.engine().ok().flatten().map(|engine| {
        let containers = ContainersLoop::new(fleet, handle.clone(), engine);
        reconcile::run(containers, discovery::containers::SCHEDULE, stop)
    });
    async move {
        match containers {
            Some(containers) => drop(tokio::join!(controller, containers)),
            None => controller.await,
        }
    }
}
