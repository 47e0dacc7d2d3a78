//! Continues the slow start of servers across a reload.
//!
//! HAProxy (2.6 to 3.x) restarts a server's slow start when it loads the server's state. Frequent reloads could
//! therefore keep a server at a low weight indefinitely. To avoid this, the new process starts the server at its last
//! effective weight, and the agent ramps that weight up. If the agent restarts mid-ramp, it sets the full weight.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::plan::ServerRef;
use crate::render::{RenderedConfig, RenderedServer};

/// The servers whose weight the agent is ramping up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlowStarts(BTreeMap<ServerRef, WeightRamp>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WeightRamp {
    started_at: Instant,
    duration: Duration,
    full_weight: u16,
}

impl WeightRamp {
    /// Returns the interpolated weight at `now`. It is at least 1 unless the full weight is 0.
    fn weight_at(self, now: Instant) -> u16 {
        let elapsed = now.saturating_duration_since(self.started_at);
        if elapsed >= self.duration {
            return self.full_weight;
        }
        let scaled =
            u128::from(self.full_weight) * elapsed.as_millis() / self.duration.as_millis().max(1);
        u16::try_from(scaled)
            .unwrap_or(self.full_weight)
            .max(self.full_weight.min(1))
    }
}

impl SlowStarts {
    /// Resumes the slow start of `server`, which has been up for `elapsed`, and returns its current weight.
    /// Returns `None` if the slow start is complete or not configured.
    pub(crate) fn resume(
        &mut self,
        server: &RenderedServer,
        elapsed: Duration,
        now: Instant,
    ) -> Option<u16> {
        let duration = server.slow_start.filter(|duration| elapsed < *duration)?;
        let ramp = WeightRamp {
            started_at: now.checked_sub(elapsed)?,
            duration,
            full_weight: server.weight,
        };
        self.0.insert(ServerRef::for_server(server), ramp);
        Some(ramp.weight_at(now))
    }

    /// Returns how long `server` has been in slow start, if the agent is ramping it up.
    pub(crate) fn elapsed(&self, server: &RenderedServer, now: Instant) -> Option<Duration> {
        let ramp = self.0.get(&ServerRef::for_server(server))?;
        Some(now.saturating_duration_since(ramp.started_at))
    }

    /// Returns a copy in which each server ramps up to its weight in `rendered`. The copy omits servers that have been
    /// removed or no longer use slow start.
    pub(crate) fn retarget(&self, rendered: &RenderedConfig) -> Self {
        let mut slow_starts = Self::default();
        if self.is_empty() {
            return slow_starts;
        }
        for server in rendered.servers() {
            let target = ServerRef::for_server(server);
            if let Some(ramp) = self.0.get(&target).filter(|_| server.slow_start.is_some()) {
                let full_weight = server.weight;
                slow_starts.0.insert(
                    target,
                    WeightRamp {
                        full_weight,
                        ..*ramp
                    },
                );
            }
        }
        slow_starts
    }

    /// Returns the weight of each server at `now` and forgets the servers that have reached their full weight.
    pub(crate) fn advance(&mut self, now: Instant) -> Vec<(ServerRef, u16)> {
        let weights = self.0.iter();
        let weights = weights.map(|(target, ramp)| (target.clone(), ramp.weight_at(now)));
        let weights = weights.collect();
        self.0
            .retain(|_, ramp| now.saturating_duration_since(ramp.started_at) < ramp.duration);
        weights
    }

    pub(crate) fn contains(&self, server: &RenderedServer) -> bool {
        !self.is_empty() && self.0.contains_key(&ServerRef::for_server(server))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_ramps_up_to_target() {
        let now = Instant::now();
        let ramp = WeightRamp {
            started_at: now,
            duration: Duration::from_secs(10),
            full_weight: 200,
        };
        let weight_after = |secs| ramp.weight_at(now + Duration::from_secs(secs));
        assert_eq!(
            [
                weight_after(0),
                weight_after(1),
                weight_after(5),
                weight_after(10),
                weight_after(99)
            ],
            [1, 20, 100, 200, 200]
        );
        assert_eq!(
            WeightRamp {
                full_weight: 0,
                ..ramp
            }
            .weight_at(now),
            0
        );
    }
}
