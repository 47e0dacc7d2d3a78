//! One node that tries a text, place by place.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::NodeId;

use crate::alarm::Cause;
use crate::before::{Before, TOLERATED, is_worse};
use crate::figures::Figure;
use crate::fixed::{Patience, Sides, failures};
use crate::odds::{Odds, float};
use crate::reading::{Count, Counts, Line, Place, Reading};
use crate::rules::Rules;
use crate::tracks::{Series, Track};
use crate::watch::{Group, Heard};

/// One false alarm in so many tries, with independent errors.
pub(crate) const CAUTION: f64 = 1_000.0;
/// So many requests say enough.
const ENOUGH: u64 = 1_000;
/// A node that had too few clients to get so many while it may be watched has none that are worth a wait.
const WORTH_A_WAIT: f64 = 100.0;
/// A node that is so many times better without a text only gets over it: servers that are back wait for their first checks.
const AFTERMATH: f64 = 4.0;
/// 4xx go on without a text where there are so many, and the node is not so many times better.
const GOING_ON: (u64, f64) = (10, 2.0);
/// A process that runs for so long has the old text.
const OLD: Duration = Duration::from_secs(60);

/// What a node has shown of a text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shown {
    /// Too little yet.
    #[default]
    Nothing,
    /// All that it had the time for, with few requests.
    Little,
    /// Enough.
    Enough,
}

#[derive(Debug, Default)]
pub(crate) struct Tried {
    rules: Arc<Rules>,
    pub(crate) track: Option<Track>,
    /// What its process had counted before the change.
    old: Reading,
    /// When the node was first seen to run what it is judged for.
    pub(crate) since: Option<Duration>,
    /// What it says instead of its statistics, and since when.
    pub(crate) trouble: Option<(Duration, Heard)>,
    pub(crate) places: BTreeMap<Place, Judged>,
}

/// What a node is compared with.
#[derive(Debug, Default)]
pub(crate) struct Others {
    pub(crate) tracks: BTreeMap<NodeId, Track>,
    /// What came to all of them.
    pub(crate) series: BTreeMap<Place, Series>,
    /// The newest part of it.
    pub(crate) newest: BTreeMap<Place, Counts>,
}

impl Others {
    fn lines(&self, place: &Place) -> Vec<&Line> {
        let tracks = self.tracks.values();
        tracks.filter_map(|track| track.line(place)).collect()
    }
}

/// One place of one node that is judged.
#[derive(Debug)]
pub(crate) struct Judged {
    before: Before,
    /// How many times as bad as the others the node may be.
    tolerated: [f64; Figure::ALL.len()],
    /// Whether the node is known to be as odd without the text.
    pub(crate) is_odd: bool,
    pub(crate) here: Series,
    /// What came to the others in the same time.
    pub(crate) there: Counts,
    odds: [Odds; Figure::ALL.len()],
    patience: Patience,
}

impl Tried {
    pub(crate) fn new(rules: Arc<Rules>) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// The frontends, with what counts as traffic there.
    fn frontends(&self) -> impl Iterator<Item = (Count, &Judged)> {
        let places = self.places.iter().filter(|(place, _)| !place.is_backend);
        places.filter_map(|(place, judged)| {
            let line = self.track.as_ref()?.line(place)?;
            Some((line.traffic(), judged))
        })
    }

    /// Whether the text has been watched for long enough.
    pub(crate) fn is_settled(&self, now: Duration) -> bool {
        let Some(since) = self.since else {
            return false;
        };
        let traffic = self.frontends().map(|(of, judged)| judged.here.total[of]);
        let long = now.saturating_sub(since);
        let (settle, patience) = (self.rules.settle, self.rules.patience);
        long > patience || long > settle && traffic.sum::<u64>() >= ENOUGH
    }

    /// What the node has shown of the text until `now`. One that does not answer shows no more.
    pub(crate) fn shown(&self, now: Duration) -> Shown {
        let Some(since) = self.since else {
            return match self.trouble {
                Some(_) => Shown::Enough,
                None => Shown::Nothing,
            };
        };
        let traffic = self.frontends().map(|(of, judged)| judged.here.total[of]);
        let long = now.saturating_sub(since);
        match () {
            () if long < self.rules.settle => Shown::Nothing,
            () if traffic.sum::<u64>() >= ENOUGH || !self.has_clients() => Shown::Enough,
            () if long < self.rules.patience => Shown::Nothing,
            () => Shown::Little,
        }
    }

