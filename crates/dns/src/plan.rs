//! Batches of changes, from the records that a zone has and those that it should have. Pure.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::FleetName;

use crate::fence::Ownership;
use crate::provider::Change;
use crate::record::{Policy, RecordData, RecordKey, RecordSet, RecordType, normal};
use crate::wanted::identifier_prefix;

/// The records that a zone has of one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Present {
    /// The record at the name of its ownership record.
    pub ownership_record: Option<RecordSet>,
    /// Its owner; none if there is no such record, or if it is not of hafleet.
    pub ownership: Option<Ownership>,
    /// Its addresses and names, whoever made them.
    pub sets: Vec<RecordSet>,
    /// Other records that cannot be beside a CNAME (RFC 1034 section 3.6.2).
    pub others: Vec<RecordKey>,
}

/// Addresses that clients may find.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Staying {
    /// The addresses of the nodes that are published.
    pub serving: BTreeSet<String>,
    /// Those of nodes that may be there with weight 0.
    pub draining: BTreeSet<String>,
}

/// Why a name is not written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum Refusal {
    /// Somebody made records there who left no ownership record.
    #[error(
        "{name} has records that hafleet does not own ({found}); run `hafleet dns adopt {name}` to \
         take them over, or delete them"
    )]
    Unowned { name: String, found: String },
    /// The ownership record is something else.
    #[error("{name} has a TXT record that is not a valid ownership record ({found}); delete it")]
    Unreadable { name: String, found: String },
    /// Sets of others are beside ours.
    #[error(
        "{name} has record sets that hafleet does not own ({found}) and will not modify; delete \
         them, or use another name"
    )]
    Mixed { name: String, found: String },
    /// There are records that cannot be beside a CNAME.
    #[error(
        "{name} cannot be a CNAME because it has other records ({found}); delete them, use `type: \
         alias` (Route 53), or use another name"
    )]
    Beside { name: String, found: String },
    /// More changes than a batch may have.
    #[error(
        "{name} needs more changes than the provider allows in one batch; publish fewer nodes, or \
         split them across several names"
    )]
    TooMany { name: String },
}

/// The changes of one name, which have to be made together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameChanges {
    /// The name.
    pub name: String,
    /// In the order in which they are to be made.
    pub changes: Vec<Change>,
}

/// Records that are beside every other one of a signed zone (RFC 4034), a CNAME too.
const SIGNATURES: [&str; 4] = ["RRSIG", "NSEC", "NSEC3", "DNSKEY"];

/// The part of `records` that is of `name`.
pub fn present(name: &str, records: &[RecordSet]) -> Present {
    let name = normal(name);
    let ownership_name = Ownership::record_name(&name);
    let is_ownership =
        |set: &&RecordSet| set.key.name == ownership_name && set.key.record_type == RecordType::Txt;
    let ownership_record = records.iter().find(is_ownership).cloned();
    let (sets, others): (Vec<_>, Vec<_>) = records
        .iter()
        .filter(|set| set.key.name == name)
        .partition(|set| {
            let types = [RecordType::A, RecordType::Aaaa, RecordType::Cname];
            types.contains(&set.key.record_type)
        });
    let others = others.into_iter().map(|set| set.key.clone());
    Present {
        ownership: ownership_record
            .as_ref()
            .and_then(|record| Ownership::read(record).ok()),
        ownership_record,
        sets: sets.into_iter().cloned().collect(),
        others: others
            .filter(|key| !SIGNATURES.contains(&key.record_type.as_str()))
            .collect(),
    }
}

/// Returns the delegated subzone that contains `name`, if the zone's `records` have one.
pub fn delegation<'a>(name: &str, records: &'a [RecordSet]) -> Option<&'a str> {
    let cuts = records
        .iter()
        .filter(|set| set.key.record_type.as_str() == "NS");
    let mut ancestors: Vec<_> = cuts
        .map(|set| set.key.name.as_str())
        .filter(|cut| {
            name.strip_suffix(cut)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        })
        .collect();
    ancestors.sort_by_key(|cut| cut.len());
    // The shortest is the zone's apex.
    ancestors.get(1).copied()
}

/// The names of a zone whose ownership `is_own`.
pub fn owned(is_own: impl Fn(&Ownership) -> bool, records: &[RecordSet]) -> BTreeSet<String> {
    let is_txt = |set: &&RecordSet| set.key.record_type == RecordType::Txt;
    let name = |set: &RecordSet| {
        let name = set.key.name.strip_prefix("_hafleet.")?;
        let is_ours = Ownership::read(set).is_ok_and(|ownership| is_own(&ownership));
        let wildcard = name
            .strip_prefix("wildcard.")
            .map(|rest| format!("*.{rest}"));
        is_ours.then(|| wildcard.unwrap_or_else(|| name.to_owned()))
    };
    records.iter().filter(is_txt).filter_map(name).collect()
}

