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

/// The node `me`, with what a disk has.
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
    let own = OwnReport::new(blank_report(id("me"), 1, address(1)), Arc::default());
    let membership = Membership::new(config, store, Arc::clone(&documents), own, clock);
    (membership.unwrap(), documents)
}

/// What there is to see where two seeds of three are gone, and `others` are alive.
fn around(others: &[Facts]) -> Surroundings {
    let mut heard = GossipState::default();
    for facts in others {
        heard.add(GossipNode {
            facts: Arc::new(facts.clone()),
            is_alive: true,
            is_beating: true,
            is_fading: false,
        });
    }
    let seeds = [2, 101, 102].map(|last| (last.to_string(), vec![address(last)]));
    Surroundings {
        heard,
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
fn a_new_node_leaves_leading_to_others_until_a_leader_has_counted_it() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, _) = start(&directory);
    let mut leader = says("a", 2, Some(Term(3)));
    let looked = membership.look(&around(std::slice::from_ref(&leader)));
    assert!(looked.facts.report.is_new);
    assert_eq!(looked.facts.report.unfit.as_deref(), Some(NEW));
    assert!(!looked.view.has_majority(), "two seeds are missing");
    leader.counted.insert(id("me"));
    let looked = membership.look(&around(std::slice::from_ref(&leader)));
    assert!(!looked.facts.report.is_new);
    assert_eq!(looked.facts.report.unfit, None);
    assert!(looked.view.has_majority() && looked.view.unmet_seeds.is_empty());
    // Where others are new as well, somebody has to lead.
    let another = tempfile::tempdir().unwrap();
    let (mut first, _) = start(&another);
    let mut also_new = says("a", 2, None);
    Arc::make_mut(&mut also_new.report).is_new = true;
    let looked = first.look(&around(&[also_new]));
    assert_eq!(looked.facts.report.unfit, None);
}

#[test]
fn what_one_node_says_of_a_far_term_is_not_believed_and_what_most_say_is() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, documents) = start(&directory);
    let honest = |name, last| says(name, last, Some(Term(5)));
    let mut liar = says("c", 4, Some(FAR));
    let stamp = Stamp {
        revision: Revision::new(FAR, 1),
        digest: hafleet_model::Digest::of(b"x"),
    };
    Arc::make_mut(&mut liar.report).held = [(DocumentKind::Spec, stamp)].into();
    let seen = around(&[honest("a", 2), honest("b", 3), liar]);
    let looked = membership.look(&seen);
    assert_eq!(documents.highest_term().unwrap(), Term(5));
    let liar = looked.view.member(&id("c")).unwrap();
    assert_eq!((liar.report.claim, liar.report.held.len()), (None, 0));

    let claims = [("a", 2), ("b", 3)].map(|(name, last)| says(name, last, Some(FAR)));
    let another = tempfile::tempdir().unwrap();
    let (mut joining, documents) = start(&another);
    joining.look(&around(&claims));
    assert_eq!(
        documents.highest_term().unwrap(),
        FAR,
        "a majority reports this term"
    );
}

#[test]
fn a_node_whose_own_term_cannot_be_leads_no_more_and_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let (mut membership, documents) = start(&directory);
    documents.raise_term(FAR).unwrap();
    let others = [("a", 2), ("b", 3)].map(|(name, last)| says(name, last, Some(Term(5))));
    let looked = membership.look(&around(&others));
    assert_eq!(looked.facts.report.unfit.as_deref(), Some(APART));
    assert_eq!(looked.view.leadership.leader, Some(id("a")));
}

/// The node `me`, which has followed `a` for a while, and a clock that stands still unless it is moved, in milliseconds. Then its
/// connection to `a` is `link`, and no heartbeat comes unless `a` is `beating`.
fn cut_off(
    directory: &TempDir,
    link: impl Fn(Instant) -> LinkState,
    is_beating: bool,
) -> (Membership, Arc<Documents>, Surroundings, Arc<AtomicU64>) {
    let (begun, passed) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let since = Arc::clone(&passed);
    let now = move || begun + Duration::from_millis(since.load(Ordering::Relaxed));
    let (mut membership, documents) = start_by(directory, Clock::new(now, || 0));
    let mut leader = says("a", 2, Some(Term(3)));
    leader.counted.insert(id("me"));
    let mut seen = around(std::slice::from_ref(&leader));
    membership.look(&seen);
    passed.store(900, Ordering::Relaxed);
    let role = membership.look(&seen).view.leadership.role;
    assert_eq!(role, Role::Follower(id("a"), Term(3)));
    seen.heard = GossipState::default();
    seen.heard.add(GossipNode {
        facts: Arc::new(leader),
        is_alive: true,
        is_beating,
        is_fading: false,
    });
    let link = LinkStatus::new(link(begun + Duration::from_millis(900)), None);
    seen.links.insert(address(2), link);
    (membership, documents, seen, passed)
}

#[test]
fn a_leader_that_refuses_this_node_alone_is_followed_on() {
    let directory = tempfile::tempdir().unwrap();
    let refused = |since| LinkState::Refused { since };
    let (mut membership, _, seen, passed) = cut_off(&directory, refused, true);
    let heard = || Outcome::Heard(id("a"));
    assert!(membership.look(&seen).is_to_ask);
    assert!(!membership.succession_ended(heard()).is_zero());
    // Others may not have noticed yet that it is gone.
    assert_eq!(membership.leader_heard().unwrap(), None);
    passed.store(1_300, Ordering::Relaxed);
    assert!(membership.look(&seen).is_to_ask);
    membership.succession_ended(heard());
    let looked = membership.look(&seen);
    assert_eq!(
        looked.view.leadership.role,
        Role::Follower(id("a"), Term(3))
    );
    assert!(!looked.is_to_ask);
}

#[test]
fn who_is_elected_claims_that_term_and_counts_on_the_leader_no_more() {
    let directory = tempfile::tempdir().unwrap();
    let broken = |since| LinkState::Unreachable {
        since,
        reason: "no answer".to_owned(),
        refused_by: None,
    };
    let (mut membership, documents, seen, _) = cut_off(&directory, broken, false);
    let looked = membership.look(&seen);
    assert!(looked.is_to_ask);
    assert!(looked.view.member(&id("a")).unwrap().liveness.is_live());
    documents.raise_term(Term(4)).unwrap();
    assert!(
        membership
            .succession_ended(Outcome::Elected(Term(4)))
            .is_zero()
    );
    let looked = membership.look(&seen);
    assert_eq!(looked.view.leadership.role, Role::Leader(Term(4)));
    assert_eq!(looked.facts.report.claim, Some(Term(4)));
    assert!(!looked.view.member(&id("a")).unwrap().liveness.is_live());
    assert_eq!(membership.leader_heard().unwrap(), Some(id("me")));
}
