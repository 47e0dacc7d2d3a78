//! After an alarm that chance or single clients can cause: are the nodes as bad with the old text?

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::NodeId;

use crate::alarm::Alarm;
use crate::watch::{Group, Heard, Watch};

/// For so long the node is looked at, once it runs the old text.
const LOOK: Duration = Duration::from_secs(10);
/// For so long it may take to get there.
const RETURN: Duration = Duration::from_secs(60);

/// What a second look has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seen {
    /// The node is as bad without the text.
    Same,
    /// It is not, as far as its traffic or its silence tells. The text is to blame.
    Better,
}

/// Watches a node that is on its way back to the old text.
#[derive(Debug)]
pub(crate) struct SecondLook {
    watch: Watch,
    alarm: Alarm,
    began: Duration,
    /// Whether it was seen to be as bad for a while. A scanner may leave before the look is over.
    was_as_bad: bool,
}

impl SecondLook {
    /// Goes on where `watch` raised `alarm`.
    pub(crate) fn new(watch: Watch, alarm: Alarm, now: Duration) -> Self {
        Self {
            watch: watch.again(Group::Old),
            alarm,
            began: now,
            was_as_bad: false,
        }
    }

    /// Takes what all nodes say at `now`. Says what it has seen once it is sure.
    pub(crate) fn see(
        &mut self,
        now: Duration,
        heard: BTreeMap<NodeId, Heard>,
    ) -> Option<(Seen, Alarm)> {
        self.watch.take(now, heard);
        self.was_as_bad |= self.watch.is_still_refusing(&self.alarm);
        let seen = match self.watch.since(&self.alarm.node) {
            Some(since) if now.saturating_sub(since) >= LOOK => Some(
                match self.was_as_bad || self.watch.shows(&self.alarm, now) {
                    true => Seen::Same,
                    false => Seen::Better,
                },
            ),
            _ if now.saturating_sub(self.began) >= RETURN => Some(Seen::Better),
            _ => None,
        };
        seen.map(|seen| (seen, self.alarm.clone()))
    }

    /// Watches the nodes once more, after they were as bad without the text. What they showed then counts for nothing now.
    pub(crate) fn resume(mut self) -> Watch {
        self.watch.learn(&self.alarm);
        self.watch.again(Group::New)
    }

    pub(crate) fn alarm(&self) -> &Alarm {
        &self.alarm
    }
}
