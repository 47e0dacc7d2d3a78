//! Teams that apply their own parts. [`hafleet_tests::teams`] describes the names of the teams, members and services.

mod concurrency;
mod directories;
mod limits;
mod ownership;

use hafleet_api::v1;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::{FLEET_TIMEOUT, FleetBuilder};
use hafleet_tests::teams::Service;
use hafleet_tests::{CliClient, CommandOutput, Fleet, wait_for, wait_until};

const TEAMS: [&str; 2] = ["shop", "blog"];
const OLD_PORT: u16 = 8101;
const NEW_PORT: u16 = 8102;
/// A port on which nothing listens.
const CLOSED_PORT: u16 = 8199;

/// A fleet with the parts `shop/cart` and `blog/posts`, whose servers start on [`OLD_PORT`]. Responses carry a header
/// that identifies the running spec, initially `first`.
struct TeamFleet {
    fleet: Fleet,
    cart: Service,
    posts: Service,
    _servers: Vec<BackendServer>,
}

impl TeamFleet {
    fn start(builder: FleetBuilder) -> Self {
        let fleet = builder.start();
        fleet.apply_and_wait(1, &fleet.spec_with_teams("first", &TEAMS));
        let teams = Self {
            _servers: fleet.start_servers([OLD_PORT, NEW_PORT]),
            cart: Service::new("shop", "cart"),
            posts: Service::new("blog", "posts"),
            fleet,
        };
        teams.deploy(&teams.cart, OLD_PORT);
        teams.deploy(&teams.posts, OLD_PORT);
        teams
    }

    /// Applies `service` as a member of its team, and waits until all nodes forward to `port`.
    #[track_caller]
    fn deploy(&self, service: &Service, port: u16) {
        let member = self.fleet.member_of(&service.team);
        let part = service.part(&self.fleet, port);
        member.apply(&part, &[]).expect_code(0);
        service.wait_served(&self.fleet, port);
    }

    /// Waits until all nodes run the newest spec, and asserts the ports to which they forward the two services.
    #[track_caller]
    fn assert_ports(&self, cart: u16, posts: u16) {
        let fleet = &self.fleet;
        fleet.wait_converged(&fleet.spec_revision(fleet.wait_leader()));
        for (service, port) in [(&self.cart, cart), (&self.posts, posts)] {
            for number in fleet.node_numbers() {
                let response = service.get(fleet, number);
                assert_eq!(response, Ok(format!("s{port}")), "{service:?}, n{number}");
            }
        }
    }

    /// Waits until requests for `service` fall through to the default backend, whose responses start with `backend`.
    fn wait_removed(&self, service: &Service) {
        wait_until("the part is removed", FLEET_TIMEOUT, || {
            let numbers = self.fleet.node_numbers().into_iter();
            let mut responses = numbers.map(|number| service.get(&self.fleet, number));
            responses.all(|body| body.is_ok_and(|body| body.starts_with("backend")))
        });
    }

    /// Waits until node 1 reports the problem `id` with `fragment` in its description or cause.
    fn wait_problem(&self, id: &str, fragment: &str) -> v1::Problem {
        wait_for(&format!("{id} with {fragment}"), FLEET_TIMEOUT, || {
            let problems = self.fleet.status_of(1)?.problems;
            let found = problems.iter().find(|problem| {
                let texts = [&problem.sentence, &problem.cause];
                problem.id == id && texts.iter().any(|text| text.contains(fragment))
            });
            found.cloned().ok_or_else(|| format!("{problems:#?}"))
        })
    }
}

fn run(client: &CliClient<'_>, arguments: &str) -> CommandOutput {
    client.run(&arguments.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "no {fragment:?} in:\n{text}");
    }
}
