//! What an agent and `hafleet vrrp` tell each other: files, so that neither needs the other to run.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use hafleet_kit::file;
use rustix::fs::FlockOperation;

const PLACE: &str = "place-";

/// Where they are.
#[derive(Debug, Clone)]
pub(crate) struct Files(PathBuf);

impl Files {
    /// Those of the node whose state is in `data_dir`.
    pub(crate) fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("vrrp"))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.0
    }

    /// What keepalived reads; none where the node takes part in nothing. The agent writes it.
    pub(super) fn configuration(&self) -> PathBuf {
        self.0.join("keepalived.conf")
    }

    /// Whether HAProxy serves, as a part of the node's priority. `hafleet vrrp` writes it.
    pub(super) fn serves(&self) -> PathBuf {
        self.0.join("serves")
    }

    /// The node's place for `address`, as a part of its priority. The agent writes it.
    pub(super) fn place(&self, address: IpAddr) -> PathBuf {
        self.0.join(format!("{PLACE}{address}"))
    }

    /// The addresses for which the node has a place.
    pub(super) fn places(&self) -> Vec<IpAddr> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names
            .filter_map(|name| name.strip_prefix(PLACE)?.parse().ok())
            .collect()
    }

    /// The addresses that the machine has, and since when, in milliseconds since 1970. `hafleet vrrp` writes it.
    pub(super) fn held(&self) -> PathBuf {
        self.0.join("held.json")
    }

    /// Why it got them, for the agent's next start.
    pub(super) fn causes(&self) -> PathBuf {
        self.0.join("causes.json")
    }

    /// Has [`hafleet_haproxy::is_in_use`] tell that keepalived is looked after, until what is returned is dropped.
    ///
    /// # Errors
    /// When somebody looks after it already, or the system refuses.
    pub(super) fn hold(&self) -> io::Result<fs::File> {
        file::make_directory(&self.0)?;
        let lock = file::create(&self.0.join("lock"), file::PUBLIC)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(lock)
    }
}

/// Writes `text` to `path`, unless that is what it says. Whether it was written.
pub(super) fn put(path: &Path, text: &str) -> io::Result<bool> {
    if fs::read(path).is_ok_and(|there| there == text.as_bytes()) {
        return Ok(false);
    }
    file::write(path, text.as_bytes(), file::PUBLIC)?;
    Ok(true)
}

/// The times in a file that has them by address; none where there is no such file.
pub(super) fn by_address<T: serde::de::DeserializeOwned>(path: &Path) -> BTreeMap<IpAddr, T> {
    let text = fs::read(path).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}
