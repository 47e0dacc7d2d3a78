//! Tests of the election state machine, with simulated time and a gossip interval of 1 s.
//!
//! A peer can fail in these ways:
//!
//! - A `Gone` peer has exited.
//! - A `Silent` peer has sent no heartbeats for so long that gossip has declared it dead.
//! - An *unreachable* peer has a broken connection to this node. Its heartbeats may still arrive.
//! - An *unresponsive* peer has neither a connection nor current heartbeats. Gossip may still list it as `Live`.
//!
//! When there is no leader, a node waits for the *election delay* and then claims a term. The delay is:
//!
//! - 10 s by default (the *full* delay)
//! - 6 s if the leader is silent and unreachable, and this node is connected to a majority
//! - 1.5 s if the leader exited, or if all nodes have responded with their claims (the *fast* delay)
//!
//! Each live peer with a lower ID adds 1.5 s to the delay. The fixture runs a step every 100 ms. For example, if the
//! leader exits at 30,000 ms, the node notices at 30,100 ms and claims a term at 31,600 ms.
//!
//! A node *stalls* if `now` jumps ahead without a step. For a while after a start or a stall, the node is *settling*,
//! and does not replace a failed leader.
//!
//! A *succession* skips the election delay. A quorum confirms that no leader is reachable, and promises the node a new
//! term. The node then claims that term immediately.

use super::*;

/// One node's election state and its observation of the peers. Times are in milliseconds since `start`.
struct Fixture {
    leadership: Leadership,
    start: Instant,
    now: Instant,
    observation: Observation,
}

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn peer(name: &str, presence: Presence, claim: Option<Term>) -> ElectionPeer {
    ElectionPeer {
        id: id(name),
        presence,
        is_eligible: true,
        is_settling: false,
        claim,
        is_responsive: presence == Presence::Live,
        successor: None,
        unreachable_since: None,
    }
}

impl Fixture {
    /// Creates the node `local_id` with live peers that have no claims.
    fn new(local_id: &str, peers: &[&str]) -> Self {
        let start = Instant::now();
        let peers = peers
            .iter()
            .map(|name| peer(name, Presence::Live, None))
            .collect();
        let observation = Observation {
            peers,
            unfit_reason: None,
            highest_term: Term(0),
            have_all_responded: false,
            is_majority_connected: false,
        };
        Self {
            leadership: Leadership::new(id(local_id), Timing::default(), start),
            start,
            now: start,
            observation,
        }
    }

    /// Adds or replaces a peer. If the peer claims a term above `highest_term`, that term becomes `highest_term`.
    fn set_peer(&mut self, peer: ElectionPeer) {
        self.observation.highest_term = self
            .observation
            .highest_term
            .max(peer.claim.unwrap_or_default());
        self.observation.peers.retain(|other| other.id != peer.id);
        self.observation.peers.push(peer);
    }

    fn should_start_succession(&mut self) -> bool {
        self.leadership
            .should_start_succession(self.now, &self.observation)
    }

    /// Runs one election step. If the step claims a term, acts as if the store had failed to persist the claim.
    fn step_without_persisting(&mut self) -> Decision {
        self.leadership.observe(self.now, &self.observation)
    }

    /// Runs one election step. If the step claims a term, acts as if the store had persisted the claim.
    fn step(&mut self) -> Decision {
        let decision = self.step_without_persisting();
        if let Decision::Claim(term) = decision {
            self.observation.highest_term = term;
            self.leadership.on_claimed(term);
        }
        decision
    }

    /// Steps every 100 ms until `until_ms`. Returns the time and value of the first decision other than `NoChange`.
    fn run_until(&mut self, until_ms: u64) -> Option<(u64, Decision)> {
        let end = self.start + Duration::from_millis(until_ms);
        while self.now < end {
            self.now += Duration::from_millis(100);
            let decision = self.step();
            if decision != Decision::NoChange {
                let elapsed = self.now.duration_since(self.start);
                return Some((u64::try_from(elapsed.as_millis()).unwrap(), decision));
            }
        }
        None
    }

    /// Creates the node `local_id` as the leader of term 1.
    fn new_leader(local_id: &str, peers: &[&str]) -> Self {
        let mut fixture = Self::new(local_id, peers);
        fixture.observation.have_all_responded = true;
        assert!(fixture.run_until(20_000).is_some());
        fixture.observation.have_all_responded = false;
        fixture
    }
}

#[test]
fn lowest_id_claims_after_the_election_delay() {
    let mut lowest = Fixture::new("a", &["b", "c"]);
    assert_eq!(
        lowest.run_until(60_000),
        Some((10_000, Decision::Claim(Term(1))))
    );
    assert_eq!(*lowest.leadership.role(), Role::Leader(Term(1)));
}

