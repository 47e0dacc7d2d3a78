//! A JSON list of servers for the `file` discovery source.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::scratch::ScratchDir;

/// A server list on disk. All nodes can read it, because they share a file system.
#[derive(Debug)]
pub struct ServerListFile {
    path: PathBuf,
}

impl ServerListFile {
    /// Reserves a path in a new directory, without creating the file.
    pub fn new(scratch: &ScratchDir) -> Self {
        let directory = scratch.new_path("server-list");
        fs::create_dir(&directory).expect("scratch subdirectory should be created");
        Self {
            path: directory.join("servers.json"),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the list atomically. Each server is named `s<port>`.
    pub fn write(&self, servers: impl IntoIterator<Item = SocketAddr>) {
        let to_json = |address: SocketAddr| {
            let name = format!("s{}", address.port());
            serde_json::json!({"name": name, "address": address.ip(), "port": address.port()})
        };
        self.write_json(&servers.into_iter().map(to_json).collect());
    }

    /// Like [`Self::write`], but lets the source name each server after its address.
    pub fn write_unnamed(&self, servers: impl IntoIterator<Item = SocketAddr>) {
        let to_json = |address: SocketAddr| serde_json::json!({"address": address.ip(), "port": address.port()});
        self.write_json(&servers.into_iter().map(to_json).collect());
    }

    /// Replaces the list atomically with the JSON array `list`.
    pub fn write_json(&self, list: &serde_json::Value) {
        let temporary_path = self.path.with_extension("next");
        fs::write(&temporary_path, list.to_string())
            .expect("temporary server list should be writable");
        fs::rename(temporary_path, &self.path).expect("server list should be replaced");
    }

    /// Deletes the file. The discovery source treats a missing file as an error, not as an empty list.
    pub fn remove(&self) {
        fs::remove_file(&self.path).expect("server list should exist");
    }

    /// Returns a spec whose backend `app` gets its servers from this file. See [`spec_with_source`].
    pub fn spec(&self, lines: &[&str]) -> String {
        let source = format!("file: {{ path: {} }}", self.path.display());
        spec_with_source(&source, lines)
    }
}

/// Returns a spec whose backend `app` gets all its servers from `source`, with additional `lines` in the `discovery`
/// section. The poll interval is one second.
pub fn spec_with_source(source: &str, lines: &[&str]) -> String {
    let lines: String = lines.iter().map(|line| format!("  {line}\n")).collect();
    format!(
        "version: 1\ndiscovery:\n  poll_interval: 1s\n{lines}\
         frontends:\n  - name: web\n    binds: [{{ address: node, port: 8080 }}]\n    default_backend: app\n\
         backends:\n  - name: app\n    sources:\n      - {source}\n"
    )
}
