//! Observes service discovery, through the agents' status and through the servers that respond to requests.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use hafleet_api::v1;

use super::{FLEET_TIMEOUT, Fleet, OUTSIDE_ADDRESS};
use crate::backend::BackendServer;
use crate::deadline::wait_for;
use crate::request::{RESPONSE_TIMEOUT, http_get_from};

impl Fleet {
    /// Starts backend servers on `ports` in a network namespace outside the nodes. Each responds with `s<port>`.
    pub fn start_servers(&self, ports: impl IntoIterator<Item = u16>) -> Vec<BackendServer> {
        let server = |port| {
            let address = SocketAddr::from((OUTSIDE_ADDRESS, port));
            BackendServer::start(self.outside(), address, &format!("s{port}"))
        };
        ports.into_iter().map(server).collect()
    }

    /// Returns the address of the network namespace in which clients and backend servers run.
    pub fn outside_address(&self) -> Ipv4Addr {
        OUTSIDE_ADDRESS
    }

    /// Lists the discovery sources as node `number` reports them.
    ///
    /// # Errors
    /// Returns the command's output if it fails.
    pub fn sources(&self, number: usize) -> Result<v1::ListSourcesResponse, String> {
        let output = self
            .client_for(number)
            .run(&["sources", "--output", "json"]);
        match output.code {
            Some(0) => Ok(output.json()),
            _ => Err(output.to_string()),
        }
    }

    /// Waits until the sources that node `number` reports satisfy `condition`. `description` is for the timeout message.
    pub fn wait_sources(
        &self,
        number: usize,
        description: &str,
        condition: impl Fn(&v1::ListSourcesResponse) -> bool,
    ) -> v1::ListSourcesResponse {
        wait_for(description, FLEET_TIMEOUT, || match self.sources(number) {
            Ok(sources) if condition(&sources) => Ok(sources),
            other => Err(format!("{other:#?}")),
        })
    }

    /// Returns the revision of the endpoints document on node `number`, or an empty string if there is none yet.
    pub fn endpoints_revision(&self, number: usize) -> String {
        let status = self
            .status_of(number)
            .expect("node should report its status");
        let endpoints = status.endpoints.map(|info| info.revision);
        endpoints.unwrap_or_default()
    }

    /// Waits until each of the nodes `numbers` balances requests across exactly `servers`.
    pub fn wait_routes_to(&self, numbers: &[usize], servers: &[BackendServer]) {
        let names: Vec<_> = servers.iter().map(server_name).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        self.wait_routes_to_names(numbers, &names);
    }

    /// Waits until each of the nodes `numbers` balances requests across exactly the servers that respond with `names`.
    pub fn wait_routes_to_names(&self, numbers: &[usize], names: &[&str]) {
        for number in numbers {
            let expected: BTreeSet<_> = names.iter().map(|name| (*name).to_owned()).collect();
            wait_for(
                "the node routes to exactly these servers",
                FLEET_TIMEOUT,
                || {
                    let actual = self.responding_servers(*number, 2 * names.len())?;
                    match actual == expected {
                        true => Ok(()),
                        false => Err(format!(
                            "node {number}: got responses from {actual:?}; expected {expected:?}"
                        )),
                    }
                },
            );
        }
    }

    /// Asserts that node `number` balances requests across exactly `servers`. Sends up to 20 batches of requests,
    /// because other clients also advance the round robin and can make one batch miss a server.
    #[track_caller]
    pub fn assert_routes_to(&self, number: usize, servers: &[BackendServer]) {
        let expected: BTreeSet<_> = servers.iter().map(server_name).collect();
        let max_batches = 20;
        let mut actual = Ok(BTreeSet::new());
        for _ in 0..max_batches {
            actual = self
                .responding_servers(number, 2 * servers.len())
                .map(|batch| {
                    let earlier = actual.unwrap_or_default();
                    earlier.into_iter().chain(batch).collect()
                });
            let is_incomplete =
                matches!(&actual, Ok(actual) if actual.is_subset(&expected) && *actual != expected);
            if !is_incomplete {
                break;
            }
        }
        assert_eq!(actual, Ok(expected));
    }

    pub fn responding_servers(
        &self,
        number: usize,
        count: usize,
    ) -> Result<BTreeSet<String>, String> {
        let address = self.node(number).traffic_address();
        let request = |_| {
            let response = http_get_from(self.outside(), address, RESPONSE_TIMEOUT);
            response
                .map(|response| response.body)
                .map_err(|error| format!("node {number}: {error:?}"))
        };
        (0..count.max(1)).map(request).collect()
    }
}

fn server_name(server: &BackendServer) -> String {
    format!("s{}", server.address().port())
}
