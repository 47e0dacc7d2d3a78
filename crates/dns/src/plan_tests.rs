//! Tests the planning of changes to a DNS name's records.
//!
//! Each name has a TXT *ownership record*, which identifies its last writer. `with_fence` extends a write so that it
//! also deletes the ownership record that was read, and creates a new one. The deletion fails if another writer came
//! first, which makes the write a compare-and-swap.

use hafleet_model::{NodeId, Term};
use proptest::prelude::*;

use super::*;

fn fleet() -> FleetName {
    FleetName::new("shop").unwrap()
}

fn ownership(sequence: u64) -> Ownership {
    Ownership {
        fleet: fleet(),
        term: Term(2),
        leader: NodeId::new("a").unwrap(),
        sequence,
        nonce: sequence,
        ca_fingerprint: None,
    }
}

fn a_record(value: &str) -> RecordSet {
    RecordSet::simple("www.test", RecordType::A, 30, [value.to_owned()])
}

fn multivalue_set(identifier: &str) -> RecordSet {
    let set = a_record("192.0.2.9");
    RecordSet {
        key: set.key.with_identifier(identifier),
        policy: RoutingPolicy::Multivalue,
        data: set.data,
        health_check: None,
    }
}

fn current_from(sets: &[RecordSet]) -> CurrentRecords {
    current_records("WWW.test.", sets)
}

#[test]
fn new_name_is_created_with_ownership_record() {
    let current = current_from(&[]);
    let changes = diff_records("www.test", &current, &[a_record("192.0.2.1")], &fleet()).unwrap();
    let fenced = with_fence("www.test", &current, changes, &ownership(1));
    assert_eq!(
        fenced.changes,
        [
            Change::Create(ownership(1).record("www.test")),
            Change::Create(a_record("192.0.2.1")),
        ]
    );
}

#[test]
fn write_replaces_the_ownership_record_that_was_read() {
    let current = current_from(&[ownership(1).record("www.test"), a_record("192.0.2.1")]);
    let changes = diff_records("www.test", &current, &[a_record("192.0.2.2")], &fleet()).unwrap();
    let fenced = with_fence("www.test", &current, changes, &ownership(2));
    assert_eq!(
        fenced.changes,
        [
            Change::Delete(ownership(1).record("www.test")),
            Change::Create(ownership(2).record("www.test")),
            Change::Upsert(a_record("192.0.2.2")),
        ]
    );
}

#[test]
fn matching_records_need_no_change() {
    let current = current_from(&[ownership(1).record("www.test"), a_record("192.0.2.1")]);
    assert_eq!(
        diff_records("www.test", &current, &[a_record("192.0.2.1")], &fleet()),
        Ok(Vec::new())
    );
}

#[test]
fn foreign_records_are_never_modified() {
    let invalid_ownership = RecordSet::simple(
        "_hafleet.www.test",
        RecordType::Txt,
        60,
        ["\"x\"".to_owned()],
    );
    let unsupported = RecordSet {
        policy: RoutingPolicy::Other,
        ..a_record("192.0.2.1")
    };
    let ownership_record = ownership(1).record("www.test");
    for (sets, expected_in_error) in [
        // The name has records, but no ownership record.
        (vec![a_record("192.0.2.1")], "adopt www.test"),
        (vec![invalid_ownership], "not a valid ownership record"),
        (
            vec![ownership_record.clone(), multivalue_set("theirs")],
            "www.test A theirs",
        ),
        (
            // The identifier shows that this record set belongs to the fleet `shop2`, not `shop`.
            vec![ownership_record.clone(), multivalue_set("hafleet-shop2-a")],
            "hafleet-shop2-a",
        ),
        (vec![ownership_record, unsupported], "will not modify"),
    ] {
        let error = diff_records(
            "www.test",
            &current_from(&sets),
            &[a_record("192.0.2.2")],
            &fleet(),
        )
        .unwrap_err();
        assert!(error.to_string().contains(expected_in_error), "{error}");
    }
}

#[test]
fn routing_policy_change_deletes_before_creating() {
    let current = current_from(&[ownership(1).record("www.test"), a_record("192.0.2.1")]);
    let desired = multivalue_set("hafleet-shop-a");
    let changes = diff_records(
        "www.test",
        &current,
        std::slice::from_ref(&desired),
        &fleet(),
    )
    .unwrap();
    assert_eq!(
        changes,
        [
            Change::Delete(a_record("192.0.2.1")),
            Change::Create(desired)
        ]
    );
}

#[test]
fn release_deletes_all_records_and_owned_names_include_wildcards() {
    let sets = [ownership(1).record("www.test"), a_record("192.0.2.1")];
    let released = release_changes("www.test", &current_from(&sets), &fleet()).unwrap();
    assert_eq!(released.changes, sets.map(Change::Delete));
    assert_eq!(
        owned_names(
            |owner| owner.fleet == fleet(),
            &[ownership(1).record("*.test"), ownership(1).record("b.test")]
        )
        .into_iter()
        .collect::<Vec<_>>(),
        ["*.test", "b.test"]
    );
}

fn changes_of_size(index: usize, record_count: usize) -> NameChanges {
    let values = (0..record_count).map(|value| format!("192.0.2.{value}"));
    NameChanges {
        name: format!("n{index}.test"),
        changes: vec![Change::Upsert(RecordSet::simple(
            "n.test",
            RecordType::A,
            30,
            values,
        ))],
    }
}

const MAX_CHANGES: usize = 50;
const MAX_CHARACTERS: usize = 700;

proptest! {
    /// Every name is either in one batch or reported as too large, and no batch exceeds the limits.
    #[test]
    fn batches_respect_the_limits(sizes in prop::collection::vec(1usize..40, 0..40)) {
        let names: Vec<_> = sizes.iter().enumerate().map(|(index, size)| changes_of_size(index, *size)).collect();
        let count = names.len();
        let (batches, too_large) = pack_batches(names, MAX_CHANGES, MAX_CHARACTERS);
        prop_assert_eq!(batches.iter().map(Vec::len).sum::<usize>() + too_large.len(), count);
        for batch in batches {
            let all: Vec<_> = batch.into_iter().flat_map(|name| name.changes).collect();
            let (changes, characters) = batch_cost(&all);
            prop_assert!(changes <= MAX_CHANGES && characters <= MAX_CHARACTERS);
        }
    }
}
