//! Detects the binds of a configuration that are unavailable on this machine, because their port is in use or their
//! address or certificate is missing. HAProxy is then started with those binds omitted, so that the others can serve.
//!
//! A *bind* is a `bind` line of the configuration. A *listener* is one address and port on which a bind listens.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use hafleet_model::spec::Diagnostic;

use super::Inspector;
use super::adopt::ActiveProcess;
use crate::partial::UnavailableBinds;
use crate::process::{ProcessId, find_managed, foreign_listeners};
use crate::render::{CertificateList, Listener, MAPS_DIR_VAR, Prelude, RenderedConfig};

impl Inspector {
    /// Returns this node's HAProxy processes, whether the agent or a service manager supervises them.
    pub(super) fn supervised_processes(&self) -> Vec<ProcessId> {
        if self.settings().process.is_service() {
            return self.service_processes();
        }
        let started = find_managed(self.files())
            .into_iter()
            .map(|managed| managed.process);
        // `find_managed` misses the active process if it was started from another data directory.
        let active = self.watch_active();
        let active = active.borrow().as_ref().map(|current| current.process);
        started.chain(active).collect()
    }

    /// Returns a diagnostic for each new listener whose port another program uses. A listener of `desired` is new if it
    /// is not in `existing`.
    ///
    /// This check is needed because HAProxy can start despite a conflict. If the other program is an HAProxy that runs
    /// as the same user, both processes silently share the port (`SO_REUSEPORT`) and split its connections.
    pub fn port_conflicts(
        &self,
        desired: &RenderedConfig,
        existing: &[Listener],
    ) -> Vec<Diagnostic> {
        let conflicts = self
            .conflicting_listeners(desired.listeners(), existing)
            .into_iter();
        let diagnostics = conflicts.map(|(listener, message)| {
            let path = desired.origin_of_listener(&listener);
            Diagnostic::new(path.unwrap_or_default(), message)
        });
        let mut diagnostics: Vec<_> = diagnostics.collect();
        diagnostics.dedup();
        diagnostics
    }

    /// Like [`Self::port_conflicts`], but returns each conflicting listener with a message that names the other
    /// program. Finds no conflicts if HAProxy runs in another network namespace.
    pub(super) fn conflicting_listeners(
        &self,
        desired: &[Listener],
        existing: &[Listener],
    ) -> Vec<(Listener, String)> {
        let is_new = |listener: &&Listener| {
            !existing
                .iter()
                .any(|other| other.has_same_address(listener))
        };
        let new_listeners: Vec<Listener> = desired.iter().filter(is_new).copied().collect();
        if new_listeners.is_empty() || self.is_in_another_network() {
            return Vec::new();
        }
        let foreign_sockets = foreign_listeners(&self.supervised_processes());
        let mut conflicts = Vec::new();
        for listener in &new_listeners {
            let conflict = foreign_sockets
                .iter()
                .find(|foreign| bind_overlaps(listener, &new_listeners, foreign.address));
            if let Some(foreign) = conflict {
                let message = format!("port {} is taken by {}", listener.port, foreign.owner());
                conflicts.push((*listener, message));
            }
        }
        conflicts
    }

    /// Returns the unavailable binds in the configuration `text`. Uses only checks that need no running HAProxy.
    pub(super) fn unavailable_binds(&self, text: &str) -> UnavailableBinds {
        let mut unavailable = UnavailableBinds::default();
        if self.settings().process.allows_container() {
            // HAProxy may run in a container, and the host cannot tell what is available there.
            return unavailable;
        }
        self.add_port_conflicts(&mut unavailable, text);
        unavailable.add(text, |listener| {
            // Binding to port 0 tests only whether this machine has the address.
            let error = TcpListener::bind((listener.address?, 0)).err()?;
            Some(format!("cannot listen: {error}"))
        });
        let maps_dir = Prelude::value(text, &format!("setenv {MAPS_DIR_VAR}"));
        unavailable.add_missing_files(text, |path| missing_file(path, maps_dir.as_deref()));
        unavailable
    }

