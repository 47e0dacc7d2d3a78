//! Tests of admission, term plausibility and succession in [`Membership`].

use std::sync::atomic::{AtomicU64, Ordering};

use hafleet_model::{Document, Revision, Stamp};
use tempfile::TempDir;

use super::*;
use crate::config::MEMBER_RETENTION;
use crate::facts::blank_report;
use crate::roster::GossipNode;
use crate::store::Store;

const FAR: Term = Term(1 << 50);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn address(last: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, last], 7400))
}

/// Starts the node `me` on the store in `directory`.
fn start(directory: &TempDir) -> (Membership, Arc<Documents>) {
    start_by(directory, Clock::of_machine())
}

fn start_by(directory: &TempDir, clock: Clock) -> (Membership, Arc<Documents>) {
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let documents = Documents::load(Arc::clone(&store) as _, clock.clone(), 10, Arc::default());
    let documents = Arc::new(documents.unwrap());
    let config = MembershipConfig {
        me: id("me"),
        timing: Timing::default(),
        retention: MEMBER_RETENTION,
        removed: |_: &Document| None,
    };
    let local_report = OwnReport::new(blank_report(id("me"), 1, address(1)), Arc::default());
    let membership = Membership::new(config, store, Arc::clone(&documents), local_report, clock);
    (membership.unwrap(), documents)
}

/// Returns inputs in which two of three seeds are down and `peers` are alive.
fn around(peers: &[Facts]) -> Surroundings {
    let mut gossip_state = GossipState::default();
    for facts in peers {
        gossip_state.add(GossipNode {
            facts: Arc::new(facts.clone()),
            is_alive: true,
            is_beating: true,
            is_fading: false,
        });
    }
    let seeds = [2, 101, 102].map(|last| (last.to_string(), vec![address(last)]));
    Surroundings {
        heard: gossip_state,
        own_addresses: HashSet::from([address(1)]),
        seeds: ResolvedSeeds::new(seeds),
        ..Surroundings::default()
    }
}

fn says(name: &str, last: u8, claim: Option<Term>) -> Facts {
    let mut report = blank_report(id(name), 1, address(last));
    report.claim = claim;
    Facts {
        report: Arc::new(report),
        has_left: false,
        lost: BTreeMap::new(),
        gone: BTreeMap::new(),
        counted: BTreeSet::new(),
        successor: None,
    }
}

#[test]
fn new_node_is_ineligible_until_admitted() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, _) = start(&directory);
    let mut leader = says("a", 2, Some(Term(3)));
    let update = membership.look(&around(std::slice::from_ref(&leader)));
    assert!(update.facts.report.is_new);
    assert_eq!(update.facts.report.unfit.as_deref(), Some(NEW));
    assert!(!update.view.has_majority(), "two seeds are missing");
    leader.counted.insert(id("me"));
    let update = membership.look(&around(std::slice::from_ref(&leader)));
    assert!(!update.facts.report.is_new);
    assert_eq!(update.facts.report.unfit, None);
    assert!(update.view.has_majority() && update.view.unmet_seeds.is_empty());
    // If all nodes are new, one of them must lead.
    let other_directory = tempfile::tempdir().unwrap();
    let (mut first, _) = start(&other_directory);
    let mut also_new = says("a", 2, None);
    Arc::make_mut(&mut also_new.report).is_new = true;
    let update = first.look(&around(&[also_new]));
    assert_eq!(update.facts.report.unfit, None);
}

#[test]
fn implausible_term_is_accepted_only_from_a_majority() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, documents) = start(&directory);
    let honest = |name, last| says(name, last, Some(Term(5)));
    let mut liar = says("c", 4, Some(FAR));
    let revision_id = Stamp {
        revision: Revision::new(FAR, 1),
        digest: hafleet_model::Digest::of(b"x"),
    };
    Arc::make_mut(&mut liar.report).held = [(DocumentKind::Spec, revision_id)].into();
    let inputs = around(&[honest("a", 2), honest("b", 3), liar]);
    let update = membership.look(&inputs);
    assert_eq!(documents.highest_term().unwrap(), Term(5));
    let liar = update.view.member(&id("c")).unwrap();
    assert_eq!((liar.report.claim, liar.report.held.len()), (None, 0));

    let claims = [("a", 2), ("b", 3)].map(|(name, last)| says(name, last, Some(FAR)));
    let other_directory = tempfile::tempdir().unwrap();
    let (mut joining, documents) = start(&other_directory);
    joining.look(&around(&claims));
    assert_eq!(
        documents.highest_term().unwrap(),
        FAR,
        "a majority reports this term"
    );
}

