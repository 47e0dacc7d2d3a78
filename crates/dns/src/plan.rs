//! Computes batches of changes from a zone's current and desired records. Performs no I/O.
//!
//! Each DNS name that the fleet publishes has a TXT *ownership record*, which identifies the last writer. The record is
//! at `_hafleet.<name>`, with any `*` replaced by `wildcard`.
//!
//! Every write includes the *fence*: two changes that delete the old ownership record and create a new one. The fence
//! makes the write a compare-and-swap (see [`crate::fence`]).

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::FleetName;

use crate::desired::identifier_prefix;
use crate::fence::Ownership;
use crate::provider::Change;
use crate::record::{RecordData, RecordKey, RecordSet, RecordType, RoutingPolicy, normalize_name};

/// The records that a zone has for one published name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentRecords {
    /// The TXT record set at `_hafleet.<name>`, even if it is not a valid ownership record.
    pub ownership_record: Option<RecordSet>,
    /// The parsed `ownership_record`, or `None` if it is missing or was not written by hafleet.
    pub ownership: Option<Ownership>,
    /// The A, AAAA and CNAME sets, regardless of who created them.
    pub sets: Vec<RecordSet>,
    /// The name's other records, which conflict with a CNAME (RFC 1034 section 3.6.2). Excludes DNSSEC records.
    pub others: Vec<RecordKey>,
}

/// The addresses that may remain in a name's records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedAddresses {
    /// The addresses of the published nodes, and the name's VIPs.
    pub serving: BTreeSet<String>,
    /// The addresses of drained nodes. These addresses may remain only in record sets with weight 0.
    pub draining: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "{name} has records that hafleet does not own ({found}); run `hafleet dns adopt {name}` to \
         take them over, or delete them"
    )]
    Unowned { name: String, found: String },
    #[error("{name} has a TXT record that is not a valid ownership record ({found}); delete it")]
    InvalidOwnership { name: String, found: String },
    /// The fleet cannot have written one of the name's record sets; see `is_managed_by`.
    #[error(
        "{name} has record sets that hafleet does not own ({found}) and will not modify; delete \
         them, or use another name"
    )]
    ForeignSets { name: String, found: String },
    #[error(
        "{name} cannot be a CNAME because it has other records ({found}); delete them, use `type: \
         alias` (Route 53), or use another name"
    )]
    CnameConflict { name: String, found: String },
    #[error(
        "{name} needs more changes than the provider allows in one batch; publish fewer nodes, or \
         split them across several names"
    )]
    BatchTooLarge { name: String },
}

/// The changes to one name, which must be applied atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameChanges {
    pub name: String,
    /// The changes in execution order.
    pub changes: Vec<Change>,
}

/// DNSSEC record types (RFC 4034), which can coexist with a CNAME.
const DNSSEC_TYPES: [&str; 4] = ["RRSIG", "NSEC", "NSEC3", "DNSKEY"];

pub fn current_records(name: &str, records: &[RecordSet]) -> CurrentRecords {
    let name = normalize_name(name);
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
    CurrentRecords {
        ownership: ownership_record
            .as_ref()
            .and_then(|record| Ownership::from_record(record).ok()),
        ownership_record,
        sets: sets.into_iter().cloned().collect(),
        others: others
            .filter(|key| !DNSSEC_TYPES.contains(&key.record_type.as_str()))
            .collect(),
    }
}

/// If `name` is in a subzone that is delegated by NS records, returns the name of that subzone.
pub fn delegation<'a>(name: &str, records: &'a [RecordSet]) -> Option<&'a str> {
    let ns_sets = records
        .iter()
        .filter(|set| set.key.record_type.as_str() == "NS");
    let mut ancestors: Vec<_> = ns_sets
        .map(|set| set.key.name.as_str())
        .filter(|ns_name| {
            name.strip_suffix(ns_name)
                .is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        })
        .collect();
    ancestors.sort_by_key(|ns_name| ns_name.len());
    // The shortest ancestor with NS records is the zone's apex. The second shortest, if any, is the delegated subzone.
    ancestors.get(1).copied()
}

/// Returns the published names that this fleet owns. `is_own` decides whether an ownership record is this fleet's.
pub fn owned_names(is_own: impl Fn(&Ownership) -> bool, records: &[RecordSet]) -> BTreeSet<String> {
    let is_txt = |set: &&RecordSet| set.key.record_type == RecordType::Txt;
    let owned_name = |set: &RecordSet| {
        let name = set.key.name.strip_prefix("_hafleet.")?;
        let is_ours = Ownership::from_record(set).is_ok_and(|ownership| is_own(&ownership));
        let wildcard = name
            .strip_prefix("wildcard.")
            .map(|rest| format!("*.{rest}"));
        is_ours.then(|| wildcard.unwrap_or_else(|| name.to_owned()))
    };
    records
        .iter()
        .filter(is_txt)
        .filter_map(owned_name)
        .collect()
}

