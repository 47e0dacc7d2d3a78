//! The simulated network: partitions, closed ports, and the loss, duplication and delay of packets.

use crate::plan::{Action, MAX_NODES, Millis, Weather};
use crate::rng::Rng;

#[derive(Debug)]
pub(crate) struct Network {
    /// For each sender, the bit set of nodes that do not receive its packets.
    deaf: [u16; MAX_NODES],
    /// For each node, the bit set of nodes to which it cannot open a connection.
    closed: [u16; MAX_NODES],
    weather: Weather,
    rng: Rng,
}

impl Network {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            deaf: [0; MAX_NODES],
            closed: [0; MAX_NODES],
            weather: Weather::FAIR,
            rng,
        }
    }

    /// Applies `action` if it affects the network.
    pub(crate) fn act(&mut self, action: &Action) {
        match action {
            Action::Cut {
                from,
                to,
                is_both_ways,
            } => {
                self.cut(*from, *to);
                if *is_both_ways {
                    self.cut(*to, *from);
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
            Action::Mend => self.deaf = [0; MAX_NODES],
            Action::Weather(quality) => self.weather = *quality,
            _ => {}
        }
    }

    /// Drops all packets from the nodes in `from` to the nodes in `to`; both are bit sets.
    pub(crate) fn cut(&mut self, from: u16, to: u16) {
        for (sender, dropped) in self.deaf.iter_mut().enumerate() {
            if from & (1 << sender) != 0 {
                *dropped |= to & !(1 << sender);
            }
        }
    }

    /// Returns whether there is no partition in the direction from `from` to `to`.
    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.deaf[from] & (1 << to) == 0
    }

    /// Returns whether packets pass in both directions, which a connection requires.
    pub(crate) fn carries(&self, a: usize, b: usize) -> bool {
        self.reaches(a, b) && self.reaches(b, a)
    }

    pub(crate) fn opens(&self, from: usize, to: usize) -> bool {
        self.closed[from] & (1 << to) == 0
    }

    /// Returns the delay of each delivered copy of a packet. The result is empty if the packet is lost.
    pub(crate) fn deliveries(&mut self, from: usize, to: usize) -> Vec<Millis> {
        if !self.reaches(from, to) || self.rng.happens(self.weather.lost) {
            return Vec::new();
        }
        let copies = if self.rng.happens(self.weather.doubled) {
            2
        } else {
            1
        };
        let max_delay = self.weather.longest.max(1);
        (0..copies).map(|_| self.rng.between(1, max_delay)).collect()
    }
}