#[test]
fn fast_delay_applies_once_all_nodes_have_responded() {
    let mut lowest = Fixture::new("a", &["b", "c"]);
    lowest.observation.have_all_responded = true;
    assert_eq!(
        lowest.run_until(60_000),
        Some((1_500, Decision::Claim(Term(1))))
    );
}

#[test]
fn higher_ids_claim_at_staggered_times() {
    let mut second = Fixture::new("b", &["a", "c"]);
    assert_eq!(
        second.run_until(60_000),
        Some((11_500, Decision::Claim(Term(1))))
    );
    let mut third = Fixture::new("c", &["a", "b"]);
    assert_eq!(
        third.run_until(60_000),
        Some((13_000, Decision::Claim(Term(1))))
    );
}

#[test]
fn live_leader_is_followed_indefinitely() {
    let mut fixture = Fixture::new("a", &["b", "c"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(4))));
    assert_eq!(fixture.run_until(120_000), None);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(4)));
}

#[test]
fn highest_term_wins_and_ties_go_to_the_lowest_id() {
    let mut fixture = Fixture::new("d", &["a"]);
    fixture.set_peer(peer("b", Presence::Live, Some(Term(4))));
    fixture.set_peer(peer("c", Presence::Live, Some(Term(4))));
    fixture.step();
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("b"), Term(4)));
    fixture.set_peer(peer("c", Presence::Live, Some(Term(5))));
    fixture.step();
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(5)));
}

#[test]
fn claims_of_dead_or_ineligible_peers_only_raise_the_term() {
    let mut fixture = Fixture::new("a", &[]);
    fixture.set_peer(peer("b", Presence::Silent, Some(Term(7))));
    fixture.set_peer(ElectionPeer {
        is_eligible: false,
        ..peer("c", Presence::Live, Some(Term(8)))
    });
    assert_eq!(
        fixture.run_until(60_000),
        Some((10_000, Decision::Claim(Term(9))))
    );
}

#[test]
fn exited_leader_is_replaced_quickly() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(peer("c", Presence::Gone, Some(Term(3))));
    assert_eq!(
        fixture.run_until(60_000),
        Some((31_600, Decision::Claim(Term(4))))
    );
}

#[test]
fn silent_leader_gets_the_full_delay() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(peer("c", Presence::Silent, Some(Term(3))));
    assert_eq!(
        fixture.run_until(60_000),
        Some((40_100, Decision::Claim(Term(4))))
    );
}

/// Returns node `a`, which has followed the leader `c` for 30 s. `c` has just become silent, and has been unreachable
/// since the time `unreachable_ms`.
fn with_unreachable_leader_since(unreachable_ms: u64) -> Fixture {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.observation.is_majority_connected = true;
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    let since = fixture.start + Duration::from_millis(unreachable_ms);
    fixture.set_peer(ElectionPeer {
        unreachable_since: Some(since),
        ..peer("c", Presence::Silent, Some(Term(3)))
    });
    fixture
}

#[test]
fn connected_majority_replaces_an_unreachable_leader_sooner() {
    assert_eq!(
        with_unreachable_leader_since(28_000).run_until(60_000),
        Some((34_000, Decision::Claim(Term(4)))),
        "6 s after the connection to the leader broke"
    );
    assert_eq!(
        with_unreachable_leader_since(1_000).run_until(60_000),
        Some((33_100, Decision::Claim(Term(4)))),
        "after an old connection failure, the vacancy must still last 3 s"
    );
}

#[test]
fn unreachable_leader_gets_the_full_delay_without_a_majority() {
    let mut fixture = with_unreachable_leader_since(28_000);
    fixture.observation.is_majority_connected = false;
    assert_eq!(
        fixture.run_until(60_000),
        Some((40_100, Decision::Claim(Term(4))))
    );
}

#[test]
fn unreachable_leader_is_kept_while_its_heartbeats_arrive() {
    let mut fixture = with_unreachable_leader_since(28_000);
    fixture.set_peer(ElectionPeer {
        unreachable_since: Some(fixture.start),
        ..peer("c", Presence::Live, Some(Term(3)))
    });
    assert_eq!(fixture.run_until(60_000), None);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(3)));
}

