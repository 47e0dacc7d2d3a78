//! Where the proof of a name goes. Pure, over what was read of the zone.

use std::collections::{BTreeMap, BTreeSet};

use super::ChallengeError;
use crate::provider::Excerpt;
use crate::record::{Policy, RecordData, RecordKey, RecordSet, RecordType};

/// Before the name that is proved (RFC 8555, section 8.4).
const LABEL: &str = "_acme-challenge";

/// So many names in a row may stand for others.
const MOST_ALIASES: usize = 8;

/// What was read of a zone.
#[derive(Debug, Default)]
pub(super) struct Known {
    sets: BTreeMap<RecordKey, RecordSet>,
    asked: BTreeSet<String>,
    is_whole: bool,
    /// The zone's own name: of all of them the shortest.
    apex: String,
}

/// Where something goes, or what has to be read first.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// At this name, which has these texts already.
    Found(String, Option<RecordSet>),
    /// These names have to be read.
    Ask(BTreeSet<String>),
}

impl Known {
    /// `excerpt` was read for the names `asked`.
    pub(super) fn learn(&mut self, asked: BTreeSet<String>, excerpt: Excerpt) {
        let sets = excerpt.sets.into_iter();
        self.sets.extend(sets.map(|set| (set.key.clone(), set)));
        self.asked.extend(asked);
        self.is_whole |= excerpt.is_whole;
        let names = self.sets.keys().map(|key| &key.name);
        let apex = names.min_by_key(|name| name.len());
        self.apex = apex.cloned().unwrap_or_default();
    }

    /// Where the texts are that prove `domain`: the names that stand for others are followed.
    pub(super) fn place(&self, domain: &str) -> Result<Place, ChallengeError> {
        let mut name = format!("{LABEL}.{domain}");
        for _ in 0..MOST_ALIASES {
            if !self.knows(&name) {
                return Ok(Place::Ask([name].into()));
            }
            if !is_within(&name, &self.apex) {
                return Err(ChallengeError::Elsewhere {
                    name,
                    zone: self.apex.clone(),
                });
            }
            if let Some(target) = self.alias(&name) {
                name = target.to_owned();
                continue;
            }
            return self.texts(&name).map(|texts| Place::Found(name, texts));
        }
        Err(ChallengeError::Taken {
            name,
            why: "the CNAME chain is too long",
        })
    }

    /// Looks whether texts at `name` would take others off the air. A name that exists has no answers from a wildcard any more, even
    /// if only something below it exists (RFC 4592, section 2.2.2). Gives the names that have to be read first.
    ///
    /// # Errors
    /// When that is so, or when `name` is in a zone of its own.
    pub(super) fn guard(&self, name: &str) -> Result<BTreeSet<String>, ChallengeError> {
        let (mut at, mut hidden) = (name, None);
        loop {
            if !self.knows(at) {
                return Ok([at.to_owned()].into());
            }
            if at != self.apex && self.has(at, &RecordType::Other("NS".to_owned())) {
                return Err(ChallengeError::Elsewhere {
                    name: name.to_owned(),
                    zone: self.apex.clone(),
                });
            }
            if self.is_there(at) {
                break;
            }
            let Some((_, above)) = at.split_once('.') else {
                break;
            };
            hidden = (at != name).then_some(at);
            at = above;
        }
        let Some(hidden) = hidden else {
            return Ok(BTreeSet::new());
        };
        let wildcard = format!("*.{at}");
        if !self.knows(&wildcard) {
            return Ok([wildcard].into());
        }
        match self.sets.keys().any(|key| key.name == wildcard) {
            true => Err(ChallengeError::Hides {
                name: name.to_owned(),
                hidden: hidden.to_owned(),
                wildcard,
            }),
            false => Ok(BTreeSet::new()),
        }
    }

    fn knows(&self, name: &str) -> bool {
        self.is_whole || self.asked.contains(name)
    }

    fn is_there(&self, name: &str) -> bool {
        self.sets.keys().any(|key| is_within(&key.name, name))
    }

    fn has(&self, name: &str, record_type: &RecordType) -> bool {
        let mut keys = self.sets.keys();
        keys.any(|key| key.name == name && key.record_type == *record_type)
    }

    fn alias(&self, name: &str) -> Option<&str> {
        let set = self.sets.get(&RecordKey::new(name, RecordType::Cname))?;
        values(set).iter().next().map(String::as_str)
    }

    fn texts(&self, name: &str) -> Result<Option<RecordSet>, ChallengeError> {
        let mut sets = self.sets.values();
        let texts = sets.find(|set| set.key.name == name && set.key.record_type == RecordType::Txt);
        match texts {
            Some(set) if !is_plain_text(set) => Err(ChallengeError::Taken {
                name: name.to_owned(),
                why: "the existing TXT records use a routing policy or are aliases",
            }),
            texts => Ok(texts.cloned()),
        }
    }
}