    /// Whether clients came to the node before the change, and come to the fleet now.
    fn has_clients(&self) -> bool {
        let lines = self.old.lines.iter();
        let lines = lines.filter(|(place, _)| !place.is_backend);
        let before: u64 = lines.map(|(_, line)| line.counts[line.traffic()]).sum();
        let rate = float(before) / self.old.uptime.as_secs_f64().max(1.0);
        let mut frontends = self.frontends();
        let comes = frontends.any(|(of, judged)| judged.here.total[of] + judged.there[of] > 0);
        comes && rate * self.rules.patience.as_secs_f64() >= WORTH_A_WAIT
    }

    /// Takes what the node says at `now`. It is judged while it runs `group`.
    pub(crate) fn take(&mut self, now: Duration, heard: Heard, group: Group, others: &Others) {
        let came = match heard {
            Heard::Reading(runs, reading) => {
                self.trouble = None;
                self.read(now, runs == group, reading, others)
            }
            trouble => {
                let since = self.trouble.take().map_or(now, |(since, _)| since);
                self.trouble = Some((since, trouble));
                BTreeMap::new()
            }
        };
        let (Some(_), Some(track)) = (self.since, &self.track) else {
            return;
        };
        for (place, line) in &track.reading.lines {
            let judged = self.places.entry(place.clone());
            let judged = judged.or_insert_with(|| Judged::new(Before::default(), &self.rules));
            let here = came.get(place).copied().unwrap_or_default();
            let there = others.newest.get(place).copied().unwrap_or_default();
            judged.compare(now, (place, line), here, there);
        }
    }

    /// Returns what came since the last reading, as far as the node ran what it is judged for.
    fn read(
        &mut self,
        now: Duration,
        is_judged: bool,
        reading: Reading,
        others: &Others,
    ) -> BTreeMap<Place, Counts> {
        let Some(track) = &mut self.track else {
            self.old = reading.clone();
            self.track = Some(Track::new(reading));
            self.since = is_judged.then_some(now);
            return BTreeMap::new();
        };
        if !is_judged {
            self.since = None;
            // A node may say a moment late that its new process has the text.
            if reading.process == self.old.process || reading.uptime >= OLD {
                self.old = reading.clone();
            }
            track.advance(reading);
            return BTreeMap::new();
        }
        let is_same_process = track.reading.process == reading.process;
        if self.since.is_none() {
            self.since = Some(now);
            for place in self.old.lines.keys() {
                let before = || Before::of(place, &self.old, &others.tracks);
                (self.places.entry(place.clone()))
                    .or_insert_with(|| Judged::new(before(), &self.rules));
            }
            let came = track.advance(reading);
            // Of the same process it is unknown what part came before.
            return match is_same_process {
                true => BTreeMap::new(),
                false => came,
            };
        }
        track.advance(reading)
    }
}

impl Tried {
    /// Begins anew. What was before the change stays known.
    pub(crate) fn restart(&mut self) {
        self.since = None;
        self.trouble = None;
        for judged in self.places.values_mut() {
            *judged = Judged {
                tolerated: judged.tolerated,
                is_odd: judged.is_odd,
                ..Judged::new(judged.before, &self.rules)
            };
        }
    }

    /// Whether `cause` can still be seen.
    pub(crate) fn shows(&self, cause: &Cause, now: Duration, others: &Others) -> bool {
        let state = cause.place().and_then(|place| {
            let line = self.track.as_ref()?.line(place)?;
            Some((self.since?, place, line, self.places.get(place)?))
        });
        let Some((since, place, line, judged)) = state else {
            return false;
        };
        let lines = others.lines(place);
        let sides = judged.sides((now, since), (place, line), others, &lines);
        match cause {
            Cause::Worse { figure, here, .. } => {
                judged.is_worse(*figure) && !here.is_worse(AFTERMATH, figure.of(&judged.here.total))
            }
            Cause::Fails { here, .. } => {
                let (now, there) = (failures(&judged.here.total), failures(&judged.there));
                is_worse(now, there, TOLERATED) && !here.is_worse(AFTERMATH, now)
            }
            Cause::Hangs { .. } => sides.hangs().is_some(),
            Cause::Full { .. } => sides.full().is_some(),
            Cause::Quiet { .. } => sides.quiet().is_some(),
            Cause::Refused(_) | Cause::Down(_) | Cause::Silent(_) | Cause::Servers { .. } => false,
        }
    }