/// The ownership record with the highest term of those that `is_own`, of whichever name.
pub fn highest(is_own: impl Fn(&Ownership) -> bool, records: &[RecordSet]) -> Option<Ownership> {
    let texts = records
        .iter()
        .filter(|set| set.key.record_type == RecordType::Txt);
    texts
        .filter_map(|set| Ownership::read(set).ok())
        .filter(|ownership| is_own(ownership))
        .max_by_key(|ownership| ownership.term)
}

/// The changes by which a name has `wanted`, without the fence. Only sets that the fleet's ownership covers are
/// changed or deleted.
///
/// # Errors
/// When there are records of others, whichever they are.
pub fn difference(
    name: &str,
    present: &Present,
    wanted: &[RecordSet],
    fleet: &FleetName,
) -> Result<Vec<Change>, Refusal> {
    if let (Some(record), None) = (&present.ownership_record, &present.ownership) {
        return Err(Refusal::Unreadable {
            name: record.key.name.clone(),
            found: format!("{:?}", record.data),
        });
    }
    if let (None, Some(set)) = (&present.ownership, present.sets.first()) {
        return Err(Refusal::Unowned {
            name: normal(name),
            found: set.key.to_string(),
        });
    }
    if let Some(set) = present.sets.iter().find(|set| !is_ours(set, fleet)) {
        return Err(Refusal::Mixed {
            name: normal(name),
            found: set.key.to_string(),
        });
    }
    let there: BTreeMap<_, _> = present.sets.iter().map(|set| (&set.key, set)).collect();
    let is_new_cname =
        |set: &RecordSet| set.key.record_type == RecordType::Cname && !there.contains_key(&set.key);
    if wanted.iter().any(is_new_cname)
        && let Some(found) = present.others.first()
    {
        return Err(Refusal::Beside {
            name: normal(name),
            found: found.to_string(),
        });
    }
    let keys: BTreeSet<_> = wanted.iter().map(|set| &set.key).collect();
    let gone = present.sets.iter().filter(|set| !keys.contains(&set.key));
    // Providers look at changes in their order: what goes makes room for what comes.
    let mut changes: Vec<_> = gone.cloned().map(Change::Delete).collect();
    let mut coming = Vec::new();
    for set in wanted {
        match there.get(&set.key) {
            Some(found) if *found == set => {}
            Some(found) if found.policy.goes_with(&set.policy) => {
                coming.push(Change::Upsert(set.clone()));
            }
            // Nothing can be beside sets that are chosen in another way, not even for one change.
            Some(found) => {
                changes.push(Change::Delete((*found).clone()));
                coming.push(Change::Create(set.clone()));
            }
            None => coming.push(Change::Create(set.clone())),
        }
    }
    changes.extend(coming);
    Ok(changes)
}

fn is_ours(set: &RecordSet, fleet: &FleetName) -> bool {
    let prefix = identifier_prefix(fleet);
    let mut identifier = set.key.identifier.iter();
    identifier.all(|identifier| identifier.starts_with(&prefix)) && set.policy != Policy::Other
}

/// Changes that take clients away from nodes they are not to find, and nothing else: they can be made whatever
/// becomes of the rest. Nothing where the fleet does not own the name. A type whose last address would go stays as it is
/// (invariant I8).
pub fn retreat(present: &Present, staying: &Staying, fleet: &FleetName) -> Vec<Change> {
    let mut changes = Vec::new();
    if present.ownership.is_none() {
        return changes;
    }
    for record_type in [RecordType::A, RecordType::Aaaa] {
        let sets = present.sets.iter();
        let sets = sets.filter(|set| set.key.record_type == record_type && is_ours(set, fleet));
        let kept: Vec<_> = sets
            .filter_map(|set| Some((set, kept(set, staying)?)))
            .collect();
        let serves = |(set, values): &(&RecordSet, BTreeSet<String>)| {
            set.policy != Policy::Weighted(0) && !values.is_empty()
        };
        if !kept.iter().any(serves) {
            continue;
        }
        for (set, left) in kept {
            let RecordData::Values { ttl, values } = &set.data else {
                continue;
            };
            if left.is_empty() {
                changes.push(Change::Delete(set.clone()));
            } else if left != *values {
                changes.push(Change::Upsert(RecordSet {
                    data: RecordData::Values {
                        ttl: *ttl,
                        values: left,
                    },
                    ..set.clone()
                }));
            }
        }
    }
    changes
}

