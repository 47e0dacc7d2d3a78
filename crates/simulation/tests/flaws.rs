//! Verifies that the simulation detects every *flaw*: a deliberate bug, injected for mutation testing.

use std::collections::BTreeSet;

use clap::ValueEnum as _;
use hafleet_simulation::flaw::Flaw;
use hafleet_simulation::mutations::{detect_flaw, plan_with_flaw};
use hafleet_simulation::plan::Plan;
use hafleet_simulation::run;

/// Pairs each flaw with an RNG seed whose simulation detects it. If a seed stops detecting its flaw,
/// `make simulate-mutations` finds a new seed.
const DETECTING_SEEDS: &[(Flaw, u64)] = &[
    (Flaw::TermNotDurable, 10),
    (Flaw::RevisionNotDurable, 9),
    (Flaw::GenerationForgotten, 11),
    (Flaw::MajorityOfLive, 154),
    (Flaw::NewestRevisionsNotRead, 68),
    (Flaw::ConflictDropped, 12),
    (Flaw::AncestryNotFetched, 0),
    (Flaw::HistoryGapsNotFetched, 0),
    (Flaw::RevocationsNotFetched, 13),
    (Flaw::NothingRepaired, 0),
    (Flaw::PeersNotPolled, 15),
    (Flaw::ClaimsIgnored, 0),
    (Flaw::OldestGenerationUsed, 2),
    (Flaw::ForgedTermsAccepted, 5),
    (Flaw::AdmissionNotAnnounced, 1),
    (Flaw::FleetIdNotPersisted, 12),
    (Flaw::LeaseNotAwaited, 29),
    (Flaw::TermNotConfirmed, 20),
    (Flaw::ElasticIpMovedWithoutQuorum, 29),
    (Flaw::DnsBatchUnconditional, 138),
    (Flaw::BatchSplit, 0),
    (Flaw::CanaryListIgnored, 4),
    (Flaw::CandidateBaseIgnored, 4),
    (Flaw::RolloutDeadlineIgnored, 24),
    (Flaw::RestoreBeforeRollback, 529),
    (Flaw::PromotionUnconditional, 4),
    (Flaw::WaveNotAnalysed, 4),
    (Flaw::RolloutNotResumed, 59),
    (Flaw::RolloutNotRemoved, 4),
    (Flaw::CandidateNotEdited, 4),
    (Flaw::VotersInferred, 1826),
    (Flaw::StoreIdReused, 423),
    (Flaw::VotersChangedAtOnce, 353),
    (Flaw::SilentVotersDropped, 0),
];

#[test]
fn every_flaw_is_detected() {
    for (flaw, seed) in DETECTING_SEEDS {
        let detection = detect_flaw(*flaw, [*seed]);
        let expected = flaw.expected_violations();
        assert!(
            detection.is_some(),
            "{flaw:?} violates none of {expected:?} in seed {seed}"
        );
    }
}

#[test]
fn seeds_cover_all_flaws_and_invariants() {
    let covered: Vec<_> = DETECTING_SEEDS.iter().map(|(flaw, _)| *flaw).collect();
    for flaw in Flaw::value_variants() {
        assert!(covered.contains(flaw), "{flaw:?}");
    }
    let invariants: BTreeSet<_> = covered
        .iter()
        .flat_map(|flaw| flaw.expected_violations())
        .collect();
    assert_eq!(
        invariants.into_iter().copied().collect::<Vec<_>>(),
        [
            "I1", "I11", "I12", "I13", "I14", "I15", "I16", "I17", "I18", "I19", "I2", "I20",
            "I21", "I3", "I4", "I5", "I8", "I9"
        ]
    );
}

#[test]
fn detecting_seeds_pass_without_their_flaw() {
    for (flaw, seed) in DETECTING_SEEDS {
        let plan = Plan {
            flaw: None,
            ..plan_with_flaw(*seed, *flaw)
        };
        assert_eq!(run(&plan).violation, None, "seed {seed}");
    }
}
