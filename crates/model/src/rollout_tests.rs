use proptest::prelude::*;

use super::*;

const OLD: &str = "version: 1\nbackends: [{name: app}]\n";
const NEW: &str = "version: 1\nbackends: [{name: api}, {name: app}]\n";

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn digest(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

fn overrides(until_ms: i64) -> Overrides {
    let provenance = Provenance {
        author: "ada (admin)".into(),
        comment: String::new(),
        since_ms: 1,
        until_ms: Some(until_ms),
    };
    Overrides {
        rollout: Some(Arc::new(Rollout {
            changes: vec![Change::between(OLD, NEW)],
            given: digest(NEW),
            nodes: [node("lb3")].into(),
            plan: None,
            provenance,
        })),
        ..Overrides::default()
    }
}

/// The text that a node runs.
fn runs(node_id: &str, spec: &str, overrides: &Overrides, now_ms: i64) -> String {
    match wanted(false, digest(spec), overrides, now_ms, &node(node_id)) {
        Wanted::Candidate(change) => change.apply(spec).unwrap(),
        Wanted::Own | Wanted::Spec => spec.to_owned(),
    }
}

#[test]
fn the_nodes_that_are_named_run_the_candidate_until_its_end() {
    let overrides = overrides(10);
    assert_eq!(runs("lb3", OLD, &overrides, 9), NEW);
    assert_eq!(runs("lb3", OLD, &overrides, 10), OLD);
    assert_eq!(runs("lb1", OLD, &overrides, 9), OLD);
    assert_eq!(
        wanted(true, digest(OLD), &overrides, 9, &node("lb3")),
        Wanted::Own
    );
}

#[test]
fn another_spec_ends_it() {
    let overrides = overrides(10);
    for other in ["version: 1\n", NEW] {
        assert_eq!(runs("lb3", other, &overrides, 9), other);
    }
}

#[test]
fn an_edit_of_the_spec_reaches_the_candidate() {
    let edit = |text: &str| format!("{text}# More.\n");
    let (edited, candidate) = (edit(OLD), edit(NEW));
    let with = |rollout: Rollout| Overrides {
        rollout: Some(Arc::new(rollout)),
        ..Overrides::default()
    };
    let before = overrides(10).rollout.unwrap();
    let after = with(before.edited((OLD, &edited), &candidate));
    // Whichever of the two a node stores first.
    assert_eq!(runs("lb3", OLD, &after, 9), NEW);
    assert_eq!(runs("lb3", &edited, &after, 9), candidate);
    assert_eq!(runs("lb1", &edited, &after, 9), edited);
    let rollout = after.rollout.unwrap();
    assert!(rollout.makes(digest(NEW)) && rollout.makes(digest(&candidate)));
    assert_eq!(rollout.given, digest(NEW));

    let next = rollout.edited((&edited, &edit(&edited)), &edit(&candidate));
    assert_eq!(next.changes.len(), 2);
    assert_eq!(runs("lb3", &edited, &with(next), 9), candidate);
    // The spec had it already.
    let alone = with(before.edited((OLD, OLD), &candidate));
    assert_eq!(runs("lb3", OLD, &alone, 9), candidate);
}

#[test]
fn a_change_makes_nothing_of_another_text() {
    let change = Change::between(OLD, NEW);
    for other in ["", "version: 1\nbackends: [{name: web}]\n", "é"] {
        assert_eq!(change.apply(other), None, "{other}");
    }
    assert!(change.size() < NEW.len());
    assert!(!format!("{change:?}").contains("api"));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_change_makes_the_new_text_of_the_old_one(old in "[aé\n]{0,12}", new in "[aé\n]{0,12}") {
        let change = Change::between(&old, &new);
        let read: Change = serde_json::from_str(&serde_json::to_string(&change).unwrap()).unwrap();
        prop_assert_eq!(read.apply(&old), Some(new));
    }
}

/// What a leader is asked.
#[derive(Debug, Clone, Copy)]
enum Asked {
    Begin,
    Edit,
    Abort,
    Promote,
    /// The first spec is written again, whole.
    Return,
}

const ALL: [Asked; 5] = [
    Asked::Begin,
    Asked::Edit,
    Asked::Abort,
    Asked::Promote,
    Asked::Return,
];

/// Both documents after a write.
#[derive(Debug, Clone)]
struct Written {
    spec: String,
    overrides: Overrides,
    /// The trial that goes on, by the number of what began it.
    trial: Option<usize>,
}

/// Does what is asked as `number`, in the order in which leaders write.
fn write(history: &mut Vec<Written>, number: usize, asked: Asked) {
    let mut now = history.last().unwrap().clone();
    let of = digest(&now.spec);
    let rollout = now.overrides.rollout_beside(of).cloned();
    let candidate = rollout.as_ref().map(|rollout| {
        let change = rollout.change_of(of).unwrap();
        change.apply(&now.spec).unwrap()
    });
    let edited = |text: &str| format!("{text}edit {number}\n");
    match (asked, rollout.zip(candidate)) {
        (Asked::Begin, _) => {
            let candidate = format!("{}try {number}\n", now.spec);
            let rollout = Rollout {
                changes: vec![Change::between(&now.spec, &candidate)],
                given: digest(&candidate),
                ..Rollout::clone(overrides(10).rollout.as_ref().unwrap())
            };
            now.overrides.rollout = Some(Arc::new(rollout));
            now.trial = Some(number);
            history.push(now);
        }
        (Asked::Edit, tried) => {
            let next = edited(&now.spec);
            if let Some((rollout, candidate)) = tried {
                let rollout = rollout.edited((&now.spec, &next), &edited(&candidate));
                now.overrides.rollout = Some(Arc::new(rollout));
                history.push(now.clone());
            }
            now.spec = next;
            history.push(now);
        }
        (Asked::Abort, Some(_)) => {
            now.overrides.take_back("it was aborted".into(), 9);
            now.trial = None;
            history.push(now);
        }
        (Asked::Promote, Some((_, candidate))) => {
            (now.spec, now.trial) = (candidate, None);
            history.push(now);
        }
        (Asked::Abort | Asked::Promote, None) => {}
        (Asked::Return, _) => {
            let next = history[0].spec.clone();
            if next != now.spec && now.overrides.rollout_beside(digest(&next)).is_some() {
                now.overrides.take_back("another was written".into(), 9);
                now.trial = None;
                history.push(now.clone());
            }
            now.trial = now.trial.filter(|_| next == now.spec);
            now.spec = next;
            history.push(now);
        }
    }
}

/// Nodes get the revisions of both documents in any order, and may miss some. What a node runs follows from the two that it has, so
/// all pairs of them are all that can happen.
#[test]
fn in_whatever_order_documents_come_a_node_runs_what_it_should() {
    let histories = 5_usize.pow(5);
    for code in 0..histories {
        let asked = (0..5).map(|place| ALL[code / 5_usize.pow(place) % 5]);
        let asked: Vec<_> = asked.collect();
        let mut history = vec![Written {
            spec: "spec\n".into(),
            overrides: Overrides::default(),
            trial: None,
        }];
        for (number, asked) in asked.iter().enumerate() {
            write(&mut history, number, *asked);
        }
        for spec in history.iter().map(|written| &written.spec) {
            for other in &history {
                let text = runs("lb3", spec, &other.overrides, 9);
                let has = |edit: &&str| text.lines().any(|line| line == *edit);
                let edits = spec.lines().filter(|line| line.starts_with("edit "));
                let lost: Vec<_> = edits.filter(|edit| !has(edit)).collect();
                assert!(lost.is_empty(), "{asked:?}: {text} lacks {lost:?}");
                assert_eq!(runs("lb1", spec, &other.overrides, 9), *spec);
            }
        }
        // A node that misses nothing leaves a trial when it is over, and not before.
        for now in &history {
            let text = runs("lb3", &now.spec, &now.overrides, 9);
            let tried = text.lines().rfind(|line| line.starts_with("try "));
            let tried = tried.filter(|_| text != now.spec);
            let wanted = now.trial.map(|trial| format!("try {trial}"));
            assert_eq!(tried, wanted.as_deref(), "{asked:?}: {text}");
        }
    }
}

#[test]
fn a_candidate_that_has_become_the_spec_is_tried_by_nobody() {
    let mut rollout = Rollout::clone(overrides(10).rollout.as_deref().unwrap());
    let stamp = |sequence, text: &str| Stamp {
        revision: Revision::new(crate::Term(1), sequence),
        digest: digest(text),
    };
    assert!(!rollout.has_become(stamp(2, NEW)));
    rollout.plan = Some(Plan::new(RolloutRules::default()));
    rollout.renew(0);
    // As long as a wave may be watched, and a minute.
    assert_eq!(rollout.provenance.until_ms, Some(660_000));
    assert!(!rollout.is_short(1_000));
    assert!(rollout.is_short(60_000));
    assert!(rollout.has_become(stamp(2, NEW)) && !rollout.has_become(stamp(2, OLD)));
    rollout.plan.as_mut().unwrap().promoted = Some(stamp(2, NEW).revision);
    assert!(!rollout.has_become(stamp(3, NEW)));
    // The spec before is the newest again.
    assert_eq!(rollout.change_of(digest(OLD)), None);
    let mut overrides = overrides(10);
    overrides.rollout = Some(Arc::new(rollout));
    overrides.take_back("it is over".into(), 9);
    assert_eq!((overrides.rollout, overrides.tried), (None, None));
}
