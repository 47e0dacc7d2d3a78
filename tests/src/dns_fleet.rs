//! A fleet that publishes DNS records in a mock Route 53.
//!
//! The agents reach the mock through the *recorder*, a proxy that records each *batch* of changes and can delay it.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::v1;

use crate::agent::AgentSettings;
use crate::aws::{ACCESS_KEY_ID, ForwardingMode, MockRoute53, Route53RecordSet, Route53Recorder};
use crate::fleet::ADMIN_USER;
use crate::{Fleet, wait_for};

pub const ZONE: &str = "example.com";
pub const DNS_NAME: &str = "www.example.com";

/// The shortest `dns.lease_ttl` that a spec may set.
pub const LEASE_TTL: Duration = Duration::from_secs(20);

/// The timeout for DNS changes, which is long enough for [`LEASE_TTL`] to expire.
pub const DNS_TIMEOUT: Duration = Duration::from_secs(50);

/// A mock Route 53 in the host's network namespace, and the recorder that forwards requests to it.
pub struct Route53Fixture {
    pub route53: MockRoute53,
    pub recorder: Route53Recorder,
    pub zone_id: String,
}

pub struct DnsFleet {
    pub fleet: Fleet,
    pub service: Arc<Route53Fixture>,
}

impl Route53Fixture {
    pub fn start() -> Arc<Self> {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with `settings` as the environment of `strict_moto_server.py`.
    pub fn start_with(settings: &[(&str, &str)]) -> Arc<Self> {
        let route53 = MockRoute53::start_with([127, 0, 0, 1].into(), settings);
        let (recorder, zone_id) = (
            Route53Recorder::new(&route53.endpoint()),
            route53.add_zone(ZONE),
        );
        Arc::new(Self {
            route53,
            recorder,
            zone_id,
        })
    }
}

impl DnsFleet {
    /// Starts a three-node fleet and waits until it has published [`DNS_NAME`]. See [`Self::publish`] for
    /// `extra_fields`.
    pub fn start(extra_fields: &str) -> Self {
        let fixture = Self::prepare("shop", 3, Route53Fixture::start());
        fixture.publish(extra_fields);
        fixture.wait_published(&[1, 2, 3]);
        // The leader updates its status only after Route 53 has responded.
        fixture.wait_dns_list(1, |list| {
            let states = list.nodes.iter().map(v1::DnsNode::standing);
            states.eq([v1::dns_node::Standing::InService; 3])
        });
        fixture
    }

    /// Starts the agents of a fleet named `name`. The fleet publishes no records yet.
    pub fn prepare(name: &str, nodes: u8, service: Arc<Route53Fixture>) -> Self {
        Self::prepare_with(name, nodes, service, |_, _| {})
    }

    /// Like [`Self::prepare`], but lets `adjust` modify each node's settings.
    pub fn prepare_with(
        name: &str,
        nodes: u8,
        service: Arc<Route53Fixture>,
        adjust: impl Fn(usize, &mut AgentSettings),
    ) -> Self {
        let mut fleet = Fleet::builder().named(name).nodes(nodes).prepare();
        // The recorder listens in the clients' network namespace (`outside`), so that the nodes can reach it.
        let address = fleet.outside_address().into();
        let listener = fleet.outside().run(|| Route53Recorder::bind(address));
        let endpoint = service.recorder.serve(listener);
        let environment = [
            ("AWS_ENDPOINT_URL", endpoint),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "unchecked-secret".to_owned()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
            ("AWS_CONFIG_FILE", "/dev/null".to_owned()),
            ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null".to_owned()),
        ];
        let environment = environment.map(|(name, value)| (name.to_owned(), value));
        for number in fleet.node_numbers() {
            let settings = fleet.node_mut(number).settings_mut();
            settings.environment.extend(environment.clone());
            adjust(number, settings);
            fleet.node(number).start_agent();
        }
        fleet.wait_formed();
        Self { fleet, service }
    }

