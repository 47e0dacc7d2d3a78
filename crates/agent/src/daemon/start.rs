//! Which part of an agent gets what, and in which order they start.
//!
//! The documents come first, since all others read them. Then comes the API, which has a handle of each part, and the loops, with
//! HAProxy's first. Listeners come last: whoever calls is answered by what runs already.

use std::sync::Arc;

use hafleet_api::query::QueryService;
use hafleet_api::{Gate, Relay};
use hafleet_cluster::{Cluster, PeerServer};
use hafleet_gateways::elb::AccessLogs;
use hafleet_haproxy::{Blocker, Proxy};
use hafleet_identity::Incoming;
use hafleet_model::with_causes;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::{Routes, RoutesBuilder};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::Layer as _;
use tower::util::MapResponseLayer;

use crate::api::limits::RequestGuard;
use crate::api::query::AgentQuestions;
use crate::api::{AdminApi, Leaving, Turns, elb, lb_agent};
use crate::clocks::{self, ClockLoop};
use crate::config::Config;
use crate::daemon::error::AgentError;
use crate::daemon::parts::Parts;
use crate::daemon::ports::Ports;
use crate::daemon::standalone::Standalone;
use crate::daemon::tasks::Tasks;
use crate::features::Features;
use crate::health::changes::Changes;
use crate::health::look::{self, HealthLoop};
use crate::health::served::{self, ServedLoop};
use crate::health::traffic::Traffic;
use crate::health::ways::{self, WaysLoop};
use crate::http::dashboard::Logins;
use crate::http::{self, statsd::StatsdLoop};
use crate::leader::LeadersWork;
use crate::leader::certificates::CertificateWriter;
use crate::leader::handle::Handle;
use crate::leader::rollout::{self, Outcomes, Shown, TrialLoop};
use crate::node::activity::{self, Activity, ActivityLoop};
use crate::node::applies::Applies;
use crate::node::blocks::{self, Blocking, BlocksCache, BlocksLoop};
use crate::node::certificates::CertificateCache;
use crate::node::composer::Composer;
use crate::node::counting::{self, CountingLoop, Counts};
use crate::node::data_plane::{self, DataPlaneLoop};
use crate::node::documents::Documents;
use crate::node::ec2;
use crate::node::endpoints::EndpointsCache;
use crate::node::lists::ListsCache;
use crate::node::lockout::LockoutGuard;
use crate::node::machine::{self, MachineLoop};
use crate::node::moving::{self, MovingLoop, Trouble};
use crate::node::overrides::OverridesCache;
use crate::node::places::{self, Places, PlacesLoop};
use crate::node::reloads::{ReloadLog, ReloadPace};
use crate::node::sharing::Sharing;
use crate::node::spec::SpecCache;
use crate::reconcile;
use crate::traces::Traces;
use crate::traces::otlp::{self, OtlpLoop};
use crate::trust::admissions::{self, Admissions, AdmissionsLoop};
use crate::trust::door::{self, Door};
use crate::trust::issuer::Issuers;
use crate::trust::joins::Issuing;
use crate::trust::renewal::{self, RenewalLoop};
use crate::trust::revocations::{self, RevocationLoop};
use crate::trust::security::Guarded;
use crate::trust::vault::{self, SealingLoop, Vault};

/// The name of the task that owns HAProxy.
pub(super) const DATA_PLANE: &str = "HAProxy";