/// The addresses of a set that may stay; none where it has no addresses.
fn kept(set: &RecordSet, staying: &Staying) -> Option<BTreeSet<String>> {
    let RecordData::Values { values, .. } = &set.data else {
        return None;
    };
    let may_drain = set.policy == Policy::Weighted(0);
    let stays = |value: &&String| {
        staying.serving.contains(*value) || (may_drain && staying.draining.contains(*value))
    };
    Some(values.iter().filter(stays).cloned().collect())
}

/// The records after `changes` were made to `records`.
pub fn after(records: Vec<RecordSet>, changes: &[Change]) -> Vec<RecordSet> {
    let mut sets: BTreeMap<_, _> = records
        .into_iter()
        .map(|set| (set.key.clone(), set))
        .collect();
    for change in changes {
        let set = change.record();
        match change {
            Change::Delete(_) => sets.remove(&set.key),
            Change::Create(_) | Change::Upsert(_) => sets.insert(set.key.clone(), set.clone()),
        };
    }
    sets.into_values().collect()
}

/// `changes` behind the fence: they are made only if the ownership record is still as it was read, and it becomes `next`.
pub fn fenced(
    name: &str,
    present: &Present,
    changes: Vec<Change>,
    next: &Ownership,
) -> NameChanges {
    let before = present.ownership_record.clone().map(Change::Delete);
    let after = Change::Create(next.record(name));
    NameChanges {
        name: normal(name),
        changes: before.into_iter().chain([after]).chain(changes).collect(),
    }
}

/// The end of a name: its sets go, and the ownership record with them.
pub fn released(name: &str, present: &Present, fleet: &FleetName) -> Result<NameChanges, Refusal> {
    let changes = difference(name, present, &[], fleet)?;
    let before = present.ownership_record.clone().map(Change::Delete);
    Ok(NameChanges {
        name: normal(name),
        changes: before.into_iter().chain(changes).collect(),
    })
}

/// Packs names into as few batches as the limits allow. The changes of a name stay together. Names that are too large for any
/// batch come back.
pub fn batches<T: Borrow<NameChanges>>(
    names: Vec<T>,
    max_changes: usize,
    max_characters: usize,
) -> (Vec<Vec<T>>, Vec<T>) {
    let (mut batches, mut too_large): (Vec<Vec<T>>, Vec<T>) = Default::default();
    let (mut changes, mut characters) = (usize::MAX, usize::MAX);
    for name in names {
        let (more_changes, more_characters) = cost(&name.borrow().changes);
        if more_changes > max_changes || more_characters > max_characters {
            too_large.push(name);
            continue;
        }
        let fits = changes.saturating_add(more_changes) <= max_changes
            && characters.saturating_add(more_characters) <= max_characters;
        match batches.last_mut().filter(|_| fits) {
            Some(batch) => {
                batch.push(name);
                changes += more_changes;
                characters += more_characters;
            }
            None => {
                batches.push(vec![name]);
                (changes, characters) = (more_changes, more_characters);
            }
        }
    }
    (batches, too_large)
}

/// Leaves as many of the first of `changes` as a batch has room for beside a new ownership record, but at least one. Of what
/// each stands for itself.
pub fn fit(changes: &mut Vec<Change>, max_changes: usize, max_characters: usize) {
    const FENCE: (usize, usize) = (2, 1024);
    while changes.len() > 1 {
        let (records, characters) = cost(changes);
        if records + FENCE.0 <= max_changes && characters + FENCE.1 <= max_characters {
            break;
        }
        changes.pop();
    }
}

/// The cost of changes against a batch's limits: records, and characters of values. Those of [`Change::Upsert`] count double
/// (Amazon Route 53 Developer Guide, "Quotas").
fn cost(changes: &[Change]) -> (usize, usize) {
    let of = |change: &Change| {
        let characters = match &change.record().data {
            RecordData::Values { values, .. } => values.iter().map(String::len).sum(),
            RecordData::Alias { .. } => 0,
        };
        let records = match &change.record().data {
            RecordData::Values { values, .. } => values.len().max(1),
            RecordData::Alias { .. } => 1,
        };
        let times = if matches!(change, Change::Upsert(_)) {
            2
        } else {
            1
        };
        (records * times, characters * times)
    };
    let sum = |sum: (usize, usize), one: (usize, usize)| (sum.0 + one.0, sum.1 + one.1);
    changes.iter().map(of).fold((0, 0), sum)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
