use proptest::prelude::*;

use super::*;

const OLD: &str = "version: 1\nbackends: [{name: app}]\n";
const NEW: &str = "version: 1\nbackends: [{name: api}, {name: app}]\n";

const DEADLINE_MS: i64 = 10;
const BEFORE_DEADLINE_MS: i64 = DEADLINE_MS - 1;

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn digest(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

/// Returns overrides with a manual rollout from `OLD` to `NEW`. Its only canary is lb3, and its deadline is `until_ms`.
fn canary_until(until_ms: i64) -> Overrides {
    let provenance = Provenance {
        author: "ada (admin)".into(),
        comment: String::new(),
        since_ms: 1,
        until_ms: Some(until_ms),
    };
    Overrides {
        rollout: Some(Arc::new(Rollout {
            patches: vec![SpecPatch::between(OLD, NEW)],
            submitted_digest: digest(NEW),
            nodes: [node("lb3")].into(),
            plan: None,
            provenance,
        })),
        ..Overrides::default()
    }
}

/// Returns the text that `node_id` should run, either `spec` or the candidate.
fn desired_text(node_id: &str, spec: &str, overrides: &Overrides, now_ms: i64) -> String {
    match desired_config(false, digest(spec), overrides, now_ms, &node(node_id)) {
        DesiredConfig::Candidate(patch) => patch.apply(spec).unwrap(),
        DesiredConfig::Local | DesiredConfig::Spec => spec.to_owned(),
    }
}

#[test]
fn canary_runs_candidate_until_deadline() {
    let overrides = canary_until(DEADLINE_MS);
    assert_eq!(
        desired_text("lb3", OLD, &overrides, BEFORE_DEADLINE_MS),
        NEW
    );
    assert_eq!(desired_text("lb3", OLD, &overrides, DEADLINE_MS), OLD);
    assert_eq!(
        desired_text("lb1", OLD, &overrides, BEFORE_DEADLINE_MS),
        OLD
    );
    // A node can run a local configuration instead of the fleet's spec. Such a node ignores the candidate too.
    let has_local_config = true;
    assert_eq!(
        desired_config(
            has_local_config,
            digest(OLD),
            &overrides,
            BEFORE_DEADLINE_MS,
            &node("lb3")
        ),
        DesiredConfig::Local
    );
}

#[test]
fn rollout_does_not_apply_to_another_spec() {
    let overrides = canary_until(DEADLINE_MS);
    for other in ["version: 1\n", NEW] {
        assert_eq!(
            desired_text("lb3", other, &overrides, BEFORE_DEADLINE_MS),
            other
        );
    }
}

#[test]
fn spec_edit_is_applied_to_candidate() {
    let edit = |text: &str| format!("{text}# More.\n");
    let (edited, candidate) = (edit(OLD), edit(NEW));
    let overrides_with = |rollout: Rollout| Overrides {
        rollout: Some(Arc::new(rollout)),
        ..Overrides::default()
    };
    let before = canary_until(DEADLINE_MS).rollout.unwrap();
    let after = overrides_with(before.with_edit((OLD, &edited), &candidate));
    // The new overrides may reach a node before the edited spec, so they must work with both spec texts.
    assert_eq!(desired_text("lb3", OLD, &after, BEFORE_DEADLINE_MS), NEW);
    assert_eq!(
        desired_text("lb3", &edited, &after, BEFORE_DEADLINE_MS),
        candidate
    );
    assert_eq!(
        desired_text("lb1", &edited, &after, BEFORE_DEADLINE_MS),
        edited
    );
    let rollout = after.rollout.unwrap();
    assert!(rollout.has_candidate(digest(NEW)) && rollout.has_candidate(digest(&candidate)));
    assert_eq!(rollout.submitted_digest, digest(NEW));

    // After a second edit, only the patches for the last two spec texts are kept.
    let edited_twice = rollout.with_edit((&edited, &edit(&edited)), &edit(&candidate));
    assert_eq!(edited_twice.patches.len(), 2);
    assert_eq!(
        desired_text(
            "lb3",
            &edited,
            &overrides_with(edited_twice),
            BEFORE_DEADLINE_MS
        ),
        candidate
    );

    // An edit may leave the spec text as it is, and change only the candidate.
    let candidate_only = overrides_with(before.with_edit((OLD, OLD), &candidate));
    assert_eq!(
        desired_text("lb3", OLD, &candidate_only, BEFORE_DEADLINE_MS),
        candidate
    );
}

#[test]
fn patch_applies_only_to_its_base_text() {
    let patch = SpecPatch::between(OLD, NEW);
    for other in ["", "version: 1\nbackends: [{name: web}]\n", "é"] {
        assert_eq!(patch.apply(other), None, "{other}");
    }
}

#[test]
fn patch_is_small_and_hides_its_text_from_debug_output() {
    let patch = SpecPatch::between(OLD, NEW);
    assert!(patch.size() < NEW.len());
    assert!(!format!("{patch:?}").contains("api"));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn patch_turns_old_text_into_new(old in "[aé\n]{0,12}", new in "[aé\n]{0,12}") {
        let patch = SpecPatch::between(&old, &new);
        let decoded: SpecPatch = serde_json::from_str(&serde_json::to_string(&patch).unwrap()).unwrap();
        prop_assert_eq!(decoded.apply(&old), Some(new));
    }
}

/// A request to the leader.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Start,
    Edit,
    Abort,
    Promote,
    /// Applies the initial spec again.
    Revert,
}

