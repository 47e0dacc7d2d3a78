//! What of a configuration the machine cannot have, such as ports that other programs listen on.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use hafleet_model::spec::Finding;

use super::Inspector;
use super::adopt::Current;
use crate::partial::Obstacles;
use crate::process::{ProcessId, find_ours, strangers};
use crate::render::{CertificateList, Listener, MAPS, Prelude, Rendered};

impl Inspector {
    /// The processes that we or the service have started. The one that serves may be from another directory.
    pub(super) fn ours(&self) -> Vec<ProcessId> {
        if self.settings().process.is_service() {
            return self.service_processes();
        }
        let found = find_ours(self.files())
            .into_iter()
            .map(|found| found.process);
        let serving = self.serving();
        let serving = serving.borrow().as_ref().map(|current| current.process);
        found.chain(serving).collect()
    }

    /// The ports that `wanted` binds and `before` does not, and that another program of this machine has, with their places in the
    /// spec. The kernel would refuse most of them; but another HAProxy of the same user shares its ports (`SO_REUSEPORT`), and each
    /// would get a part of the connections.
    pub fn taken_ports(&self, wanted: &Rendered, before: &[Listener]) -> Vec<Finding> {
        let taken = self.taken(wanted.listeners(), before).into_iter();
        let findings = taken.map(|(listener, words)| {
            let path = wanted.origin_of_listener(&listener);
            Finding::new(path.unwrap_or_default(), words)
        });
        let mut findings: Vec<_> = findings.collect();
        findings.dedup();
        findings
    }

    /// Those of `wanted` that are not in `before` and that another program has, and which.
    pub(super) fn taken(
        &self,
        wanted: &[Listener],
        before: &[Listener],
    ) -> Vec<(Listener, String)> {
        let is_new =
            |listener: &&Listener| !before.iter().any(|known| known.is_same_place(listener));
        let mut new = wanted.iter().filter(is_new).peekable();
        if new.peek().is_none() || self.is_in_another_network() {
            return Vec::new();
        }
        let strangers = strangers(&self.ours());
        let new: Vec<Listener> = new.copied().collect();
        let taken = new.iter().filter_map(|listener| {
            let mut strangers = strangers.iter();
            let stranger = strangers.find(|stranger| {
                let mut alike = new.iter().filter(|other| is_one_bind(other, listener));
                alike.any(|other| other.overlaps(stranger.address))
            })?;
            let words = format!("port {} is taken by {}", listener.port, stranger.name());
            Some((*listener, words))
        });
        taken.collect()
    }

    /// What of `text` this machine cannot have now, as far as that can be told without HAProxy.
    pub(super) fn missing(&self, text: &str) -> Obstacles {
        let mut obstacles = Obstacles::default();
        if self.settings().process.may_be_inside() {
            // What a container has, this machine cannot tell.
            return obstacles;
        }
        self.add_taken(&mut obstacles, text);
        obstacles.add(text, |listener| {
            let error = TcpListener::bind((listener.address?, 0)).err()?;
            Some(format!("cannot listen: {error}"))
        });
        let maps = Prelude::value(text, &format!("setenv {MAPS}"));
        obstacles.add_without_files(text, |path| missing_file(path, maps.as_deref()));
        obstacles
    }

    /// Adds the binds of `text` whose port another program has.
    pub(super) fn add_taken(&self, obstacles: &mut Obstacles, text: &str) {
        let wanted = Rendered::from_text(text, "");
        let taken = self.taken(wanted.listeners(), &[]);
        add_binds(obstacles, text, &taken);
    }

    /// Whether nothing of what `current` was started without can be had by now.
    pub(super) fn still_lacks(&self, current: &Current) -> bool {
        let Ok(Some(text)) = self.files().read_config() else {
            return false;
        };
        let missing = self.missing(&text).words();
        // Who has a port may be another process of the same program.
        let place = |words: &str| words.split_once(": ").map(|(place, _)| place.to_owned());
        let mut left_out = current.left_out.iter();
        left_out.all(|known| missing.iter().any(|now| place(now) == place(known)))
    }

    /// What HAProxy has to do without for now, and why, a line each.
    pub fn left_out(&self) -> Vec<String> {
        self.alive()
            .map_or_else(Vec::new, |current| current.left_out)
    }
}

/// The file `path` of a bind if it is not there; of a list of certificates in the directory `maps`, the first of them that is not.
fn missing_file(path: &Path, maps: Option<&Path>) -> Option<PathBuf> {
    let is_missing = |path: &&Path| path.is_absolute() && !path.exists();
    let list = path.strip_prefix(format!("${{{MAPS}}}")).ok();
    let list = list.filter(|list| CertificateList::is_one(list));
    let Some((maps, list)) = maps.zip(list) else {
        return Some(path).filter(is_missing).map(Path::to_owned);
    };
    let files = fs::read_to_string(maps.join(list)).ok()?;
    let missing = files.lines().map(Path::new).find(is_missing);
    missing.map(Path::to_owned)
}

/// Adds the binds of `text` at ports that are `taken`, and by whom.
pub(super) fn add_binds(obstacles: &mut Obstacles, text: &str, taken: &[(Listener, String)]) {
    obstacles.add(text, |listener| {
        let mut taken = taken.iter();
        let (_, words) = taken.find(|(known, _)| known.is_same_place(listener))?;
        Some(words.clone())
    });
}

/// Whether one cannot be had without the other: all addresses are those of both families, and one alone is not what was asked for.
fn is_one_bind(one: &Listener, other: &Listener) -> bool {
    let is_any = |listener: &Listener| {
        listener
            .address
            .is_none_or(|address| address.is_unspecified())
    };
    one == other || (one.port == other.port && is_any(one) && is_any(other))
}