/// Returns the ownership record with the highest term, among those that `is_own` accepts as this fleet's.
pub fn highest_ownership(
    is_own: impl Fn(&Ownership) -> bool,
    records: &[RecordSet],
) -> Option<Ownership> {
    let txt_sets = records
        .iter()
        .filter(|set| set.key.record_type == RecordType::Txt);
    txt_sets
        .filter_map(|set| Ownership::from_record(set).ok())
        .filter(|ownership| is_own(ownership))
        .max_by_key(|ownership| ownership.term)
}

/// Returns the changes that turn `current` into `desired`, without the fence. Only sets that the fleet owns are
/// modified or deleted.
///
/// # Errors
/// Fails if the name has records that the fleet does not own, or that conflict with a new CNAME.
pub fn diff_records(
    name: &str,
    current: &CurrentRecords,
    desired: &[RecordSet],
    fleet: &FleetName,
) -> Result<Vec<Change>, PlanError> {
    check_owned(name, current, fleet)?;
    let existing_by_key: BTreeMap<_, _> = current.sets.iter().map(|set| (&set.key, set)).collect();
    let is_new_cname = |set: &RecordSet| {
        set.key.record_type == RecordType::Cname && !existing_by_key.contains_key(&set.key)
    };
    if desired.iter().any(is_new_cname)
        && let Some(conflicting) = current.others.first()
    {
        return Err(PlanError::CnameConflict {
            name: normalize_name(name),
            found: conflicting.to_string(),
        });
    }
    let desired_keys: BTreeSet<_> = desired.iter().map(|set| &set.key).collect();
    let obsolete = current
        .sets
        .iter()
        .filter(|set| !desired_keys.contains(&set.key));
    // Providers apply changes in order, so deletions must precede the additions that would conflict with them.
    let mut deletions: Vec<_> = obsolete.cloned().map(Change::Delete).collect();
    let mut additions = Vec::new();
    for set in desired {
        match existing_by_key.get(&set.key) {
            Some(existing) if *existing == set => {}
            Some(existing) if existing.policy.is_compatible_with(&set.policy) => {
                additions.push(Change::Upsert(set.clone()));
            }
            // Sets with incompatible routing policies cannot coexist, even within a batch.
            Some(existing) => {
                deletions.push(Change::Delete((*existing).clone()));
                additions.push(Change::Create(set.clone()));
            }
            None => additions.push(Change::Create(set.clone())),
        }
    }
    Ok(deletions.into_iter().chain(additions).collect())
}

/// Checks that the fleet may modify the name's record sets. A name that is not in use yet needs no ownership record.
fn check_owned(name: &str, current: &CurrentRecords, fleet: &FleetName) -> Result<(), PlanError> {
    if let (Some(record), None) = (&current.ownership_record, &current.ownership) {
        return Err(PlanError::InvalidOwnership {
            name: record.key.name.clone(),
            found: format!("{:?}", record.data),
        });
    }
    if let (None, Some(set)) = (&current.ownership, current.sets.first()) {
        return Err(PlanError::Unowned {
            name: normalize_name(name),
            found: set.key.to_string(),
        });
    }
    if let Some(set) = current.sets.iter().find(|set| !is_managed_by(set, fleet)) {
        return Err(PlanError::ForeignSets {
            name: normalize_name(name),
            found: set.key.to_string(),
        });
    }
    Ok(())
}

/// Returns whether `fleet` could have written `set`. The routing policy must be one that hafleet supports. If the set
/// has a Route 53 set identifier, that identifier must start with the fleet's prefix.
fn is_managed_by(set: &RecordSet, fleet: &FleetName) -> bool {
    let prefix = identifier_prefix(fleet);
    let identifier = set.key.identifier.as_ref();
    identifier.is_none_or(|identifier| identifier.starts_with(&prefix))
        && set.policy != RoutingPolicy::Other
}

/// Returns the changes that remove every address that is not in `allowed`. These changes add nothing, so the caller can
/// still apply them if the provider rejects the name's other changes.
///
/// A name without an ownership record is left unchanged. The A or AAAA records are also left unchanged if none of their
/// addresses would remain in service (invariant I8).
pub fn removal_changes(
    current: &CurrentRecords,
    allowed: &AllowedAddresses,
    fleet: &FleetName,
) -> Vec<Change> {
    let mut changes = Vec::new();
    if current.ownership.is_none() {
        return changes;
    }
    for record_type in [RecordType::A, RecordType::Aaaa] {
        let sets = current.sets.iter();
        let sets =
            sets.filter(|set| set.key.record_type == record_type && is_managed_by(set, fleet));
        let sets_with_remaining: Vec<_> = sets
            .filter_map(|set| Some((set, remaining_addresses(set, allowed)?)))
            .collect();
        let receives_traffic = |(set, values): &(&RecordSet, BTreeSet<String>)| {
            set.policy != RoutingPolicy::Weighted(0) && !values.is_empty()
        };
        if !sets_with_remaining.iter().any(receives_traffic) {
            continue;
        }
        for (set, remaining) in sets_with_remaining {
            let RecordData::Values { ttl, values } = &set.data else {
                continue;
            };
            if remaining.is_empty() {
                changes.push(Change::Delete(set.clone()));
            } else if remaining != *values {
                changes.push(Change::Upsert(RecordSet {
                    data: RecordData::Values {
                        ttl: *ttl,
                        values: remaining,
                    },
                    ..set.clone()
                }));
            }
        }
    }
    changes
}