    /// Applies a spec that publishes [`DNS_NAME`]. `extra_fields` is appended to the record's YAML mapping, so it must
    /// be empty or start with a comma.
    pub fn publish(&self, extra_fields: &str) {
        self.publish_with(&self.fleet.spec("first"), extra_fields);
    }

    /// Like [`Self::publish`], but extends `spec`. Returns the new revision.
    pub fn publish_with(&self, spec: &str, extra_fields: &str) -> String {
        self.apply_spec_with_records(
            spec,
            &format!("[{{zone: {ZONE}, name: {DNS_NAME}, ttl: 5s{extra_fields}}}]"),
        )
    }

    /// Applies a spec whose `dns.records` is the YAML list `records`.
    pub fn apply_records(&self, records: &str) {
        self.apply_spec_with_records(&self.fleet.spec("first"), records);
    }

    fn apply_spec_with_records(&self, spec: &str, records: &str) -> String {
        let lease = LEASE_TTL.as_secs();
        let dns = format!("dns: {{lease_ttl: {lease}s, records: {records}}}\n");
        self.fleet.apply(1, &format!("{spec}{dns}"))
    }

    pub fn recorder(&self) -> &Route53Recorder {
        &self.service.recorder
    }

    /// Sets how the recorder handles calls from node `number`.
    pub fn set_mode(&self, number: usize, mode: ForwardingMode) {
        let address = self.fleet.node(number).address();
        self.recorder().set_mode(address, mode);
    }

    pub fn others(&self, number: usize) -> Vec<usize> {
        self.fleet.all_except(&[number])
    }

    /// Simulates the loss of a machine by killing its agent and HAProxy.
    pub fn kill_node(&self, number: usize) {
        // The leader probes HAProxy as soon as the agent exits, so HAProxy must exit first, unnoticed by the agent.
        let node = self.fleet.node(number);
        let processes = node.haproxy_processes();
        if node.is_agent_running() {
            node.suspend_agent();
        }
        for process in processes {
            process.kill();
        }
        node.kill_agent();
    }

    /// Retries `hafleet node <verb>` for node `number` until it succeeds. The CLI connects to the nodes `via_nodes`.
    #[track_caller]
    pub fn run_node_command(&self, verb: &str, number: usize, via_nodes: &[usize]) {
        let id = self.fleet.node(number).id();
        wait_for("the node command succeeds", DNS_TIMEOUT, || {
            let client = self.fleet.client_as(ADMIN_USER, via_nodes);
            let output = client.run(&["node", verb, id]);
            match output.code {
                Some(0) => Ok(()),
                _ => Err(output),
            }
        });
    }

    /// Waits until node `number` reports that it is unfit to lead, for a reason that contains `fragment`.
    #[track_caller]
    pub fn wait_unfit(&self, number: usize, fragment: &str) {
        let id = self.fleet.node(number).id();
        wait_for(
            "the node reports why it is unfit to lead",
            DNS_TIMEOUT,
            || {
                let status = self.fleet.status_of(number)?;
                let mut nodes = status.nodes.iter();
                let unfit = nodes.find(|node| node.id == id).map(|node| &node.unfit);
                match unfit {
                    Some(unfit) if unfit.contains(fragment) => Ok(()),
                    _ => Err(format!("{status:#?}")),
                }
            },
        );
    }

    /// Returns the term and leader that last wrote [`DNS_NAME`]. Each write stores both in the name's *ownership
    /// record*, a TXT record.
    pub fn owner(&self) -> (u64, String) {
        let ownership = self
            .service
            .route53
            .ownership(&self.service.zone_id, DNS_NAME);
        let field = |name: &str| ownership.get(name).cloned().unwrap_or_default();
        (field("term").parse().unwrap_or(0), field("leader"))
    }