/// Starts every part of an agent, until `stop`.
pub(super) fn start(
    config: &Config,
    features: Features,
    standalone: Standalone,
    parts: Parts,
    hangups: Signal,
    stop: &CancellationToken,
) -> Result<(Cluster, Leaving, Tasks), AgentError> {
    let Standalone {
        proxy, inspector, ..
    } = standalone;
    let (cluster, credentials, http) = (parts.cluster, parts.credentials, parts.http);
    tracing::info!(node = %config.node_id, fleet = %config.fleet, address = %config.address(), "agent started");

    let mut tasks = Tasks::until(stop);
    let held = inspector.certificates().clone();
    let overrides = OverridesCache::new(cluster.clone(), &config.data_dir);
    let specs = SpecCache::new(cluster.clone());
    let lockout_guard = {
        let (view, specs) = (cluster.view(), specs.clone());
        move || {
            let (view, newest) = (Arc::clone(&view.borrow()), specs.newest());
            LockoutGuard::new(&view, newest.as_ref().map(|newest| &newest.spec))
        }
    };
    let documents = Documents {
        places: Places::new(&cluster, inspector.clone()),
        inspector,
        specs,
        certificates: CertificateCache::new(cluster.clone(), held, parts.vault.clone()),
        endpoints: EndpointsCache::new(cluster.clone()),
        sharing: Sharing::new(&cluster, overrides.clone()),
        overrides,
        lists: ListsCache::new(&config.data_dir, lockout_guard),
        shares_machine: config.haproxy.shares_machine,
    };
    let (tokens, door) = parts.joins;
    let issuing = Arc::new(Issuing {
        issuers: Issuers {
            config: Arc::new(config.clone()),
            credentials: Arc::clone(&credentials),
            certificates: documents.certificates.clone(),
        },
        tokens,
        admissions: Admissions::open(&config.data_dir),
        door: Door::at(door),
        credentials: Arc::clone(&credentials),
        cluster: cluster.clone(),
        audit: parts.audit.clone(),
    });
    let (traces, sent) = Traces::new(config.node_id.clone(), config.traces.is_some());
    let incoming = Incoming::with_limits(parts.listener, &credentials, config.limits.connections())
        .map_err(|error| AgentError::Server(error.to_string()))?;
    let mut api = AdminApi {
        fleet: config.fleet.clone(),
        node: config.node_id.clone(),
        is_witness: config.witness,
        features,
        cluster: cluster.clone(),
        certificates: CertificateWriter {
            cluster: cluster.clone(),
            documents: documents.clone(),
        },
        changes: Changes::new(cluster.clone(), documents.specs.clone()),
        documents,
        blocks: Blocking::new(BlocksCache::new(cluster.clone(), &config.data_dir)),
        local_config: parts.own,
        discovery: Handle::new(),
        dns: Handle::new(),
        acme: Handle::new(),
        reloads: ReloadLog::open(config.data_dir.join("haproxy").join("reloads.json")),
        last_seen: watch::Sender::default().subscribe(),
        served: watch::Sender::new(Arc::default()).subscribe(),
        activity: Activity::default(),
        monitor: Arc::default(),
        audit: parts.audit,
        revocations: parts.revocations,
        issuing: Arc::clone(&issuing),
        logins: Logins::new(http.as_ref(), config.address().ip()),
        leaving: Leaving::default(),
        applies: Applies::default(),
        counts: Counts::default(),
        outcomes: Outcomes::default(),
        traces,
        handshakes: incoming.counts(),
        edits: Arc::default(),
        trial: Shown::default(),
        // Each may take 1 GiB.
        checks: Turns::new(1, "checks of specs"),
    };
    // HAProxy's loops come before all others, who see it through what these put into the API.
    if let Some(proxy) = proxy {
        spawn_haproxy(&mut tasks, config, &mut api, proxy, stop);
    }
    // Loops of every node.
    if let Some((collector, parts)) = config.traces.clone().zip(sent) {
        let names = (&config.fleet, &config.node_id);
        let traces = OtlpLoop::new(collector, names, cluster.clone(), parts);
        tasks.reconcile(traces, otlp::PACE);
    }
    spawn_node(&mut tasks, config, &api, parts.ports);
    tasks.reconcile(parts.addresses, ec2::ADDRESSES_PACE);
    tasks.reconcile(parts.instance, ec2::INSTANCE_PACE);
    spawn_trust(&mut tasks, &api, parts.vault);
    let joins = door::serve(issuing, config.limits.connections(), stop.clone());
    tasks.spawn_fallible("issuer", joins);
    // Loops that work while this node leads.
    let work = LeadersWork {
        features,
        config,
        certificates: &api.certificates,
        discovery: &api.discovery,
        dns: &api.dns,
        acme: &api.acme,
        credentials: &credentials,
    };
    work.spawn(&mut tasks, stop);
    let leaving = api.leaving.clone();
    tasks.spawn("reloads by signal", reload_on(hangups, api.reloads.clone()));
    // Listeners.
    let limits = config.limits.requests();
    let gate = Gate::new(Arc::clone(&credentials), Arc::new(api.audit.clone()));
    let questions = AgentQuestions {
        api: api.clone(),
        credentials: Arc::clone(&credentials),
        guarded: Guarded::new(config),
        turns: Turns::new(2, "questions"),
    };
    let trials = TrialLoop::new(questions.clone(), Arc::clone(&api.trial));
    tasks.reconcile(trials, rollout::PACE);
    let lb_limits = (config.limits.connections(), limits.clone());
    let asked = questions.clone();
    let callers = lb_agent::serve(parts.callers, asked, gate.clone(), lb_limits, stop.clone());
    tasks.spawn_fallible("listener for callers of lb-agent", callers);
    let elb_limits = (config.limits.connections(), limits.clone());
    let elb = elb::serve(
        parts.elb,
        questions.clone(),
        features.connect_ec2(),
        gate.clone(),
        elb_limits,
        stop.clone(),
    );
    tasks.spawn_fallible("ELB listener", elb);
    if let Some(directory) = config.elb.as_ref().and_then(|elb| elb.access_logs.clone()) {
        let logs = AccessLogs {
            mark: config.data_dir.join("access-logs"),
            directory,
            fleet: config.fleet.to_string(),
            node: config.node_id.to_string(),
            address: config.address().ip(),
        };
        let documents = api.documents.clone();
        let specs = documents.specs;
        let newest = move || specs.newest();
        let logs = logs.write(documents.inspector, newest, stop.clone());
        tasks.spawn("access logs", logs);
    }
    let (health, services) = services(api.clone(), questions, parts.peers)?;
    let guard = RequestGuard::new(limits.clone());
    let relay = Relay::new(Arc::new(api.clone()));
    let inside = guard.layer(gate.layer(relay.layer(services.clone())));
    let pages = http::serve(
        http,
        api,
        Arc::clone(&credentials),
        inside,
        config.limits.connections(),
        stop.clone(),
    );
    tasks.spawn_fallible("HTTP listener", pages);
    let server = limits.server();
    let server = server
        .layer(MapResponseLayer::new(clocks::dated))
        .layer(guard)
        .layer(gate)
        .layer(relay)
        .add_routes(services)
        .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    let server = async move {
        for service in ["hafleet.v1.Admin", "hafleet.v1.Query"] {
            let serving = health.set_service_status(service, ServingStatus::Serving);
            serving.await;
        }
        server.await.map_err(|error| with_causes(&error))
    };
    tasks.spawn_fallible("gRPC server", server);
    Ok((cluster, leaving, tasks))
}

