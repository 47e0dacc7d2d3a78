//! A simulated host. Its disk and clock survive restarts of the node's process.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hafleet_cluster::machines::{Clock, Storage};
use hafleet_cluster::{Store, StoreError};
use hafleet_model::FleetId;

use crate::disk::{BlockDevice, DeviceHandle, DiskFaults, MemoryStorage};
use crate::flaw::DurabilityBug;
use crate::node::NodeProcess;
use crate::plan::Millis;
use crate::rng::Rng;

#[derive(Debug)]
enum Disk {
    Memory(Arc<MemoryStorage>),
    Device(Arc<BlockDevice>),
}

impl Disk {
    fn memory(bug: Option<DurabilityBug>) -> Self {
        let storage: Arc<MemoryStorage> = Arc::default();
        if let Some(bug) = bug {
            storage.inject_bug(bug);
        }
        Self::Memory(storage)
    }
}

#[derive(Debug)]
pub(crate) struct Machine {
    disk: Disk,
    wall_offset_ms: Arc<AtomicI64>,
    pub(crate) process: Option<NodeProcess>,
    /// The process is frozen, and handles no events, until this time.
    pub(crate) stalled_until: Millis,
    /// The start and end of the period in which the disk is unresponsive.
    pub(crate) disk_hang: Option<(Millis, Millis)>,
    pub(crate) reaches_aws: bool,
    pub(crate) has_revocation_list: bool,
    /// Whether the disk is full. A power failure does not reset this.
    pub(crate) is_disk_full: bool,
    pub(crate) was_wiped: bool,
}

/// The wall-clock time at the start of a simulation, in September 2026.
const START_UNIX_MS: i64 = 1_790_000_000_000;

impl Machine {
    /// Creates a stopped machine. With `has_real_store`, it runs the production store on a simulated block device.
    /// Otherwise it uses a faster in-memory store. `bug` makes the in-memory store lose data, to verify that the
    /// simulation detects the loss.
    pub(crate) fn new(has_real_store: bool, bug: Option<DurabilityBug>) -> Self {
        Self {
            disk: match has_real_store {
                true => Disk::Device(Arc::default()),
                false => Disk::memory(bug),
            },
            wall_offset_ms: Arc::new(AtomicI64::new(START_UNIX_MS)),
            process: None,
            stalled_until: 0,
            disk_hang: None,
            reaches_aws: true,
            has_revocation_list: true,
            is_disk_full: false,
            was_wiped: false,
        }
    }

    pub(crate) fn open_storage(&self) -> Result<Arc<dyn Storage>, StoreError> {
        match &self.disk {
            Disk::Memory(storage) => Ok(Arc::clone(storage) as _),
            Disk::Device(blocks) => {
                let blocks = Arc::clone(blocks);
                let is_new = blocks.is_empty();
                let device = Arc::clone(&blocks);
                let store = Store::open_on("blocks", move || DeviceHandle(Arc::clone(&device)));
                if is_new && store.is_err() {
                    // Discard the half-initialised store. Production never keeps one either, because it renames a new
                    // store into place only after initialising it.
                    blocks.clear();
                }
                Ok(store?)
            }
        }
    }

    /// See [`MemoryStorage::wipe`]. Plans with lost disks do not use the production store.
    pub(crate) fn wipe(&mut self, fleet_id: Option<FleetId>, keeps_store_id: bool) {
        if let Disk::Memory(storage) = &self.disk {
            storage.wipe(fleet_id, keeps_store_id);
            self.was_wiped = true;
        }
    }

    /// See [`MemoryStorage::invalidate_store_id`]. Does nothing with the production store.
    pub(crate) fn invalidate_store_id(&self) {
        if let Disk::Memory(storage) = &self.disk {
            storage.invalidate_store_id();
        }
    }

    /// Sets the disk's faults. Ignores `faults.is_full`, and uses [`Self::is_disk_full`] instead.
    pub(crate) fn set_disk_faults(&self, faults: DiskFaults) {
        let faults = DiskFaults {
            is_full: self.is_disk_full,
            ..faults
        };
        match &self.disk {
            Disk::Memory(storage) => storage.set_faults(faults),
            Disk::Device(blocks) => blocks.set_faults(faults),
        }
    }

    pub(crate) fn has_lost_power(&self) -> bool {
        match &self.disk {
            Disk::Memory(storage) => storage.has_lost_power(),
            Disk::Device(blocks) => blocks.has_lost_power(),
        }
    }

    /// Stops the process immediately. Completed writes survive, unless a [`DurabilityBug`] was injected.
    pub(crate) fn lose_power(&mut self) {
        self.process = None;
        self.stalled_until = 0;
        self.disk_hang = None;
        self.set_disk_faults(DiskFaults::default());
        if let Disk::Memory(storage) = &self.disk {
            storage.lose_power();
        }
    }

    pub(crate) fn restore_power(&self, rng: &mut Rng) {
        match &self.disk {
            Disk::Memory(storage) => storage.restore_power(),
            Disk::Device(blocks) => blocks.restore_power(rng),
        }
        self.set_disk_faults(DiskFaults::default());
    }

    /// Returns when the disk becomes responsive again, or 0 if it has not hung.
    pub(crate) fn disk_hang_ends_at(&self) -> Millis {
        self.disk_hang.map_or(0, |(_, until)| until)
    }

    pub(crate) fn step_wall_clock(&self, by_ms: i64) {
        self.wall_offset_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Returns the machine's monotonic and wall clocks, which follow the simulated time in `now`.
    pub(crate) fn clock(&self, started_at: Instant, now: &Arc<AtomicU64>) -> Clock {
        let monotonic = Arc::clone(now);
        let wall = Arc::clone(now);
        let offset = Arc::clone(&self.wall_offset_ms);
        Clock::new(
            move || started_at + Duration::from_millis(monotonic.load(Ordering::Relaxed)),
            move || {
                let now = i64::try_from(wall.load(Ordering::Relaxed)).unwrap_or(i64::MAX);
                offset.load(Ordering::Relaxed).saturating_add(now)
            },
        )
    }
}
