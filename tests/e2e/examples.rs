//! Runs the unmodified specs in `examples` with real clients and servers of their protocols. The servers, steps and
//! assertions of each example are in `tests/python/examples`.

use std::fs;
use std::process::Command;

use hafleet_tests::Fleet;
use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::host::{hafleet_binary, python, repository_root};

/// Applies the example `name`, whose servers are in `network`, and runs its script.
fn run_example(name: &str, network: &str) {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().nodes(1).start();
    fleet.route_to_outside(network);
    let client = fleet.client();
    let (host, directory) = (
        format!("{name}.example.com"),
        fleet.scratch().directory(name),
    );
    let certificate = TestCertificate::generate(directory.clone(), &host, "ec:prime256v1");
    let [pem, key] = ["cert.pem", "key.pem"].map(|file| certificate.path(file));
    let put = ["certificate", "put", &format!("{host}.pem"), &pem, &key];
    client.run(&put).expect_code(0);
    let spec = repository_root().join(format!("examples/{name}.yaml"));
    fleet.apply_and_wait(1, &fs::read_to_string(spec).expect("the example"));

    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join(format!("tests/python/examples/test_{name}.py")))
        .current_dir(directory)
        .env("HAFLEET", hafleet_binary())
        .env("HAFLEET_ENDPOINT", fleet.node(1).endpoint())
        .env(
            "HAFLEET_IDENTITY",
            client.identity.as_ref().expect("an admin identity"),
        )
        .env("PYTHONPATH", repository_root().join("tests/python"))
        .env("CLIENT", fleet.outside_address().to_string());
    client.run_command(command).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn grpc_example_routes_calls_and_streams_to_serving_servers() {
    run_example("grpc", "10.0.5.0/24");
}

#[test]
#[ignore = "needs root"]
fn chat_example_keeps_a_browsers_websockets_across_a_reload() {
    run_example("chat", "10.0.6.0/24");
}

/// These tests need packages that only `make test-long` installs.
mod long {
    use super::run_example;

    #[test]
    #[ignore = "needs root"]
    fn postgres_example_follows_a_failover() {
        run_example("postgres", "10.0.9.0/24");
    }

    #[test]
    #[ignore = "needs root"]
    fn mail_example_passes_the_client_address_to_postfix_and_dovecot() {
        run_example("mail", "10.0.10.0/24");
    }
}