    pub(super) fn add_port_conflicts(&self, unavailable: &mut UnavailableBinds, text: &str) {
        let desired = RenderedConfig::from_text(text, "");
        let conflicts = self.conflicting_listeners(desired.listeners(), &[]);
        add_binds(unavailable, text, &conflicts);
    }

    /// Returns whether everything that `active_process` omitted at startup is a bind that is still unavailable.
    pub(super) fn omissions_persist(&self, active_process: &ActiveProcess) -> bool {
        let Ok(Some(text)) = self.files().read_config() else {
            return false;
        };
        let unavailable = self.unavailable_binds(&text).messages();
        // Each message is `BIND: REASON`. Compare only the bind, because the reason contains a PID that may change.
        let bind_of = |message: &str| message.split_once(": ").map(|(bind, _)| bind.to_owned());
        let mut omitted = active_process.omitted.iter();
        omitted.all(|recorded| {
            unavailable
                .iter()
                .any(|entry| bind_of(entry) == bind_of(recorded))
        })
    }

    /// Describes the binds that the active process omits, each with the reason.
    pub fn omitted(&self) -> Vec<String> {
        self.live_process()
            .map_or_else(Vec::new, |current| current.omitted)
    }

    /// Returns the addresses of the active process's listening TCP sockets.
    pub fn listening_addresses(&self) -> Vec<SocketAddr> {
        self.live_process().map_or_else(Vec::new, |current| {
            current
                .sockets
                .iter()
                .map(|socket| socket.address)
                .collect()
        })
    }
}

/// Returns the missing file that makes `path` unusable, if any. For a `crt-list` in `maps_dir`, this is the list's
/// first missing certificate. For any other file, it is `path` itself.
fn missing_file(path: &Path, maps_dir: Option<&Path>) -> Option<PathBuf> {
    let is_missing = |path: &Path| path.is_absolute() && !path.exists();
    if let Some(maps_dir) = maps_dir
        && let Ok(relative_path) = path.strip_prefix(format!("${{{MAPS_DIR_VAR}}}"))
        && CertificateList::is_crt_list(relative_path)
    {
        let crt_list = fs::read_to_string(maps_dir.join(relative_path)).ok()?;
        // SNI filters may follow a path.
        let paths = crt_list.lines().filter_map(|line| line.split(' ').next());
        let mut certificates = paths.map(Path::new);
        return certificates
            .find(|certificate| is_missing(certificate))
            .map(Path::to_owned);
    }
    is_missing(path).then(|| path.to_owned())
}

/// Marks each bind in the configuration `text` as unavailable if it appears in `conflicts`.
pub(super) fn add_binds(
    unavailable: &mut UnavailableBinds,
    text: &str,
    conflicts: &[(Listener, String)],
) {
    unavailable.add(text, |listener| {
        let mut conflicts = conflicts.iter();
        let (_, message) =
            conflicts.find(|(conflicting, _)| conflicting.has_same_address(listener))?;
        Some(message.clone())
    });
}

/// Returns whether `address` overlaps `listener`, or another of `all_listeners` that belongs to the same bind.
fn bind_overlaps(listener: &Listener, all_listeners: &[Listener], address: SocketAddr) -> bool {
    all_listeners
        .iter()
        .any(|other| is_same_bind(other, listener) && other.overlaps(address))
}

/// Returns whether two listeners belong to one bind. A wildcard bind has an IPv4 and an IPv6 listener, and a conflict
/// on either makes the whole bind unavailable.
fn is_same_bind(first: &Listener, second: &Listener) -> bool {
    let is_wildcard = |listener: &Listener| {
        listener
            .address
            .is_none_or(|address| address.is_unspecified())
    };
    first == second || (first.port == second.port && is_wildcard(first) && is_wildcard(second))
}