#[test]
fn stalled_node_waits_the_full_delay_for_an_unreachable_leader() {
    let mut fixture = with_unreachable_leader_since(28_000);
    fixture.now += Duration::from_secs(20);
    let resumed_at = fixture.now;
    assert_eq!(fixture.step(), Decision::NoChange);
    let (elapsed_ms, decision) = fixture.run_until(90_000).unwrap();
    assert_eq!(decision, Decision::Claim(Term(4)));
    let claimed_at = fixture.start + Duration::from_millis(elapsed_ms);
    assert_eq!(claimed_at - resumed_at, Duration::from_secs(10));
}

#[test]
fn delay_shortens_when_a_silent_leader_is_found_to_have_exited() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    fixture.run_until(30_000);
    fixture.set_peer(peer("c", Presence::Silent, Some(Term(3))));
    assert_eq!(fixture.run_until(35_000), None);
    fixture.set_peer(peer("c", Presence::Gone, Some(Term(3))));
    assert_eq!(
        fixture.run_until(60_000),
        Some((35_100, Decision::Claim(Term(4))))
    );
}

#[test]
fn newly_started_node_delays_replacing_the_leader() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(2_000), None);
    fixture.set_peer(peer("c", Presence::Gone, Some(Term(3))));
    let (elapsed_ms, decision) = fixture.run_until(60_000).unwrap();
    assert_eq!(decision, Decision::Claim(Term(4)));
    assert_eq!(
        elapsed_ms, 10_000,
        "the node must be up for the full election delay"
    );
}

#[test]
fn leader_that_returns_in_time_is_kept() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    fixture.run_until(30_000);
    fixture.set_peer(peer("c", Presence::Silent, Some(Term(3))));
    assert_eq!(fixture.run_until(39_000), None);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(39_500), None);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(3)));
    // The delay restarts with the next silence.
    fixture.set_peer(peer("c", Presence::Silent, Some(Term(3))));
    assert_eq!(
        fixture.run_until(90_000),
        Some((49_600, Decision::Claim(Term(4))))
    );
}

#[test]
fn new_node_with_a_lower_id_does_not_preempt_the_leader() {
    let mut fixture = Fixture::new_leader("b", &["c"]);
    fixture.set_peer(peer("a", Presence::Live, None));
    assert_eq!(fixture.run_until(60_000), None);
    assert!(matches!(fixture.leadership.role(), Role::Leader(_)));
}

#[test]
fn rival_with_a_higher_id_needs_a_higher_term_to_win() {
    let mut fixture = Fixture::new_leader("b", &["a", "c"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(1))));
    assert_eq!(
        fixture.step(),
        Decision::NoChange,
        "an equal claim from a higher ID loses"
    );
    fixture.set_peer(peer("c", Presence::Live, Some(Term(2))));
    assert_eq!(fixture.step(), Decision::StepDown);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(2)));
}

#[test]
fn rival_with_a_lower_id_wins_in_the_same_term() {
    let mut fixture = Fixture::new_leader("b", &["a", "c"]);
    fixture.set_peer(peer("a", Presence::Live, Some(Term(1))));
    assert_eq!(fixture.step(), Decision::StepDown);
}

#[test]
fn leader_claims_a_new_term_if_a_dead_node_had_a_higher_term() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Silent, Some(Term(9))));
    assert_eq!(fixture.step(), Decision::Claim(Term(10)));
    assert_eq!(*fixture.leadership.role(), Role::Leader(Term(10)));
    assert_eq!(fixture.step(), Decision::NoChange);
}

#[test]
fn unpersisted_claim_is_retried() {
    let mut fixture = Fixture::new("a", &[]);
    fixture.observation.have_all_responded = true;
    // Let the fast delay elapse in two short steps, because one long step would count as a stall.
    fixture.now += Duration::from_millis(900);
    fixture.step_without_persisting();
    fixture.now += Duration::from_millis(900);
    assert_eq!(fixture.step_without_persisting(), Decision::Claim(Term(1)));
    assert!(!matches!(fixture.leadership.role(), Role::Leader(_)));
    fixture.now += Duration::from_millis(100);
    assert_eq!(fixture.step_without_persisting(), Decision::Claim(Term(1)));
}

#[test]
fn ineligible_node_never_claims() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.observation.unfit_reason = Some("no route".into());
    assert_eq!(fixture.run_until(60_000), None);
    assert_eq!(
        *fixture.leadership.role(),
        Role::Unfit {
            reason: "no route".into()
        }
    );
}

#[test]
fn leader_steps_down_when_it_becomes_ineligible() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    fixture.observation.unfit_reason = Some("no route".into());
    assert_eq!(fixture.step(), Decision::StepDown);
    assert_eq!(fixture.leadership.claim(), None);
}

