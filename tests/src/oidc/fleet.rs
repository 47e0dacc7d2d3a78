//! Configures sign-in for a fleet under test, and runs `hafleet login`.

use std::net::TcpStream;

use serde_json::{Value, json};

use super::CA_FILE;
use crate::agent::JOIN_PORT;
use crate::client::{CliClient, CommandOutput};
use crate::deadline::wait_until;
use crate::fleet::{FLEET_TIMEOUT, Fleet};

impl Fleet {
    /// Returns a spec with the team `shop` and a `sign_in` section that lists `providers`. `ca_pem` is the CA that
    /// signed the providers' HTTPS certificates.
    pub fn spec_with_sign_in(&self, providers: &[Value], ca_pem: &str) -> String {
        let spec = self.spec_with_teams("first", &["shop"]);
        let (providers, files) = (json!(providers), json!({CA_FILE: ca_pem}));
        format!("{spec}sign_in: {providers}\nfiles: {files}\n")
    }

    /// Creates the intermediate CA, applies `spec`, and waits until every node listens for sign-ins.
    pub fn enable_sign_in(&self, spec: &str) {
        self.create_intermediate_ca();
        self.apply_and_wait(1, spec);
        for number in self.node_numbers() {
            self.wait_sign_in_port(number);
        }
    }

    pub fn wait_sign_in_port(&self, number: usize) {
        let address = (self.node(number).address(), JOIN_PORT);
        wait_until("the sign-in port is open", FLEET_TIMEOUT, || {
            self.outside().run(|| TcpStream::connect(address).is_ok())
        });
    }

    /// Returns the path of the root CA certificate, for `hafleet login --ca`.
    pub fn root_ca_path(&self) -> String {
        let identity = &self.node(1).settings().identity_dir;
        identity.join("ca.pem").display().to_string()
    }

    /// Runs `hafleet login` as `client`, with `token` from `provider` and the additional `options`.
    pub fn login_with_token(
        &self,
        client: &CliClient<'_>,
        provider: &str,
        token: &str,
        options: &[&str],
    ) -> CommandOutput {
        let ca = self.root_ca_path();
        let arguments = ["login", "--ca", &ca, "--provider", provider];
        let arguments = [&arguments[..], &["--token-env", "ID_TOKEN"], options].concat();
        client.run_with(&arguments, |command| {
            command.env("ID_TOKEN", token);
        })
    }
}
