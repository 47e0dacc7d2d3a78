//! A fleet's root CA, managed through `hafleet pki`.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use crate::host::hafleet_binary;

/// A root CA and the identities (certificates with keys) that it has issued. Each has its own subdirectory of `root`.
#[derive(Debug)]
pub struct TestCa {
    root: PathBuf,
    fleet_name: String,
}

impl TestCa {
    pub fn create(fleet: &str, root: PathBuf) -> Self {
        let ca = Self {
            root,
            fleet_name: fleet.to_owned(),
        };
        run_checked(
            Command::new(hafleet_binary())
                .args(["pki", "init", "--fleet", fleet, "--dir"])
                .arg(ca.directory()),
        );
        ca
    }

    pub fn fleet_name(&self) -> &str {
        &self.fleet_name
    }

    /// Returns the directory with the CA's own certificate and key.
    pub fn directory(&self) -> PathBuf {
        self.root.join("authority")
    }

    /// Issues an identity to the node `id` and returns its directory.
    pub fn issue_node(&self, id: &str, address: Ipv4Addr) -> PathBuf {
        self.issue(id, &["--node", id, "--address", &address.to_string()])
    }

    /// Issues a second identity for the node `id`, with another address. Returns the path of `directory_name`.
    pub fn issue_duplicate_node(
        &self,
        directory_name: &str,
        id: &str,
        address: Ipv4Addr,
    ) -> PathBuf {
        self.issue(
            directory_name,
            &["--node", id, "--address", &address.to_string()],
        )
    }

    /// Issues an identity to a user and returns its directory.
    pub fn issue_user(&self, name: &str, role: &str) -> PathBuf {
        self.issue(name, &["--person", name, "--role", role])
    }

    fn issue(&self, name: &str, subject_arguments: &[&str]) -> PathBuf {
        let out = self.root.join(name);
        let mut command = Command::new(hafleet_binary());
        command
            .args(["pki", "issue"])
            .args(subject_arguments)
            .arg("--authority")
            .arg(self.directory())
            .arg("--out")
            .arg(&out);
        run_checked(&mut command);
        out
    }
}

fn run_checked(command: &mut Command) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