#[test]
fn failover_does_not_wait_for_settling_peers() {
    let settling = |name| ElectionPeer {
        is_settling: true,
        ..peer(name, Presence::Live, None)
    };
    let mut fixture = Fixture::new("c", &["a", "b"]);
    fixture.set_peer(peer("d", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(settling("a"));
    fixture.set_peer(settling("b"));
    fixture.set_peer(peer("d", Presence::Gone, Some(Term(3))));
    assert_eq!(
        fixture.run_until(60_000),
        Some((31_600, Decision::Claim(Term(4))))
    );
}

#[test]
fn first_election_waits_for_settling_peers() {
    let mut fixture = Fixture::new("b", &[]);
    let lower = ElectionPeer {
        is_settling: true,
        ..peer("a", Presence::Live, None)
    };
    fixture.set_peer(lower);
    assert!(fixture.leadership.is_settling(fixture.now));
    assert_eq!(
        fixture.run_until(60_000),
        Some((11_500, Decision::Claim(Term(1))))
    );
    assert!(!fixture.leadership.is_settling(fixture.now));
}

/// Once all nodes have responded, even a settling node may claim. `b` therefore waits an extra 1.5 s for `a`.
#[test]
fn failover_waits_for_settling_peers_if_all_nodes_have_responded() {
    let lower = ElectionPeer {
        is_settling: true,
        ..peer("a", Presence::Live, None)
    };
    let mut fixture = Fixture::new("b", &[]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(lower);
    fixture.set_peer(peer("c", Presence::Gone, Some(Term(3))));
    fixture.observation.have_all_responded = true;
    assert_eq!(
        fixture.run_until(60_000),
        Some((33_100, Decision::Claim(Term(4))))
    );
}

#[test]
fn resigned_leader_is_replaced_quickly() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(ElectionPeer {
        is_eligible: false,
        ..peer("c", Presence::Live, None)
    });
    assert_eq!(
        fixture.run_until(60_000),
        Some((31_600, Decision::Claim(Term(4))))
    );
}

#[test]
fn stalled_leader_waits_before_resuming() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    fixture.now += Duration::from_secs(8);
    assert_eq!(fixture.step(), Decision::NoChange);
    assert!(matches!(fixture.leadership.role(), Role::Undecided { .. }));
    let stall_ended_at = fixture.now;
    while !matches!(fixture.leadership.role(), Role::Leader(_)) {
        fixture.now += Duration::from_millis(100);
        assert_eq!(fixture.step(), Decision::NoChange);
    }
    assert_eq!(fixture.now - stall_ended_at, Duration::from_secs(10));
}

#[test]
fn stalled_leader_yields_to_its_replacement() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    fixture.now += Duration::from_secs(60);
    assert_eq!(fixture.step(), Decision::NoChange);
    fixture.set_peer(peer("b", Presence::Live, Some(Term(2))));
    assert_eq!(fixture.step(), Decision::StepDown);
}

#[test]
fn leader_resumes_quickly_after_a_short_stall() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    fixture.now += Duration::from_millis(2_500);
    fixture.step();
    let stall_ended_at = fixture.now;
    while !matches!(fixture.leadership.role(), Role::Leader(_)) {
        fixture.now += Duration::from_millis(100);
        fixture.step();
    }
    assert_eq!(fixture.now - stall_ended_at, Duration::from_millis(1_500));
}