const OPERATIONS: [Operation; 5] = [
    Operation::Start,
    Operation::Edit,
    Operation::Abort,
    Operation::Promote,
    Operation::Revert,
];

/// The leader's spec and overrides after a write to either document.
#[derive(Debug, Clone)]
struct Snapshot {
    spec: String,
    overrides: Overrides,
    /// The index of the operation that started the active rollout.
    started_by: Option<usize>,
}

/// Performs `operation` as the leader would, and appends a snapshot to `history` after each write.
///
/// `index` is the position of the operation in its sequence. `Start` creates a candidate by appending the line
/// `candidate {index}` to the spec. `Edit` appends the line `edit {index}` to both the spec and the candidate. The
/// `assert_*` functions below search for these lines.
fn perform(history: &mut Vec<Snapshot>, index: usize, operation: Operation) {
    let mut snapshot = history.last().unwrap().clone();
    let spec_digest = digest(&snapshot.spec);
    let rollout = snapshot.overrides.rollout_for(spec_digest).cloned();
    let active = rollout.map(|rollout| {
        let patch = rollout.patch_for(spec_digest).unwrap();
        let candidate = patch.apply(&snapshot.spec).unwrap();
        (rollout, candidate)
    });
    let edited = |text: &str| format!("{text}edit {index}\n");
    match (operation, active) {
        (Operation::Start, _) => {
            let candidate = format!("{}candidate {index}\n", snapshot.spec);
            let rollout = Rollout {
                patches: vec![SpecPatch::between(&snapshot.spec, &candidate)],
                submitted_digest: digest(&candidate),
                ..Rollout::clone(canary_until(DEADLINE_MS).rollout.as_ref().unwrap())
            };
            snapshot.overrides.rollout = Some(Arc::new(rollout));
            snapshot.started_by = Some(index);
            history.push(snapshot);
        }
        (Operation::Edit, active) => {
            let next_spec = edited(&snapshot.spec);
            if let Some((rollout, candidate)) = active {
                let rollout = rollout.with_edit((&snapshot.spec, &next_spec), &edited(&candidate));
                snapshot.overrides.rollout = Some(Arc::new(rollout));
                history.push(snapshot.clone());
            }
            snapshot.spec = next_spec;
            history.push(snapshot);
        }
        (Operation::Abort, Some(_)) => {
            snapshot
                .overrides
                .roll_back("the rollout was aborted".into(), BEFORE_DEADLINE_MS);
            snapshot.started_by = None;
            history.push(snapshot);
        }
        (Operation::Promote, Some((_, candidate))) => {
            (snapshot.spec, snapshot.started_by) = (candidate, None);
            history.push(snapshot);
        }
        (Operation::Abort | Operation::Promote, None) => {}
        (Operation::Revert, _) => {
            let next_spec = history[0].spec.clone();
            // The overrides may still hold a rollout that started from the initial spec. Roll it back first, because
            // restoring the initial spec would reactivate it.
            if next_spec != snapshot.spec
                && snapshot.overrides.rollout_for(digest(&next_spec)).is_some()
            {
                snapshot
                    .overrides
                    .roll_back("the spec was replaced".into(), BEFORE_DEADLINE_MS);
                snapshot.started_by = None;
                history.push(snapshot.clone());
            }
            // The rollout stays active only if the spec text does not change.
            if next_spec != snapshot.spec {
                snapshot.started_by = None;
            }
            snapshot.spec = next_spec;
            history.push(snapshot);
        }
    }
}

/// A node may receive the revisions of the spec and of the overrides in any order, and may miss some. Its configuration
/// depends only on the two revisions that it holds. Checking every pair of revisions thus covers every delivery order.
#[test]
fn desired_config_is_correct_in_any_delivery_order() {
    // Try every sequence of five operations. Each base-5 digit of `code` is an index into `OPERATIONS`.
    let sequence_count = 5_usize.pow(5);
    for code in 0..sequence_count {
        let operations = (0..5).map(|digit| OPERATIONS[code / 5_usize.pow(digit) % 5]);
        let operations: Vec<_> = operations.collect();
        let mut history = vec![Snapshot {
            spec: "spec\n".into(),
            overrides: Overrides::default(),
            started_by: None,
        }];
        for (index, operation) in operations.iter().enumerate() {
            perform(&mut history, index, *operation);
        }
        assert_no_edit_is_lost(&history, &operations);
        assert_candidate_runs_only_during_rollout(&history, &operations);
    }
}