/// Has HAProxy reload at each SIGHUP, as `systemctl reload` sends it: files that its configuration names are read again.
async fn reload_on(mut hangups: Signal, reloads: ReloadLog) {
    while hangups.recv().await.is_some() {
        tracing::info!(
            "SIGHUP: HAProxy reloads; the agent's own file is read when the agent is restarted"
        );
        reloads.request();
    }
    std::future::pending::<()>().await;
}

/// Starts what drives HAProxy and watches it.
fn spawn_haproxy(
    tasks: &mut Tasks,
    config: &Config,
    api: &mut AdminApi,
    proxy: Proxy,
    stop: &CancellationToken,
) {
    let (cluster, documents) = (api.cluster.clone(), api.documents.clone());
    let data_plane = data_plane(config, api, proxy);
    api.last_seen = data_plane.last_seen();
    let data_plane = reconcile::run(data_plane, data_plane::PACE, stop.clone());
    tasks.spawn(DATA_PLANE, data_plane);
    let blocker = Blocker::new(documents.inspector.clone());
    let blocked = BlocksLoop::new(api.blocks.cache.clone(), blocker);
    api.blocks = blocked.handle();
    tasks.reconcile(blocked, blocks::PACE);
    let noted = config.data_dir.join("traffic.json");
    let (specs, monitor) = (documents.specs.clone(), api.monitor.clone());
    let traffic = Traffic::open(cluster.clone(), specs, monitor, noted);
    let (inspector, activity) = (documents.inspector.clone(), api.activity.clone());
    let health = HealthLoop::new(
        inspector.clone(),
        cluster.clone(),
        activity.clone(),
        traffic,
    );
    tasks.reconcile(health, look::PACE);
    let (node, counts) = (api.node.clone(), api.counts.clone());
    let counting = CountingLoop::new(node, cluster.clone(), documents.clone(), counts);
    tasks.reconcile(counting, counting::PACE);
    let ways = WaysLoop::new(cluster.clone(), documents.clone());
    tasks.reconcile(ways, ways::PACE);
    let certificates = ServedLoop::new(documents, cluster);
    api.served = certificates.seen();
    tasks.reconcile(certificates, served::PACE);
    let activity = ActivityLoop {
        inspector,
        activity,
    };
    tasks.reconcile(activity, activity::PACE);
    if let Some(statsd) = &config.statsd {
        let figures = StatsdLoop::new(statsd.clone(), api.clone());
        let pace = figures.pace();
        tasks.reconcile(figures, pace);
    }
}