#[test]
fn stalled_follower_does_not_claim_on_stale_observations() {
    let mut fixture = Fixture::new("a", &["b"]);
    fixture.set_peer(peer("c", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    fixture.set_peer(peer("c", Presence::Gone, Some(Term(3))));
    fixture.step();
    fixture.now += Duration::from_secs(20);
    fixture.observation.have_all_responded = true;
    assert_eq!(fixture.step(), Decision::NoChange);
    let (elapsed_ms, _) = fixture.run_until(120_000).unwrap();
    assert_eq!(elapsed_ms, 60_000, "ten seconds after the stall ended");
}

#[test]
fn leader_is_interrupted_only_by_a_stall_of_two_gossip_intervals() {
    let mut fixture = Fixture::new_leader("a", &["b"]);
    // `record_activity` shows that the node is running, so these 2.7 s without a step are not a stall.
    for _ in 0..3 {
        fixture.now += Duration::from_millis(900);
        fixture.leadership.record_activity(fixture.now);
    }
    fixture.step();
    assert!(matches!(fixture.leadership.role(), Role::Leader(_)));
    fixture.now += Duration::from_millis(1_900);
    fixture.step();
    assert!(
        matches!(fixture.leadership.role(), Role::Leader(_)),
        "the stall was too short for a replacement"
    );
    // A longer stall interrupts the leader, even if `record_activity` detects the stall instead of `step`.
    fixture.now += Duration::from_millis(2_100);
    fixture.leadership.record_activity(fixture.now);
    fixture.step();
    assert!(matches!(fixture.leadership.role(), Role::Undecided { .. }));
}

/// Returns node `b`, which has followed the leader `a` for 30 s. `a` has just become unresponsive, and has the given
/// `presence`.
fn with_unresponsive_leader(presence: Presence) -> Fixture {
    let mut fixture = Fixture::new("b", &["c"]);
    fixture.set_peer(peer("a", Presence::Live, Some(Term(3))));
    assert_eq!(fixture.run_until(30_000), None);
    assert!(!fixture.should_start_succession());
    fixture.set_peer(ElectionPeer {
        is_responsive: false,
        ..peer("a", presence, Some(Term(3)))
    });
    fixture
}

#[test]
fn succession_starts_immediately_and_claims_the_promised_term() {
    for presence in [Presence::Gone, Presence::Live] {
        let mut fixture = with_unresponsive_leader(presence);
        assert_eq!(fixture.step(), Decision::NoChange);
        assert!(fixture.should_start_succession());
        assert!(!fixture.should_start_succession(), "one attempt at a time");
        let delay = fixture
            .leadership
            .on_succession_finished(fixture.now, Some(Term(4)));
        assert!(delay.is_zero());
        // A real succession persists the promised term, which raises `highest_term`.
        fixture.observation.highest_term = Term(4);
        assert_eq!(fixture.step(), Decision::Claim(Term(4)));
    }
}

#[test]
fn promised_term_is_discarded_after_a_higher_claim() {
    let mut fixture = with_unresponsive_leader(Presence::Live);
    fixture.step();
    assert!(fixture.should_start_succession());
    fixture
        .leadership
        .on_succession_finished(fixture.now, Some(Term(4)));
    fixture.set_peer(peer("c", Presence::Live, Some(Term(5))));
    assert_eq!(fixture.step(), Decision::NoChange);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(5)));
}

#[test]
fn succession_winner_follows_a_leader_that_appeared_meanwhile() {
    let mut fixture = with_unresponsive_leader(Presence::Gone);
    fixture.step();
    assert!(fixture.should_start_succession());
    fixture.set_peer(peer("c", Presence::Live, Some(Term(4))));
    fixture
        .leadership
        .on_succession_finished(fixture.now, Some(Term(5)));
    // This node was promised term 5, but `c` has already claimed term 4.
    fixture.observation.highest_term = Term(5);
    assert_eq!(fixture.step(), Decision::NoChange);
    assert_eq!(*fixture.leadership.role(), Role::Follower(id("c"), Term(4)));
}

#[test]
fn succession_attempts_back_off() {
    let mut fixture = with_unresponsive_leader(Presence::Live);
    let mut attempts = 0;
    for _ in 0..100 {
        fixture.now += Duration::from_millis(100);
        fixture.step();
        if fixture.should_start_succession() {
            attempts += 1;
            fixture.leadership.on_succession_finished(fixture.now, None);
        }
    }
    assert!((5..10).contains(&attempts), "{attempts} attempts in 10 s");
}

#[test]
fn succession_attempts_are_staggered_by_id() {
    let mut fixture = with_unresponsive_leader(Presence::Gone);
    // "a0" sorts before the local ID "b", and each node with a lower ID delays the attempt by 250 ms.
    fixture.set_peer(peer("a0", Presence::Live, None));
    fixture.step();
    assert!(!fixture.should_start_succession());
    fixture.now += Duration::from_millis(250);
    fixture.step();
    assert!(fixture.should_start_succession());
}

#[test]
fn stalled_node_does_not_start_a_succession() {
    let mut fixture = with_unresponsive_leader(Presence::Live);
    fixture.now += Duration::from_secs(2);
    fixture.step();
    assert!(!fixture.should_start_succession());
}

#[test]
fn only_the_successor_chosen_by_the_leader_claims_immediately() {
    for (local_id, expected) in [("b", Decision::Claim(Term(4))), ("c", Decision::NoChange)] {
        let mut fixture = Fixture::new(local_id, &[]);
        let leader = peer("a", Presence::Live, Some(Term(3)));
        fixture.set_peer(leader.clone());
        assert_eq!(fixture.run_until(5_000), None);
        fixture.set_peer(ElectionPeer {
            successor: Some(id("b")),
            ..leader
        });
        assert_eq!(fixture.step(), expected);
    }
}
