//! Helpers for managing a fleet with AWS clients through the ELB-compatible API.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::agent::AgentSettings;
use crate::client::CommandOutput;
use crate::fleet::Fleet;

/// An access key ID and its secret access key.
pub type AccessKeyPair = [String; 2];

/// Configures an agent to serve the ELB API on port 7442.
pub fn enable_listener(settings: &mut AgentSettings) {
    let section = format!(
        "[elb]\nlisten = \"{}:7442\"\naccess_logs = {:?}\n",
        settings.address,
        access_log_dir(settings)
    );
    settings.extra_sections.push(section);
}

pub fn access_log_dir(settings: &AgentSettings) -> PathBuf {
    settings.home.join("elb-logs")
}

/// Creates an access key for `user` with `role`. The key is valid for one day.
///
/// # Panics
/// Panics if the command fails.
pub fn create_key(fleet: &Fleet, user: &str, role: &str) -> AccessKeyPair {
    create_key_valid_for(fleet, user, role, "1d")
}

/// # Panics
/// Panics if the command fails.
pub fn create_key_valid_for(
    fleet: &Fleet,
    user: &str,
    role: &str,
    valid_for: &str,
) -> AccessKeyPair {
    let ca_dir = fleet.ca().directory().display().to_string();
    let mut arguments = vec!["elb", "key", "create", "--person", user, "--role", role];
    arguments.extend(["--valid-for", valid_for, "--authority", &ca_dir]);
    arguments.extend(["--output", "json"]);
    let key: Value = fleet.client().run(&arguments).expect_code(0).json();
    ["access_key_id", "secret_access_key"].map(|name| {
        key[name]
            .as_str()
            .expect("field should be a string")
            .to_owned()
    })
}

/// Runs `command`, an AWS client, against node `number` with the credentials `key`.
pub fn run_client(
    fleet: &Fleet,
    number: usize,
    key: &AccessKeyPair,
    mut command: Command,
) -> CommandOutput {
    let url = format!("https://{}:7442", fleet.node(number).address());
    let ca_bundle = fleet.ca().directory().join("ca.pem");
    command
        .env("AWS_ENDPOINT_URL_ELASTIC_LOAD_BALANCING", url)
        .env("AWS_CA_BUNDLE", ca_bundle)
        .env("AWS_ACCESS_KEY_ID", &key[0])
        .env("AWS_SECRET_ACCESS_KEY", &key[1])
        .env("AWS_DEFAULT_REGION", "eu-west-1")
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .env("AWS_CONFIG_FILE", "/dev/null")
        .env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    fleet.client().run_command(command)
}
