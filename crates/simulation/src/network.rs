//! The simulated network: partitions, closed ports, and the loss, duplication and delay of packets.

use crate::plan::{Action, MAX_NODES, Millis, NetworkQuality};
use crate::rng::Rng;

#[derive(Debug)]
pub(crate) struct Network {
    /// For each sender, the bit set of nodes that do not receive its packets.
    dropped: [u16; MAX_NODES],
    /// For each node, the bit set of nodes to which it cannot open a connection.
    closed: [u16; MAX_NODES],
    quality: NetworkQuality,
    rng: Rng,
}

impl Network {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            dropped: [0; MAX_NODES],
            closed: [0; MAX_NODES],
            quality: NetworkQuality::HEALTHY,
            rng,
        }
    }

    pub(crate) fn apply(&mut self, action: &Action) {
        match action {
            Action::Partition {
                from,
                to,
                is_bidirectional,
            } => {
                self.partition(*from, *to);
                if *is_bidirectional {
                    self.partition(*to, *from);
                }
            }
            Action::ClosePorts { from, to } => {
                for (node, closed) in self.closed.iter_mut().enumerate() {
                    if from & (1 << node) != 0 {
                        *closed |= to & !(1 << node);
                    }
                }
            }
            Action::OpenPorts => self.closed = [0; MAX_NODES],
            Action::Heal => self.dropped = [0; MAX_NODES],
            Action::SetNetworkQuality(quality) => self.quality = *quality,
            _ => {}
        }
    }

    /// Drops all packets from the nodes in `from` to the nodes in `to`; both are bit sets.
    pub(crate) fn partition(&mut self, from: u16, to: u16) {
        for (sender, dropped) in self.dropped.iter_mut().enumerate() {
            if from & (1 << sender) != 0 {
                *dropped |= to & !(1 << sender);
            }
        }
    }

    /// Returns whether packets from `from` reach `to`. The opposite direction may still be partitioned.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.dropped[from] & (1 << to) == 0
    }

    /// Returns whether packets pass in both directions, which a connection requires.
    pub(crate) fn is_connected(&self, a: usize, b: usize) -> bool {
        self.reaches(a, b) && self.reaches(b, a)
    }

    /// Returns whether the port of `to` is open to `from`. Ignores partitions.
    pub(crate) fn can_connect(&self, from: usize, to: usize) -> bool {
        self.closed[from] & (1 << to) == 0
    }

    /// Returns the delay of each delivered copy of a packet. The result is empty if the packet is lost.
    pub(crate) fn delivery_delays(&mut self, from: usize, to: usize) -> Vec<Millis> {
        if !self.reaches(from, to) || self.rng.chance(self.quality.loss_percent) {
            return Vec::new();
        }
        let copies = if self.rng.chance(self.quality.duplicate_percent) {
            2
        } else {
            1
        };
        let max_delay = self.quality.max_delay.max(1);
        (0..copies)
            .map(|_| self.rng.between(1, max_delay))
            .collect()
    }
}