#[test]
fn node_with_an_implausible_term_reports_itself_ineligible() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, documents) = start(&directory);
    documents.raise_term(FAR).unwrap();
    let peers = [("a", 2), ("b", 3)].map(|(name, last)| says(name, last, Some(Term(5))));
    let update = membership.look(&around(&peers));
    assert_eq!(update.facts.report.unfit.as_deref(), Some(APART));
    assert_eq!(update.view.leadership.leader, Some(id("a")));
}

/// Returns a node that has followed `a`, and whose link to `a` is now in the state `link`. The returned counter sets
/// the clock, in milliseconds.
fn cut_off(
    directory: &TempDir,
    link: impl Fn(Instant) -> LinkState,
    has_recent_heartbeat: bool,
) -> (Membership, Arc<Documents>, Surroundings, Arc<AtomicU64>) {
    let (start_time, elapsed_ms) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let clock_ms = Arc::clone(&elapsed_ms);
    let now = move || start_time + Duration::from_millis(clock_ms.load(Ordering::Relaxed));
    let (mut membership, documents) = start_by(directory, Clock::new(now, || 0));
    let mut leader = says("a", 2, Some(Term(3)));
    leader.counted.insert(id("me"));
    let mut inputs = around(std::slice::from_ref(&leader));
    membership.look(&inputs);
    elapsed_ms.store(900, Ordering::Relaxed);
    let role = membership.look(&inputs).view.leadership.role;
    assert_eq!(role, Role::Follower(id("a"), Term(3)));
    inputs.heard = GossipState::default();
    inputs.heard.add(GossipNode {
        facts: Arc::new(leader),
        is_alive: true,
        is_beating: has_recent_heartbeat,
        is_fading: false,
    });
    let link = LinkStatus::new(link(start_time + Duration::from_millis(900)), None);
    inputs.links.insert(address(2), link);
    (membership, documents, inputs, elapsed_ms)
}

#[test]
fn leader_is_kept_if_only_this_node_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let refused = |since| LinkState::Refused { since };
    let (mut membership, _, inputs, elapsed_ms) = cut_off(&directory, refused, true);
    let reachable = || Outcome::Heard(id("a"));
    assert!(membership.look(&inputs).is_to_ask);
    assert!(!membership.succession_ended(reachable()).is_zero());
    // The peer may not have noticed the leader's exit yet.
    assert_eq!(membership.leader_heard().unwrap(), None);
    elapsed_ms.store(1_300, Ordering::Relaxed);
    assert!(membership.look(&inputs).is_to_ask);
    membership.succession_ended(reachable());
    let update = membership.look(&inputs);
    assert_eq!(
        update.view.leadership.role,
        Role::Follower(id("a"), Term(3))
    );
    assert!(!update.is_to_ask);
}

#[test]
fn elected_node_claims_the_term_and_marks_the_old_leader_dead() {
    let directory = tempfile::tempdir().unwrap();
    let broken = |since| LinkState::Unreachable {
        since,
        reason: "no answer".to_owned(),
        refused_by: None,
    };
    let (mut membership, documents, inputs, _) = cut_off(&directory, broken, false);
    let update = membership.look(&inputs);
    assert!(update.is_to_ask);
    assert!(update.view.member(&id("a")).unwrap().liveness.is_live());
    documents.raise_term(Term(4)).unwrap();
    assert!(
        membership
            .succession_ended(Outcome::Elected(Term(4)))
            .is_zero()
    );
    let update = membership.look(&inputs);
    assert_eq!(update.view.leadership.role, Role::Leader(Term(4)));
    assert_eq!(update.facts.report.claim, Some(Term(4)));
    assert!(!update.view.member(&id("a")).unwrap().liveness.is_live());
    assert_eq!(membership.leader_heard().unwrap(), Some(id("me")));
}
