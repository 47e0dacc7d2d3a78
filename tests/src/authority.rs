//! A fleet's root CA, managed through `hafleet pki`.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machine::hafleet;

/// A root CA and the identities that it has issued, each in a subdirectory of one directory.
#[derive(Debug)]
pub struct Authority {
    root: PathBuf,
    fleet: String,
}

impl Authority {
    /// Creates the root CA of `fleet` below `root`.
    pub fn create(fleet: &str, root: PathBuf) -> Self {
        let ca = Self {
            root,
            fleet: fleet.to_owned(),
        };
        pki(
            &["init", "--fleet", fleet, "--dir"],
            &[&ca.root.join("authority")],
        );
        ca
    }

    pub fn fleet(&self) -> &str {
        &self.fleet
    }

    /// Returns the directory with the CA's own certificate and key.
    pub fn directory(&self) -> PathBuf {
        self.root.join("authority")
    }

    /// Issues an identity to the node `id` and returns its directory.
    pub fn node(&self, id: &str, address: Ipv4Addr) -> PathBuf {
        self.issue(id, &["--node", id, "--address", &address.to_string()])
    }

    /// Issues a second identity to the node `id` for another address, and returns its directory, which is called
    /// `name`.
    pub fn twin(&self, name: &str, id: &str, address: Ipv4Addr) -> PathBuf {
        self.issue(name, &["--node", id, "--address", &address.to_string()])
    }

    /// Issues an identity to a user and returns its directory.
    pub fn person(&self, name: &str, role: &str) -> PathBuf {
        self.issue(name, &["--person", name, "--role", role])
    }

    fn issue(&self, name: &str, subject_arguments: &[&str]) -> PathBuf {
        let out = self.root.join(name);
        let mut command = Command::new(hafleet());
        command
            .args(["pki", "issue"])
            .args(subject_arguments)
            .arg("--authority")
            .arg(self.directory())
            .arg("--out")
            .arg(&out);
        succeed(&mut command);
        out
    }
}

fn pki(arguments: &[&str], paths: &[&Path]) {
    succeed(Command::new(hafleet()).arg("pki").args(arguments).args(paths));
}

fn succeed(command: &mut Command) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
