//! The *fleet record*: a copy of the fleet ID outside the data directory.
//!
//! A node that has lost its store learns from the record that its fleet exists. It then waits for its peers, instead of
//! founding a second fleet (invariant I14). Removing the record allows such a node to found a fleet again.

use std::path::{Path, PathBuf};
use std::{fs, io};

use hafleet_cluster::Cluster;
use hafleet_kit::file;
use hafleet_model::{FleetId, FleetName};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use tokio::task::block_in_place;

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(1_000).backoff_ms(1_000, 60_000);

/// The file `fleet-id` in the directory `DATA_DIR-id`. It holds the fleet's name and ID.
#[derive(Debug, Clone)]
pub struct FleetRecord {
    path: PathBuf,
}

impl FleetRecord {
    pub fn beside(data_dir: &Path) -> Self {
        // `components` drops a trailing slash.
        let mut directory = data_dir.components().as_path().as_os_str().to_owned();
        directory.push("-id");
        let path = Path::new(&directory).join("fleet-id");
        Self { path }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the record, and returns whether it existed.
    ///
    /// # Errors
    /// Returns any other I/O error.
    pub fn remove(&self) -> io::Result<bool> {
        match file::remove(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Returns the recorded ID, or `None` if the record is missing, invalid or of a fleet with another name.
    pub(crate) fn read(&self, fleet: &FleetName) -> Option<FleetId> {
        let text = fs::read_to_string(&self.path).ok()?;
        let (name, id) = text.trim_end().split_once(' ')?;
        id.parse().ok().filter(|_| name == fleet.as_str())
    }

    fn is_missing(&self) -> bool {
        matches!(self.path.try_exists(), Ok(false))
    }

    fn write(&self, fleet: &FleetName, id: FleetId) -> io::Result<()> {
        file::create_dir_all(file::parent_directory(&self.path))?;
        let text = format!("{fleet} {id}\n");
        file::write(&self.path, text.as_bytes(), file::PUBLIC)
    }
}

/// Keeps the fleet record equal to the store's fleet ID, and notices if a user removes the record.
pub(crate) struct FleetRecordLoop {
    pub(crate) record: FleetRecord,
    pub(crate) fleet: FleetName,
    pub(crate) cluster: Cluster,
    /// Whether this run has seen the record. A record that could never be written was not removed by a user.
    pub(crate) was_recorded: bool,
}

impl Reconcile for FleetRecordLoop {
    const NAME: &'static str = "fleet record";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        if self.was_recorded && block_in_place(|| self.record.is_missing()) {
            if let Err(error) = self.cluster.forget_fleet_id().await {
                return Outcome::Failed(error.to_string());
            }
            self.was_recorded = false;
        }
        let Some(id) = self.cluster.fleet_id() else {
            return Outcome::Idle("this node has no fleet ID yet");
        };
        if block_in_place(|| self.record.read(&self.fleet)) != Some(id)
            && let Err(error) = self.record.write(&self.fleet, id)
        {
            return Outcome::Failed(format!(
                "{}: {error}; make its directory writable by the agent's user, or this node may \
                 found a second fleet after losing its data directory",
                self.record.path.display()
            ));
        }
        self.was_recorded = true;
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_outside_the_data_directory() {
        for data_dir in ["/var/lib/hafleet", "/var/lib/hafleet/"] {
            let record = FleetRecord::beside(Path::new(data_dir));
            assert_eq!(record.path(), Path::new("/var/lib/hafleet-id/fleet-id"));
        }
    }

    #[test]
    fn record_applies_only_to_its_fleet_name() {
        let directory = tempfile::tempdir().unwrap();
        let record = FleetRecord::beside(&directory.path().join("data"));
        let [shop, blog] = ["shop", "blog"].map(|name| FleetName::new(name).unwrap());
        assert!(record.is_missing() && !record.remove().unwrap());

        let id = FleetId::generate(3, 7);
        record.write(&shop, id).unwrap();
        assert_eq!((record.read(&shop), record.read(&blog)), (Some(id), None));

        fs::write(record.path(), "shop 7").unwrap();
        assert_eq!(record.read(&shop), None);
        assert!(!record.is_missing() && record.remove().unwrap());
    }
}