/// Returns the addresses of `set` that may remain, or `None` for an alias.
fn remaining_addresses(set: &RecordSet, allowed: &AllowedAddresses) -> Option<BTreeSet<String>> {
    let RecordData::Values { values, .. } = &set.data else {
        return None;
    };
    let has_zero_weight = set.policy == RoutingPolicy::Weighted(0);
    let is_allowed = |value: &&String| {
        allowed.serving.contains(*value) || (has_zero_weight && allowed.draining.contains(*value))
    };
    Some(values.iter().filter(is_allowed).cloned().collect())
}

/// Returns the records that a zone has after the provider has accepted `changes`.
pub fn apply_changes(records: Vec<RecordSet>, changes: &[Change]) -> Vec<RecordSet> {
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

/// Adds the fence to `changes`. The resulting write replaces the ownership record with `next`, and fails if that record
/// has changed since `current` was read.
pub fn with_fence(
    name: &str,
    current: &CurrentRecords,
    changes: Vec<Change>,
    next: &Ownership,
) -> NameChanges {
    let delete_ownership = current.ownership_record.clone().map(Change::Delete);
    let create_ownership = Change::Create(next.record(name));
    NameChanges {
        name: normalize_name(name),
        changes: delete_ownership
            .into_iter()
            .chain([create_ownership])
            .chain(changes)
            .collect(),
    }
}

/// Returns the changes that delete a name's record sets and its ownership record.
pub fn release_changes(
    name: &str,
    current: &CurrentRecords,
    fleet: &FleetName,
) -> Result<NameChanges, PlanError> {
    let changes = diff_records(name, current, &[], fleet)?;
    let delete_ownership = current.ownership_record.clone().map(Change::Delete);
    Ok(NameChanges {
        name: normalize_name(name),
        changes: delete_ownership.into_iter().chain(changes).collect(),
    })
}

/// Packs the changes of `names` into batches, in order. The changes of one name always stay in the same batch.
/// Returns `(batches, too_large)`. A name is in `too_large` if its own changes already exceed the limits of a batch.
pub fn pack_batches<T: Borrow<NameChanges>>(
    names: Vec<T>,
    max_records: usize,
    max_characters: usize,
) -> (Vec<Vec<T>>, Vec<T>) {
    let (mut batches, mut too_large): (Vec<Vec<T>>, Vec<T>) = Default::default();
    // The totals of the last batch in `batches`.
    let (mut batch_records, mut batch_characters) = (0_usize, 0_usize);
    for name in names {
        let (name_records, name_characters) = batch_cost(&name.borrow().changes);
        if name_records > max_records || name_characters > max_characters {
            too_large.push(name);
            continue;
        }
        let fits = batch_records.saturating_add(name_records) <= max_records
            && batch_characters.saturating_add(name_characters) <= max_characters;
        if fits && let Some(batch) = batches.last_mut() {
            batch.push(name);
            batch_records += name_records;
            batch_characters += name_characters;
        } else {
            batches.push(vec![name]);
            batch_records = name_records;
            batch_characters = name_characters;
        }
    }
    (batches, too_large)
}

/// Truncates `changes` so that they fit in one batch together with the fence. At least one change is always kept. The
/// caller must ensure that each change is valid without the others.
pub fn truncate_to_batch(changes: &mut Vec<Change>, max_records: usize, max_characters: usize) {
    // The records and characters reserved for replacing the ownership record.
    const FENCE_RECORDS: usize = 2;
    const FENCE_CHARACTERS: usize = 1024;
    while changes.len() > 1 {
        let (records, characters) = batch_cost(changes);
        if records + FENCE_RECORDS <= max_records && characters + FENCE_CHARACTERS <= max_characters
        {
            break;
        }
        changes.pop();
    }
}

/// Returns the size of `changes` as `(records, characters)`, counted as the provider does for its batch limits.
/// [`Change::Upsert`] counts double (Amazon Route 53 Developer Guide, "Quotas").
fn batch_cost(changes: &[Change]) -> (usize, usize) {
    let mut records = 0;
    let mut characters = 0;
    for change in changes {
        let factor: usize = match change {
            Change::Upsert(_) => 2,
            Change::Create(_) | Change::Delete(_) => 1,
        };
        match &change.record().data {
            RecordData::Values { values, .. } => {
                records += factor * values.len().max(1);
                characters += factor * values.iter().map(String::len).sum::<usize>();
            }
            RecordData::Alias { .. } => records += factor,
        }
    }
    (records, characters)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
