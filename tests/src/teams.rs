//! Fixtures for teams and their parts.
//!
//! All names follow one pattern. The team `shop` has the host `shop.test` and the member `shop-ci`. Its part
//! `shop/cart` routes `/cart/` on that host to the backend `shop.cart`, which has a single server named `one`.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use crate::client::CliClient;
use crate::deadline::wait_until;
use crate::fleet::{FLEET_TIMEOUT, Fleet};
use crate::request::{KeepAliveConnection, RequestError};

/// The maximum number of `hafleet apply` commands per team in [`Fleet::apply_parts_while_leader_is_killed`].
const MAX_ATTEMPTS: usize = 20;

/// A team's service. Each service is defined by one part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub team: String,
    pub name: String,
}

impl Service {
    pub fn new(team: &str, name: &str) -> Self {
        Self {
            team: team.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the part's YAML, with a server on `port` (see [`Fleet::start_servers`]) and one routing test.
    pub fn part(&self, fleet: &Fleet, port: u16) -> String {
        let Self { team, name } = self;
        let address = fleet.outside_address();
        format!(
            "version: 1
part: {team}/{name}
routes:
  - {{host: {team}.test, path_prefix: /{name}/, backend: {team}.{name}}}
backends:
  - name: {team}.{name}
    servers: [{{name: one, address: {address}, port: {port}}}]
tests:
  - {{url: \"http://{team}.test:8080/{name}/\", backend: {team}.{name}}}
"
        )
    }

    /// Requests the service from node `number`, and returns the response body.
    ///
    /// # Errors
    /// Fails unless a complete 200 response arrives.
    pub fn get(&self, fleet: &Fleet, number: usize) -> Result<String, RequestError> {
        let address = fleet.node(number).traffic_address();
        let (host, path) = (format!("{}.test", self.team), format!("/{}/", self.name));
        let response = KeepAliveConnection::open(fleet.outside(), address)?.get_at(&host, &path)?;
        Ok(response.body)
    }

    /// Returns whether every node forwards the service's requests to the server on `port`. That server identifies
    /// itself with the response body `s<port>`.
    pub fn is_served(&self, fleet: &Fleet, port: u16) -> bool {
        let mut numbers = fleet.node_numbers().into_iter();
        numbers.all(|number| self.get(fleet, number) == Ok(format!("s{port}")))
    }

    pub fn wait_served(&self, fleet: &Fleet, port: u16) {
        wait_until(
            &format!("{self:?} reaches port {port}"),
            FLEET_TIMEOUT,
            || self.is_served(fleet, port),
        );
    }
}

/// The result of [`Fleet::apply_parts_while_leader_is_killed`].
#[derive(Debug)]
pub struct ConcurrentApplies {
    /// The services for which `hafleet apply` succeeded.
    pub acknowledged: Vec<Service>,
    /// The acknowledged services that at least one node does not serve.
    pub lost: Vec<Service>,
    /// The error output of the commands that failed.
    pub errors: Vec<String>,
}

impl Fleet {
    /// Returns [`Fleet::spec`] with a grant for each of `teams`.
    pub fn spec_with_teams(&self, marker: &str, teams: &[impl AsRef<str>]) -> String {
        let mut spec = self.spec(marker) + "teams:\n";
        let network = self.outside_address();
        for team in teams.iter().map(AsRef::as_ref) {
            writeln!(
                spec,
                "  - {{name: {team}, frontend: web, hosts: [{team}.test], networks: [{network}/32], members: [{team}-ci]}}"
            )
            .expect("writing to a String cannot fail");
        }
        spec
    }

    /// Returns a client for the user `<team>-ci`. On first use, issues that user a certificate with the viewer role.
    pub fn member_of(&self, team: &str) -> CliClient<'_> {
        let user = format!("{team}-ci");
        let client = self.client_as(&user, &self.node_numbers());
        if !client.identity.as_ref().is_some_and(|path| path.exists()) {
            self.ca().issue_user(&user, "viewer");
        }
        client
    }

    /// Kills the leader while all `teams` concurrently apply one new part after another. Each part has a server on
    /// `port`.
    ///
    /// 1. Kills the leader once `teams.len() / 2` parts are acknowledged.
    /// 2. Lets each team continue until a command that it started after the kill succeeds.
    /// 3. Restarts the former leader, and requests every acknowledged service from every node.
    ///
    /// # Panics
    /// Panics if a team cannot apply a part after the kill.
    pub fn apply_parts_while_leader_is_killed(
        &self,
        teams: &[String],
        port: u16,
    ) -> ConcurrentApplies {
        let clients: Vec<_> = teams.iter().map(|team| self.member_of(team)).collect();
        let leader = self.wait_leader();
        // Part names include the current spec revision, so that they differ between calls of this method.
        let revision = self.spec_revision(leader).replace('.', "-");
        let successes = AtomicUsize::new(0);
        let is_killed = AtomicBool::new(false);

        // Simulates one team's CI pipeline. Returns one result per `hafleet apply`: the service, or the error output.
        let apply_parts = |team: &str, client: &CliClient<'_>| {
            let mut results = Vec::new();
            for attempt in 0..MAX_ATTEMPTS {
                let is_after_kill = is_killed.load(Ordering::SeqCst);
                let service = Service::new(team, &format!("after-{revision}-{attempt}"));
                let output = client.apply(&service.part(self, port), &[]);
                if output.code != Some(0) {
                    results.push(Err(output.stderr));
                    continue;
                }
                results.push(Ok(service));
                successes.fetch_add(1, Ordering::SeqCst);
                if is_after_kill {
                    return results;
                }
            }
            panic!("{team} applied no part after the leader was killed: {results:#?}")
        };

        let results: Vec<_> = thread::scope(|scope| {
            let pipelines = teams.iter().zip(&clients);
            let pipelines: Vec<_> = pipelines
                .map(|(team, client)| scope.spawn(|| apply_parts(team, client)))
                .collect();
            wait_until("the first parts are acknowledged", FLEET_TIMEOUT, || {
                successes.load(Ordering::SeqCst) >= teams.len() / 2
            });
            self.kill_agent(leader);
            is_killed.store(true, Ordering::SeqCst);
            let results = pipelines.into_iter().map(thread::ScopedJoinHandle::join);
            results
                .flat_map(|results| results.expect("every pipeline finishes"))
                .collect()
        });

        let new_leader = self.wait_leader();
        self.node(leader).start_agent();
        self.wait_formed();
        self.wait_converged(&self.spec_revision(new_leader));

        let acknowledged: Vec<_> = results.iter().flatten().cloned().collect();
        let lost = acknowledged
            .iter()
            .filter(|service| !service.is_served(self, port));
        ConcurrentApplies {
            lost: lost.cloned().collect(),
            acknowledged,
            errors: results.into_iter().filter_map(Result::err).collect(),
        }
    }
}
