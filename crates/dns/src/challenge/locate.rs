//! Determines where the TXT record of an ACME DNS-01 challenge belongs. Performs no I/O. If a method needs the records
//! of further DNS names, it returns those names. The caller reads their records and calls the method again.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::is_in_zone;

use super::ChallengeError;
use crate::provider::ZoneExcerpt;
use crate::record::{RecordData, RecordKey, RecordSet, RecordType, RoutingPolicy};

const MAX_CNAME_DEPTH: usize = 8;

/// The part of a DNS zone that has been read. In this file, a *set* is a DNS record set.
#[derive(Debug, Default)]
pub(super) struct ZoneView {
    sets: BTreeMap<RecordKey, RecordSet>,
    /// The names that have been read, including those without records.
    read_names: BTreeSet<String>,
    /// Whether the whole zone has been read.
    is_complete: bool,
    /// The zone apex. Every read includes the apex, so it is the shortest name in `sets`.
    apex: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// The name at which the record belongs, and the TXT set that already exists there, if any.
    Found(String, Option<RecordSet>),
    /// The names that must be read first.
    Unread(BTreeSet<String>),
}

impl ZoneView {
    /// Adds `excerpt`, the result of reading the names in `read_names`.
    pub(super) fn merge(&mut self, read_names: BTreeSet<String>, excerpt: ZoneExcerpt) {
        let sets = excerpt.sets.into_iter();
        self.sets.extend(sets.map(|set| (set.key.clone(), set)));
        self.read_names.extend(read_names);
        self.is_complete |= excerpt.is_complete;
        let names = self.sets.keys().map(|key| &key.name);
        let apex = names.min_by_key(|name| name.len());
        self.apex = apex.cloned().unwrap_or_default();
    }

    pub(super) fn apex(&self) -> &str {
        &self.apex
    }

    /// Locates the TXT record that a query for `name` would return, following CNAMEs.
    pub(super) fn locate(&self, name: &str) -> Result<Location, ChallengeError> {
        let mut name = name.to_owned();
        for _ in 0..MAX_CNAME_DEPTH {
            if !self.has_read(&name) {
                return Ok(Location::Unread([name].into()));
            }
            if !is_in_zone(&name, &self.apex) {
                return Err(ChallengeError::OutsideZone {
                    name,
                    zone: self.apex.clone(),
                });
            }
            if let Some(target) = self.cname_target(&name) {
                name = target.to_owned();
                continue;
            }
            return self
                .txt_set(&name)
                .map(|txt_set| Location::Found(name, txt_set));
        }
        Err(ChallengeError::Conflict {
            name,
            reason: "the CNAME chain is too long",
        })
    }

    /// Checks that a record at `name` would not *shadow* a wildcard, that is, stop it from matching other names.
    ///
    /// A wildcard never matches a name that exists, and a name exists as soon as any name below it has a record
    /// (RFC 4592, section 2.2.2). For example, a record at `_acme-challenge.shop.example.com` makes `shop.example.com`
    /// exist. `*.example.com` then no longer matches `shop.example.com`.
    ///
    /// Returns the names that must be read first, or an empty set if the check passed.
    ///
    /// # Errors
    /// Fails if the record would shadow a wildcard, or if `name` is in a delegated zone.
    pub(super) fn check_shadowing(&self, name: &str) -> Result<BTreeSet<String>, ChallengeError> {
        // Walk up from `name` to the closest existing ancestor. The new record would make the names in between exist,
        // so the wildcard `*.<ancestor>` would stop matching them. `hidden` becomes the shortest of those names.
        let mut ancestor = name;
        let mut hidden = None;
        loop {
            if !self.has_read(ancestor) {
                return Ok([ancestor.to_owned()].into());
            }
            let is_delegated = ancestor != self.apex
                && self.has_type(ancestor, &RecordType::Other("NS".to_owned()));
            if is_delegated {
                return Err(ChallengeError::OutsideZone {
                    name: name.to_owned(),
                    zone: self.apex.clone(),
                });
            }
            if self.exists(ancestor) {
                break;
            }
            let Some((_, parent)) = ancestor.split_once('.') else {
                break;
            };
            // Skip `name` itself, because the challenge record is meant to override the wildcard at that name.
            if ancestor != name {
                hidden = Some(ancestor);
            }
            ancestor = parent;
        }
        let Some(hidden) = hidden else {
            return Ok(BTreeSet::new());
        };
        let wildcard = format!("*.{ancestor}");
        if !self.has_read(&wildcard) {
            return Ok([wildcard].into());
        }
        match self.sets.keys().any(|key| key.name == wildcard) {
            true => Err(ChallengeError::ShadowsWildcard {
                name: name.to_owned(),
                hidden: hidden.to_owned(),
                wildcard,
            }),
            false => Ok(BTreeSet::new()),
        }
    }

    fn has_read(&self, name: &str) -> bool {
        self.is_complete || self.read_names.contains(name)
    }

    /// Returns whether `name` or any name below it has records.
    fn exists(&self, name: &str) -> bool {
        self.sets.keys().any(|key| is_in_zone(&key.name, name))
    }

    fn has_type(&self, name: &str, record_type: &RecordType) -> bool {
        let mut keys = self.sets.keys();
        keys.any(|key| key.name == name && key.record_type == *record_type)
    }

    fn cname_target(&self, name: &str) -> Option<&str> {
        let set = self.sets.get(&RecordKey::new(name, RecordType::Cname))?;
        values(set).iter().next().map(String::as_str)
    }

