//! A fleet that clients of AWS's Elastic Load Balancing manage, and the environment in which they find it.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::agent::Settings;
use crate::client::Finished;
use crate::fleet::Fleet;

/// An access key and its secret.
pub type Key = [String; 2];

/// Has an agent listen for clients of ELB.
pub fn listen(settings: &mut Settings) {
    let part = format!(
        "[elb]\nlisten = \"{}:7442\"\naccess_logs = {:?}\n",
        settings.address,
        logs(settings)
    );
    settings.parts.push(part);
}

/// Where an agent writes access logs.
pub fn logs(settings: &Settings) -> PathBuf {
    settings.home.join("elb-logs")
}

/// Makes an access key for `person` in a role.
///
/// # Panics
/// When the fleet does not take it.
pub fn key(fleet: &Fleet, person: &str, role: &str) -> Key {
    key_for(fleet, person, role, "1d")
}

/// The same that counts for as long as `valid_for` says.
///
/// # Panics
/// When the fleet does not take it.
pub fn key_for(fleet: &Fleet, person: &str, role: &str, valid_for: &str) -> Key {
    let authority = fleet.authority().directory().display().to_string();
    let mut arguments = vec!["elb", "key", "create", "--person", person, "--role", role];
    arguments.extend(["--valid-for", valid_for, "--authority", &authority]);
    arguments.extend(["--output", "json"]);
    let key: Value = fleet.client().run(&arguments).expect_code(0).json();
    ["access_key_id", "secret_access_key"]
        .map(|name| key[name].as_str().expect("field should be a string").to_owned())
}

/// Runs a client that calls node `number` with `key`, to its end.
pub fn call(fleet: &Fleet, number: usize, key: &Key, mut command: Command) -> Finished {
    let url = format!("https://{}:7442", fleet.node(number).address());
    let authority = fleet.authority().directory().join("ca.pem");
    command
        .env("AWS_ENDPOINT_URL_ELASTIC_LOAD_BALANCING", url)
        .env("AWS_CA_BUNDLE", authority)
        .env("AWS_ACCESS_KEY_ID", &key[0])
        .env("AWS_SECRET_ACCESS_KEY", &key[1])
        .env("AWS_DEFAULT_REGION", "eu-west-1")
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .env("AWS_CONFIG_FILE", "/dev/null")
        .env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    fleet.client().finish(command)
}