/// Combines every spec in `history` with every revision of the overrides. In each combination, the canary lb3 must run
/// a text that has all of that spec's edits. lb1 is not a canary, so it must run the spec itself.
fn assert_no_edit_is_lost(history: &[Snapshot], operations: &[Operation]) {
    for spec in history.iter().map(|snapshot| &snapshot.spec) {
        for snapshot in history {
            let text = desired_text("lb3", spec, &snapshot.overrides, BEFORE_DEADLINE_MS);
            let contains = |edit: &&str| text.lines().any(|line| line == *edit);
            let edits = spec.lines().filter(|line| line.starts_with("edit "));
            let lost: Vec<_> = edits.filter(|edit| !contains(edit)).collect();
            assert!(lost.is_empty(), "{operations:?}: {text} lacks {lost:?}");
            assert_eq!(
                desired_text("lb1", spec, &snapshot.overrides, BEFORE_DEADLINE_MS),
                *spec
            );
        }
    }
}

/// Checks a canary that has received both documents of a snapshot. That canary must run the candidate while the rollout
/// is active, and the spec otherwise.
fn assert_candidate_runs_only_during_rollout(history: &[Snapshot], operations: &[Operation]) {
    for snapshot in history {
        let text = desired_text(
            "lb3",
            &snapshot.spec,
            &snapshot.overrides,
            BEFORE_DEADLINE_MS,
        );
        let last_candidate = text.lines().rfind(|line| line.starts_with("candidate "));
        // After a promotion, the spec itself has a `candidate` line. The node runs a candidate only if its text differs
        // from the spec.
        let running = if text == snapshot.spec {
            None
        } else {
            last_candidate
        };
        let expected = snapshot
            .started_by
            .map(|started_by| format!("candidate {started_by}"));
        assert_eq!(running, expected.as_deref(), "{operations:?}: {text}");
    }
}

#[test]
fn automatic_rollout_can_be_renewed_and_promoted() {
    let mut rollout = Rollout::clone(canary_until(DEADLINE_MS).rollout.as_deref().unwrap());
    let revision_id = |sequence, text: &str| RevisionId {
        revision: Revision::new(crate::Term(1), sequence),
        digest: digest(text),
    };
    // Only an automatic rollout has a plan. Without a plan, the rollout is manual and never counts as promoted.
    assert!(!rollout.is_promoted_to(revision_id(2, NEW)));

    rollout.plan = Some(RolloutPlan::new(RolloutRules::default()));
    rollout.renew(0);
    // Renewing at time 0 sets the deadline to 11 minutes: the maximum analysis time of a wave (10 minutes by default)
    // plus `DEADLINE_MARGIN` (1 minute). The next renewal is due when half of that margin has elapsed.
    assert_eq!(rollout.provenance.until_ms, Some(660_000));
    assert!(!rollout.needs_renewal(1_000));
    assert!(rollout.needs_renewal(60_000));

    // While `plan.promoted` is unset, any revision with the candidate's text counts as the promoted revision.
    assert!(
        rollout.is_promoted_to(revision_id(2, NEW)) && !rollout.is_promoted_to(revision_id(2, OLD))
    );
    // Once `plan.promoted` is set, a later revision with the same text does not count.
    rollout.plan.as_mut().unwrap().promoted = Some(revision_id(2, NEW).revision);
    assert!(rollout.is_promoted_to(revision_id(3, OLD)));
    assert!(!rollout.is_promoted_to(revision_id(1, NEW)));
    // Even if the previous spec becomes current again, no node runs the candidate.
    assert_eq!(rollout.patch_for(digest(OLD)), None);
    let mut overrides = canary_until(DEADLINE_MS);
    overrides.rollout = Some(Arc::new(rollout));
    overrides.roll_back("the rollout was aborted".into(), BEFORE_DEADLINE_MS);
    // A promoted rollout is removed without leaving a rollback record.
    assert_eq!((overrides.rollout, overrides.rollback), (None, None));
}

#[test]
fn plan_keeps_the_problems_that_release_0_5_stored() {
    let known = serde_json::json!([
        "backend-down app",
        "backend-down-on-some api",
        "backend-errors shop",
        "no-leader"
    ]);
    let stored = serde_json::json!({"rules": {}, "wave": 0, "known": known});
    let plan: RolloutPlan = serde_json::from_value(stored).unwrap();
    assert_eq!(Vec::from_iter(plan.down_before()), ["api", "app"]);
    assert_eq!(serde_json::to_value(plan).unwrap()["known"], known);
}