/// Whether `name` is `above`, or below it.
fn is_within(name: &str, above: &str) -> bool {
    let rest = name.strip_suffix(above);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether it has texts, and is the only set of its name that does.
pub(super) fn is_plain_text(set: &RecordSet) -> bool {
    set.key.record_type == RecordType::Txt
        && set.policy == Policy::Simple
        && matches!(set.data, RecordData::Values { .. })
}

/// The values of a set; none where it stands for another.
pub(super) fn values(set: &RecordSet) -> &BTreeSet<String> {
    static NONE: BTreeSet<String> = BTreeSet::new();
    match &set.data {
        RecordData::Values { values, .. } => values,
        RecordData::Alias { .. } => &NONE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(sets: &[(&str, RecordType, &str)]) -> Known {
        let ns = RecordType::Other("NS".to_owned());
        let own = [("example.com", ns, "")];
        let sets = own.iter().chain(sets);
        let sets = sets.map(|(name, kind, value)| {
            RecordSet::simple(name, kind.clone(), 60, [(*value).to_owned()])
        });
        let mut known = Known::default();
        let excerpt = Excerpt {
            sets: sets.collect(),
            is_whole: true,
        };
        known.learn(BTreeSet::new(), excerpt);
        known
    }

    fn hidden(known: &Known, domain: &str) -> Option<String> {
        match known.guard(&format!("{LABEL}.{domain}")) {
            Ok(ask) => {
                assert!(ask.is_empty(), "{ask:?}");
                None
            }
            Err(ChallengeError::Hides { hidden, .. }) => Some(hidden),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn a_text_never_takes_a_name_from_a_wildcard() {
        let wild = ("*.example.com", RecordType::A, "192.0.2.1");
        let www = ("www.example.com", RecordType::A, "192.0.2.2");
        let below = ("x.api.example.com", RecordType::A, "192.0.2.3");
        let zone = known(&[wild.clone(), www.clone(), below]);
        assert_eq!(hidden(&zone, "example.com"), None);
        assert_eq!(hidden(&zone, "www.example.com"), None);
        // It exists, since something below it does, and has no answer from the wildcard as it is.
        assert_eq!(hidden(&zone, "api.example.com"), None);
        assert_eq!(hidden(&zone, "y.api.example.com"), None);
        assert_eq!(
            hidden(&zone, "shop.example.com").as_deref(),
            Some("shop.example.com")
        );
        // All below `b` would go with it.
        assert_eq!(
            hidden(&zone, "a.b.example.com").as_deref(),
            Some("b.example.com")
        );
        assert_eq!(hidden(&known(&[www]), "shop.example.com"), None);
    }

    #[test]
    fn names_that_stand_for_others_are_followed_within_the_zone() {
        let cname = |name, target| (name, RecordType::Cname, target);
        let zone = known(&[
            cname("_acme-challenge.www.example.com", "a.acme.example.com"),
            cname("a.acme.example.com", "b.acme.example.com"),
            ("b.acme.example.com", RecordType::Txt, "\"x\""),
            cname("_acme-challenge.far.example.com", "x.example.net"),
            cname(
                "_acme-challenge.loop.example.com",
                "_acme-challenge.loop.example.com",
            ),
            ("sub.example.com", RecordType::Other("NS".to_owned()), ""),
        ]);
        let Ok(Place::Found(name, Some(texts))) = zone.place("www.example.com") else {
            panic!("{:?}", zone.place("www.example.com"));
        };
        assert_eq!(name, "b.acme.example.com");
        assert!(values(&texts).contains("\"x\""));
        let is_elsewhere = |error| matches!(error, Err(ChallengeError::Elsewhere { .. }));
        assert!(is_elsewhere(zone.place("far.example.com").map(|_| ())));
        assert!(is_elsewhere(zone.place("www.example.org").map(|_| ())));
        let looped = zone.place("loop.example.com");
        assert!(matches!(looped, Err(ChallengeError::Taken { .. })));
        let below = zone.guard("_acme-challenge.www.sub.example.com");
        assert!(is_elsewhere(below.map(|_| ())));
    }

    #[test]
    fn of_a_large_zone_only_what_matters_is_read() {
        let www = RecordSet::simple("www.example.com", RecordType::A, 60, [String::new()]);
        let ns = RecordType::Other("NS".to_owned());
        let ns = RecordSet::simple("example.com", ns, 60, [String::new()]);
        let mut known = Known::default();
        let mut asked = Vec::new();
        loop {
            let ask = match known.place("www.example.com").unwrap() {
                Place::Ask(names) => names,
                Place::Found(name, _) => known.guard(&name).unwrap(),
            };
            if ask.is_empty() {
                break;
            }
            asked.extend(ask.iter().cloned());
            let excerpt = Excerpt {
                sets: vec![www.clone(), ns.clone()],
                is_whole: false,
            };
            known.learn(ask, excerpt);
        }
        assert_eq!(
            asked,
            ["_acme-challenge.www.example.com", "www.example.com"]
        );
    }
}