    /// Whether `cause` is about 4xx, and these have gone on until now. Unlike 5xx they end with the text that makes them.
    pub(crate) fn is_still_refusing(&self, cause: &Cause) -> bool {
        let Cause::Worse {
            figure: figure @ Figure::Refused,
            place,
            here,
            ..
        } = cause
        else {
            return false;
        };
        self.places.get(place).is_some_and(|judged| {
            let (now, (enough, times)) = (figure.of(&judged.here.total), GOING_ON);
            now.bad >= enough && judged.is_worse(*figure) && !here.is_worse(times, now)
        })
    }

    /// What is wrong at once, and what is suspicious, with the weight of the evidence. `looked_at` counts the figures.
    pub(crate) fn harm(
        &mut self,
        now: Duration,
        others: &Others,
        looked_at: &mut u32,
    ) -> Result<Vec<(f64, Cause)>, Cause> {
        let is_settled = self.is_settled(now);
        // What came to a node that does not answer is not known, rather than nothing.
        let (Some(since), Some(track), None) = (self.since, &self.track, &self.trouble) else {
            return Ok(Vec::new());
        };
        let mut suspicions = Vec::new();
        for (place, judged) in &mut self.places {
            let lines = others.lines(place);
            // What only one text has cannot be compared.
            let is_shared = !lines.is_empty() || others.tracks.is_empty();
            let Some(line) = track.line(place).filter(|_| is_shared) else {
                continue;
            };
            let mut patience = std::mem::take(&mut judged.patience);
            let sides = judged.sides((now, since), (place, line), others, &lines);
            let cause = sides.cause(&mut patience);
            judged.patience = patience;
            let is_accepted = self.rules.accepted.contains(&*place.name);
            let is_open = !is_settled && !judged.is_odd && !is_accepted;
            if let Some(cause) = cause.filter(|cause| is_open || !cause.is_uncertain()) {
                return Err(cause);
            }
            if is_settled || is_accepted {
                continue;
            }
            for (figure, odds) in Figure::ALL.into_iter().zip(&judged.odds) {
                if figure.concerns(place, line) {
                    *looked_at += 1;
                    if odds.evidence() >= CAUTION {
                        suspicions.push((odds.evidence(), judged.worse(figure, place)));
                    }
                }
            }
        }
        Ok(suspicions)
    }
}

impl Judged {
    fn new(before: Before, rules: &Rules) -> Self {
        Self {
            tolerated: Figure::ALL.map(|figure| before.tolerated(figure, rules)),
            before,
            is_odd: false,
            here: Series::default(),
            there: Counts::default(),
            odds: Default::default(),
            patience: Patience::default(),
        }
    }

    fn sides<'a>(
        &'a self,
        (now, since): (Duration, Duration),
        (place, line): (&'a Place, &'a Line),
        others: &'a Others,
        lines: &'a [&'a Line],
    ) -> Sides<'a> {
        Sides {
            place,
            now,
            since,
            line,
            here: &self.here,
            there: others.series.get(place),
            others: lines,
            before: &self.before,
        }
    }

    /// What came since the node is back on the old text counts as what it is like.
    pub(crate) fn learn(&mut self) {
        for figure in Figure::ALL {
            if self.is_worse(figure) {
                let (here, there) = (figure.of(&self.here.total), figure.of(&self.there));
                self.tolerated[figure as usize] = TOLERATED * here.times(there);
                self.is_odd = true;
            }
        }
    }

    fn is_worse(&self, figure: Figure) -> bool {
        let (here, there) = (figure.of(&self.here.total), figure.of(&self.there));
        is_worse(here, there, self.tolerated[figure as usize])
    }

    fn compare(
        &mut self,
        now: Duration,
        (place, line): (&Place, &Line),
        here: Counts,
        there: Counts,
    ) {
        self.here.add(now, here);
        self.there += there;
        let odds = self.odds.iter_mut().zip(self.tolerated);
        for (figure, (odds, tolerated)) in Figure::ALL.into_iter().zip(odds) {
            if figure.concerns(place, line) {
                odds.see(figure.of(&here), figure.of(&there), tolerated);
            }
        }
    }

    fn worse(&self, figure: Figure, place: &Place) -> Cause {
        Cause::Worse {
            figure,
            place: place.clone(),
            here: figure.of(&self.here.total),
            there: figure.of(&self.there),
        }
    }
}