    /// Returns the TXT set at `name`, if there is one. Fails if challenge values cannot be added to that set.
    fn txt_set(&self, name: &str) -> Result<Option<RecordSet>, ChallengeError> {
        let mut sets = self.sets.values();
        let txt_set =
            sets.find(|set| set.key.name == name && set.key.record_type == RecordType::Txt);
        match txt_set {
            Some(set) if !is_simple_txt(set) => Err(ChallengeError::Conflict {
                name: name.to_owned(),
                reason: "the existing TXT records use a routing policy or are aliases",
            }),
            txt_set => Ok(txt_set.cloned()),
        }
    }
}

pub(super) fn is_simple_txt(set: &RecordSet) -> bool {
    set.key.record_type == RecordType::Txt
        && set.policy == RoutingPolicy::Simple
        && matches!(set.data, RecordData::Values { .. })
}

/// Returns the values of `set`, which are empty for an alias.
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
    use crate::challenge::record_name;

    /// Returns a complete view of `example.com`, with an NS set at the apex and these `(name, type, value)` sets.
    fn zone_view(sets: &[(&str, RecordType, &str)]) -> ZoneView {
        let ns = RecordType::Other("NS".to_owned());
        let apex = [("example.com", ns, "")];
        let sets = apex.iter().chain(sets);
        let sets = sets.map(|(name, kind, value)| {
            RecordSet::simple(name, kind.clone(), 60, [(*value).to_owned()])
        });
        let mut view = ZoneView::default();
        let excerpt = ZoneExcerpt {
            sets: sets.collect(),
            is_complete: true,
        };
        view.merge(BTreeSet::new(), excerpt);
        view
    }

    /// Returns the name that would stop resolving because of the challenge record for `domain`, if any.
    fn shadowed_name(view: &ZoneView, domain: &str) -> Option<String> {
        match view.check_shadowing(&record_name(domain)) {
            Ok(unread) => {
                assert!(unread.is_empty(), "{unread:?}");
                None
            }
            Err(ChallengeError::ShadowsWildcard { hidden, .. }) => Some(hidden),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn challenge_record_never_shadows_a_wildcard() {
        let wildcard = ("*.example.com", RecordType::A, "192.0.2.1");
        let www = ("www.example.com", RecordType::A, "192.0.2.2");
        let below = ("x.api.example.com", RecordType::A, "192.0.2.3");
        let zone = zone_view(&[wildcard.clone(), www.clone(), below]);
        assert_eq!(shadowed_name(&zone, "example.com"), None);
        assert_eq!(shadowed_name(&zone, "www.example.com"), None);
        // `api` already exists, because `x.api` has a record. The wildcard therefore does not match `api` anyway.
        assert_eq!(shadowed_name(&zone, "api.example.com"), None);
        assert_eq!(shadowed_name(&zone, "y.api.example.com"), None);
        assert_eq!(
            shadowed_name(&zone, "shop.example.com").as_deref(),
            Some("shop.example.com")
        );
        // This challenge record would also make `b.example.com` exist. The wildcard would then match neither that name
        // nor any name below it.
        assert_eq!(
            shadowed_name(&zone, "a.b.example.com").as_deref(),
            Some("b.example.com")
        );
        assert_eq!(shadowed_name(&zone_view(&[www]), "shop.example.com"), None);
    }

    #[test]
    fn cnames_are_followed_unless_they_loop_or_leave_the_zone() {
        let cname = |name, target| (name, RecordType::Cname, target);
        let zone = zone_view(&[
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
        let Ok(Location::Found(name, Some(txt_set))) = zone.locate(&record_name("www.example.com"))
        else {
            panic!("{:?}", zone.locate(&record_name("www.example.com")));
        };
        assert_eq!(name, "b.acme.example.com");
        assert!(values(&txt_set).contains("\"x\""));
        // A CNAME target in another zone, and a domain in another zone, are both rejected.
        let is_outside_zone = |error| matches!(error, Err(ChallengeError::OutsideZone { .. }));
        assert!(is_outside_zone(
            zone.locate(&record_name("far.example.com")).map(|_| ())
        ));
        assert!(is_outside_zone(
            zone.locate(&record_name("www.example.org")).map(|_| ())
        ));
        let looped = zone.locate(&record_name("loop.example.com"));
        assert!(matches!(looped, Err(ChallengeError::Conflict { .. })));
        // A name below an NS record belongs to the delegated zone.
        let delegated = zone.check_shadowing("_acme-challenge.www.sub.example.com");
        assert!(is_outside_zone(delegated.map(|_| ())));
    }

    #[test]
    fn only_relevant_names_are_read() {
        let www = RecordSet::simple("www.example.com", RecordType::A, 60, [String::new()]);
        let ns = RecordType::Other("NS".to_owned());
        let ns = RecordSet::simple("example.com", ns, 60, [String::new()]);
        let mut view = ZoneView::default();
        let mut read_names = Vec::new();
        loop {
            let unread = match view.locate(&record_name("www.example.com")).unwrap() {
                Location::Unread(names) => names,
                Location::Found(name, _) => view.check_shadowing(&name).unwrap(),
            };
            if unread.is_empty() {
                break;
            }
            read_names.extend(unread.iter().cloned());
            let excerpt = ZoneExcerpt {
                sets: vec![www.clone(), ns.clone()],
                is_complete: false,
            };
            view.merge(unread, excerpt);
        }
        assert_eq!(
            read_names,
            ["_acme-challenge.www.example.com", "www.example.com"]
        );
    }
}
