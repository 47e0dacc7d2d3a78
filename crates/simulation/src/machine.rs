//! A simulated host. Its disk and clock survive restarts of the node's process.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hafleet_cluster::machines::{Clock, Storage};
use hafleet_cluster::{Store, StoreError};

use crate::disk::{Blocks, MemoryStorage, Opened, Trouble};
use crate::flaw::Lie;
use crate::node::Run;
use crate::plan::Millis;
use crate::rng::Rng;

#[derive(Debug)]
enum Disk {
    Memory(Arc<MemoryStorage>),
    Blocks(Arc<Blocks>),
}

impl Disk {
    fn memory(bug: Option<Lie>) -> Self {
        let storage: Arc<MemoryStorage> = Arc::default();
        if let Some(bug) = bug {
            storage.set_lie(bug);
        }
        Self::Memory(storage)
    }
}

#[derive(Debug)]
pub(crate) struct Machine {
    disk: Disk,
    wall_offset_ms: Arc<AtomicI64>,
    pub(crate) run: Option<Run>,
    pub(crate) stalled_until: Millis,
    /// The start and end of the period in which the disk is unresponsive.
    pub(crate) disk_hangs: Option<(Millis, Millis)>,
    pub(crate) reaches_route53: bool,
    /// Whether the revocation list is stored on the disk.
    pub(crate) knows_outcast: bool,
    /// Whether the disk is full. A power failure does not reset this.
    pub(crate) is_full: bool,
}

/// The wall-clock time at the start of a simulation, in September 2026.
const BEGINS_MS: i64 = 1_790_000_000_000;

impl Machine {
    pub(crate) fn new(has_real_store: bool, bug: Option<Lie>) -> Self {
        Self {
            disk: match has_real_store {
                true => Disk::Blocks(Arc::default()),
                false => Disk::memory(bug),
            },
            wall_offset_ms: Arc::new(AtomicI64::new(BEGINS_MS)),
            run: None,
            stalled_until: 0,
            disk_hangs: None,
            reaches_route53: true,
            knows_outcast: true,
            is_full: false,
        }
    }

    pub(crate) fn open(&self) -> Result<Arc<dyn Storage>, StoreError> {
        match &self.disk {
            Disk::Memory(storage) => Ok(Arc::clone(storage) as _),
            Disk::Blocks(blocks) => {
                let blocks = Arc::clone(blocks);
                let (is_new, device) = (blocks.is_empty(), Arc::clone(&blocks));
                let store = Store::open_on("blocks", move || Opened(Arc::clone(&device)));
                if is_new && store.is_err() {
                    // The real store renames a new file into place only after it is fully initialised.
                    blocks.clear();
                }
                Ok(store?)
            }
        }
    }

    pub(crate) fn set_trouble(&self, faults: Trouble) {
        let faults = Trouble {
            is_full: self.is_full,
            ..faults
        };
        match &self.disk {
            Disk::Memory(storage) => storage.set_trouble(faults),
            Disk::Blocks(blocks) => blocks.set_trouble(faults),
        }
    }

    /// Returns whether the power has failed during a write.
    pub(crate) fn is_dead(&self) -> bool {
        match &self.disk {
            Disk::Memory(storage) => storage.is_dead(),
            Disk::Blocks(blocks) => blocks.is_dead(),
        }
    }

    /// Stops the process immediately. The disk is unchanged unless the failure interrupted a write.
    pub(crate) fn lose_power(&mut self) {
        self.run = None;
        self.stalled_until = 0;
        self.disk_hangs = None;
        self.set_trouble(Trouble::default());
        if let Disk::Memory(storage) = &self.disk {
            storage.lose_power();
        }
    }

    pub(crate) fn revive(&self, rng: &mut Rng) {
        match &self.disk {
            Disk::Memory(storage) => storage.revive(),
            Disk::Blocks(blocks) => blocks.revive(rng),
        }
        self.set_trouble(Trouble::default());
    }

    /// Returns when the disk becomes responsive again, or 0 if it has not hung.
    pub(crate) fn hangs_until(&self) -> Millis {
        self.disk_hangs.map_or(0, |(_, until)| until)
    }

    pub(crate) fn set_clock(&self, by_ms: i64) {
        self.wall_offset_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Returns the machine's monotonic and wall clocks, which follow the simulated time in `now`.
    pub(crate) fn clock(&self, started_at: Instant, now: &Arc<AtomicU64>) -> Clock {
        let (monotonic, wall, offset) = (
            Arc::clone(now),
            Arc::clone(now),
            Arc::clone(&self.wall_offset_ms),
        );
        Clock::new(
            move || started_at + Duration::from_millis(monotonic.load(Ordering::Relaxed)),
            move || {
                let now = i64::try_from(wall.load(Ordering::Relaxed)).unwrap_or(i64::MAX);
                offset.load(Ordering::Relaxed).saturating_add(now)
            },
        )
    }
}
