//! Continues the slow start of servers across a reload.
//!
//! HAProxy (2.6 to 3.x) treats loading a server's state as a state change and restarts its slow start, so frequent
//! reloads could keep a server at a low weight indefinitely. Instead, the server starts with the effective weight that
//! it had, and the agent ramps that weight up. If the agent dies meanwhile, the next agent sets the full weight.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::plan::Target;
use crate::render::{Rendered, RenderedServer};

/// The servers whose weight the agent is ramping up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Warming(BTreeMap<Target, Warm>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Warm {
    since: Instant,
    lasts: Duration,
    weight: u16,
}

impl Warm {
    /// Returns the interpolated weight at `now`.
    fn due(self, now: Instant) -> u16 {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= self.lasts {
            return self.weight;
        }
        let scaled = u128::from(self.weight) * elapsed.as_millis() / self.lasts.as_millis().max(1);
        u16::try_from(scaled)
            .unwrap_or(self.weight)
            .max(self.weight.min(1))
    }
}

impl Warming {
    /// Resumes the slow start of `server`, which came up `elapsed` before `now`, and returns its current weight.
    /// Returns `None` if the slow start is complete or not configured.
    pub(crate) fn begin(
        &mut self,
        server: &RenderedServer,
        elapsed: Duration,
        now: Instant,
    ) -> Option<u16> {
        let duration = server.slow_start.filter(|duration| elapsed < *duration)?;
        let ramp = Warm {
            since: now.checked_sub(elapsed)?,
            lasts: duration,
            weight: server.weight,
        };
        self.0.insert(Target::of(server), ramp);
        Some(ramp.due(now))
    }

    /// Returns how long `server` has been in slow start, if the agent is ramping it up.
    pub(crate) fn elapsed(&self, server: &RenderedServer, now: Instant) -> Option<Duration> {
        let ramp = self.0.get(&Target::of(server))?;
        Some(now.saturating_duration_since(ramp.since))
    }

    /// Returns these slow starts with the target weights of `rendered`. Servers that `rendered` lacks, or that no
    /// longer use slow start, are dropped.
    pub(crate) fn towards(&self, rendered: &Rendered) -> Self {
        let mut slow_starts = Self::default();
        if self.is_empty() {
            return slow_starts;
        }
        for server in rendered.servers() {
            let target = Target::of(server);
            if let Some(ramp) = self.0.get(&target).filter(|_| server.slow_start.is_some()) {
                let weight = server.weight;
                slow_starts.0.insert(target, Warm { weight, ..*ramp });
            }
        }
        slow_starts
    }

    /// Returns the weight of each server at `now` and forgets the servers that have reached their full weight.
    pub(crate) fn advance(&mut self, now: Instant) -> Vec<(Target, u16)> {
        let weights = self.0.iter();
        let weights = weights.map(|(target, ramp)| (target.clone(), ramp.due(now)));
        let weights = weights.collect();
        self.0
            .retain(|_, ramp| now.saturating_duration_since(ramp.since) < ramp.lasts);
        weights
    }

    pub(crate) fn has(&self, server: &RenderedServer) -> bool {
        !self.is_empty() && self.0.contains_key(&Target::of(server))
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
        let ramp = Warm {
            since: now,
            lasts: Duration::from_secs(10),
            weight: 200,
        };
        let weight_after = |secs| ramp.due(now + Duration::from_secs(secs));
        assert_eq!(
            [weight_after(0), weight_after(1), weight_after(5), weight_after(10), weight_after(99)],
            [1, 20, 100, 200, 200]
        );
        assert_eq!(Warm { weight: 0, ..ramp }.due(now), 0);
    }
}