/// The loop that owns HAProxy.
fn data_plane(config: &Config, api: &AdminApi, proxy: Proxy) -> DataPlaneLoop {
    let composer = Composer::new(api.documents.clone());
    let pace = ReloadPace::new(config.haproxy.reload_min_interval.duration());
    let (cluster, reloads) = (api.cluster.clone(), api.reloads.clone());
    let local_config = api.local_config.clone();
    let counts = (reloads, api.applies.clone(), api.traces.clone());
    DataPlaneLoop::new(proxy, cluster, composer, local_config, pace, counts)
}

/// Starts what looks at the machine and at where others are.
fn spawn_node(tasks: &mut Tasks, config: &Config, api: &AdminApi, ports: Ports) {
    let (cluster, documents) = (&api.cluster, &api.documents);
    let places = PlacesLoop::new(documents.places.clone(), documents.specs.clone());
    tasks.reconcile(places, places::PACE);
    let trouble = Trouble::default();
    let machine = MachineLoop::new(cluster.clone(), config, ports, documents, trouble.clone());
    tasks.reconcile(machine, machine::PACE);
    if !config.witness {
        let files = moving::Files::of(&config.data_dir);
        let addresses = MovingLoop::new(api.node.clone(), documents.clone(), files, trouble);
        tasks.reconcile(addresses, moving::PACE);
    }
    let caches = (documents.overrides.clone(), api.blocks.cache.clone());
    let clocks = ClockLoop::new(api.node.clone(), cluster.clone(), caches);
    tasks.reconcile(clocks, clocks::PACE);
}

/// Starts what keeps certificates, lists of revoked ones and the keys to the fleet's secrets good.
fn spawn_trust(tasks: &mut Tasks, api: &AdminApi, vault: Vault) {
    let (node, cluster) = (api.node.clone(), api.cluster.clone());
    let cache = api.documents.certificates.clone();
    let sealing = SealingLoop::new(node, cluster.clone(), vault, cache);
    tasks.reconcile(sealing, vault::PACE);
    let renewal = RenewalLoop::new(api.issuing.issuers.clone(), api.certificates.clone());
    tasks.reconcile(renewal, renewal::PACE);
    let admissions = AdmissionsLoop::new(api.issuing.admissions.clone(), cluster.clone());
    tasks.reconcile(admissions, admissions::PACE);
    let revocations = RevocationLoop::new(api.revocations.clone(), cluster);
    tasks.reconcile(revocations, revocations::PACE);
}

/// What this agent answers over gRPC, and what says that it does.
fn services(
    api: AdminApi,
    questions: AgentQuestions,
    peers: PeerServer,
) -> Result<(HealthReporter, Routes), AgentError> {
    let unreadable = |error| AgentError::Server(with_causes(&error));
    let (reporter, health) = tonic_health::server::health_reporter();
    let mut services = RoutesBuilder::default();
    services
        .add_service(health)
        .add_service(hafleet_api::reflection().map_err(unreadable)?)
        .add_service(hafleet_api::reflection_v1alpha().map_err(unreadable)?)
        .add_service(hafleet_api::server(api))
        .add_service(QueryService::server(Arc::new(questions)))
        .add_service(peers);
    Ok((reporter, services.routes()))
}
