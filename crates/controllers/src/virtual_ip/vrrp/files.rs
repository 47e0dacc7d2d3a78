//! The files through which the agent communicates with the *supervisor* (`hafleet agent vrrp`), the process that runs
//! keepalived. Either process keeps working while the other is down.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use hafleet_kit::file;
use rustix::fs::FlockOperation;

const RANK_FILE_PREFIX: &str = "place-";

/// The paths in the `vrrp` subdirectory of a node's data directory.
#[derive(Debug, Clone)]
pub(crate) struct VrrpFiles(PathBuf);

impl VrrpFiles {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("vrrp"))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.0
    }

    /// Returns the path of keepalived's configuration. The agent removes the file if the node cannot hold any VIP.
    pub(super) fn configuration(&self) -> PathBuf {
        self.0.join("keepalived.conf")
    }

    /// Returns the file with the VRRP priority adjustment for HAProxy's health. The supervisor writes it.
    pub(super) fn health_file(&self) -> PathBuf {
        self.0.join("serves")
    }

    /// Returns the file with the VRRP priority adjustment for this node's *rank*: its position in the failover order of
    /// `address`. The agent writes it.
    pub(super) fn rank_file(&self, address: IpAddr) -> PathBuf {
        self.0.join(format!("{RANK_FILE_PREFIX}{address}"))
    }

    /// Returns the VIPs that have a rank file.
    pub(super) fn ranked_addresses(&self) -> Vec<IpAddr> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names
            .filter_map(|name| name.strip_prefix(RANK_FILE_PREFIX)?.parse().ok())
            .collect()
    }

    /// Returns the path at which the supervisor records each held VIP and when it was acquired, in Unix milliseconds.
    pub(super) fn held_file(&self) -> PathBuf {
        self.0.join("held.json")
    }

    /// Returns the path at which the agent records why each VIP moved here, so that the reason survives a restart.
    pub(super) fn causes_file(&self) -> PathBuf {
        self.0.join("causes.json")
    }

    /// Returns the path at which the agent remembers the unicast peers of each VIP.
    pub(super) fn peers_file(&self) -> PathBuf {
        self.0.join("peers.json")
    }

    /// Returns the path at which the supervisor records foreign routers that use the virtual router ID of a VIP.
    pub(super) fn id_conflicts_file(&self) -> PathBuf {
        self.0.join("id-conflicts.json")
    }

    /// Takes the supervisor's lock, and holds it until the returned file is dropped. The agent detects the lock with
    /// [`hafleet_haproxy::is_in_use`]. Fails with [`io::ErrorKind::WouldBlock`] if another supervisor holds the lock.
    pub(super) fn lock(&self) -> io::Result<fs::File> {
        file::create_dir_all(&self.0)?;
        let lock = file::create(&self.0.join("lock"), file::PUBLIC)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(lock)
    }
}

/// Writes `text` to `path` unless the file already contains it. Returns whether the file was written.
pub(super) fn write_if_changed(path: &Path, text: &str) -> io::Result<bool> {
    if fs::read(path).is_ok_and(|current| current == text.as_bytes()) {
        return Ok(false);
    }
    file::write(path, text.as_bytes(), file::PUBLIC)?;
    Ok(true)
}

/// Reads a JSON map keyed by IP address. A missing or invalid file yields an empty map.
pub(super) fn read_address_map<T: serde::de::DeserializeOwned>(path: &Path) -> BTreeMap<IpAddr, T> {
    let text = fs::read(path).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}