    /// Waits until the ownership record names one of the nodes `numbers`, in a term higher than `term`.
    #[track_caller]
    pub fn wait_owner(&self, numbers: &[usize], term: u64) {
        let is_expected = |id: &str| {
            let mut numbers = numbers.iter();
            numbers.any(|number| self.fleet.node(*number).id() == id)
        };
        wait_for("the next leader owns the name", DNS_TIMEOUT, || {
            let (owner_term, owner) = self.owner();
            match owner_term > term && is_expected(&owner) {
                true => Ok(()),
                false => Err(format!(
                    "owned by {owner} in term {owner_term}; expected a term after {term}"
                )),
            }
        });
    }

    /// Returns the record sets of [`DNS_NAME`], without its ownership record.
    pub fn record_sets(&self) -> Vec<Route53RecordSet> {
        let (route53, zone_id) = (&self.service.route53, &self.service.zone_id);
        let mut sets = route53.record_sets(zone_id);
        sets.retain(|set| set.name == format!("{DNS_NAME}."));
        sets
    }

    /// Returns the addresses that Route 53 has for [`DNS_NAME`].
    pub fn addresses(&self) -> Vec<String> {
        self.service
            .route53
            .addresses(&self.service.zone_id, DNS_NAME)
    }

    /// Waits until [`DNS_NAME`] resolves to exactly the nodes `numbers`.
    #[track_caller]
    pub fn wait_published(&self, numbers: &[usize]) {
        let address = |number: &usize| self.fleet.node(*number).address().to_string();
        let expected: Vec<_> = numbers.iter().map(address).collect();
        wait_for("DNS lists the expected nodes", DNS_TIMEOUT, || {
            let actual = self.addresses();
            match actual == expected {
                true => Ok(()),
                false => Err(format!("got {actual:?}; expected {expected:?}")),
            }
        });
    }

    /// Waits until `hafleet dns` on node `number` reports a change that the leader has deferred. The reason must
    /// contain `fragment`. Returns the command's output.
    #[track_caller]
    pub fn wait_held_back(&self, number: usize, fragment: &str) -> v1::ListDnsResponse {
        self.wait_dns_list(number, |list| {
            let mut reasons = list.names.iter().flat_map(|name| &name.held_back);
            reasons.any(|reason| reason.contains(fragment))
        })
    }

    /// Waits until the output of `hafleet dns` on node `number` satisfies `condition`, and returns that output.
    #[track_caller]
    pub fn wait_dns_list(
        &self,
        number: usize,
        condition: impl Fn(&v1::ListDnsResponse) -> bool,
    ) -> v1::ListDnsResponse {
        wait_for(
            "`hafleet dns` reports the expected state",
            DNS_TIMEOUT,
            || {
                let client = self.fleet.client_for(number);
                let output = client.run(&["dns", "--output", "json"]);
                if output.code != Some(0) {
                    return Err(output.to_string());
                }
                let list: v1::ListDnsResponse = output.json();
                match condition(&list) {
                    true => Ok(list),
                    false => Err(format!("{list:#?}")),
                }
            },
        )
    }

    /// Waits until the recorder is delaying a batch from node `number`.
    #[track_caller]
    pub fn wait_batch_held(&self, number: usize) {
        let address = self.fleet.node(number).address();
        wait_for("the recorder holds a batch", DNS_TIMEOUT, || {
            match self.recorder().is_holding(address) {
                true => Ok(()),
                false => Err("no batch has arrived"),
            }
        });
    }

    #[track_caller]
    pub fn wait_batch_rejected(&self, number: usize) {
        let address = self.fleet.node(number).address();
        wait_for("Route 53 rejects a stale batch", DNS_TIMEOUT, || {
            let batches = self.recorder().batches();
            let is_rejected = batches
                .iter()
                .any(|batch| batch.sender == address && !batch.is_applied);
            match is_rejected {
                true => Ok(()),
                false => Err(format!("{batches:#?}")),
            }
        });
    }
}
