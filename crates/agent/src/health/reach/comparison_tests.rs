//! Tests of surveys and of their comparison.

use hafleet_query::Statistics;

use super::*;

const LAG: Duration = Duration::from_secs(10);

/// Builds statistics from `BACKEND STATUS[@ADDRESS]` entries. An entry without a status is an empty backend.
/// The suffix `!` marks a backup, and `?` a server that awaits its first check. `requests` gives the request
/// counters of the backends `a`, `b` and so on.
fn statistics(entries: &str, requests: &[u64]) -> Statistics {
    let mut csv = "# pxname,svname,type,status,addr,bck,check_status,stot\n".to_owned();
    for (backend, count) in ('a'..).zip(requests) {
        csv += &format!("{backend},BACKEND,1,UP,,,,{count}\n");
    }
    for (number, entry) in entries.split(", ").enumerate() {
        let backup = u8::from(entry.ends_with('!'));
        let check = if entry.ends_with('?') { "INI" } else { "" };
        let entry = entry.trim_end_matches(['!', '?']);
        let (entry, address) = entry.split_once('@').unwrap_or((entry, "192.0.2.1:80"));
        csv += &match entry.split_once(' ') {
            Some((backend, status)) => {
                format!("{backend},s{number},2,{status},{address},{backup},{check},\n")
            }
            None => format!("{entry},BACKEND,1,UP,,,,\n"),
        };
    }
    Statistics::parse(&csv).unwrap()
}

/// A comparison of two nodes, whose backends are declared in the spec, except for the one named `raw`.
struct Pair {
    comparison: Comparison,
    now: Instant,
    is_out_of_service: bool,
    /// The request counters of the peer, which has all of the traffic.
    requests: Vec<u64>,
}

impl Pair {
    fn new() -> Self {
        Self {
            comparison: Comparison::default(),
            now: Instant::now(),
            is_out_of_service: false,
            requests: Vec::new(),
        }
    }

    /// Compares the nodes `seconds` after the previous comparison.
    fn after(&mut self, seconds: u64, own: &Statistics, peer: &str) -> Finding {
        let is_declared = |backend: &str| backend != "raw";
        let (peer, id) = (statistics(peer, &self.requests), "lb2".parse().unwrap());
        let peers = Peers {
            surveys: vec![(&id, Survey::new(&peer, is_declared))],
            is_complete: true,
        };
        self.now += Duration::from_secs(seconds);
        let own = Survey::new(own, is_declared);
        (self.comparison).observe(&own, &peers, self.is_out_of_service, |_| LAG, self.now)
    }

    /// Returns the finding once the states have lasted, during which the backends receive `requests`.
    fn lasting(&mut self, own: &Statistics, peer: &str, requests: &[u64]) -> Finding {
        self.requests.resize(requests.len(), 1_000_000);
        self.after(0, own, peer);
        for (counter, count) in self.requests.iter_mut().zip(requests) {
            *counter += count;
        }
        self.after(60, own, peer)
    }
}

fn finding(own: &str, peer: &str) -> Finding {
    Pair::new().lasting(&statistics(own, &[]), peer, &[])
}

fn is_worse_with(own: &str, peer: &str, requests: &[u64]) -> bool {
    let finding = Pair::new().lasting(&statistics(own, &[]), peer, requests);
    matches!(finding, Finding::Worse(_))
}

fn is_worse(own: &str, peer: &str) -> bool {
    is_worse_with(own, peer, &[])
}

#[test]
fn one_unconfirmed_server_is_doubtful_beside_working_ones() {
    let is_doubtful =
        |entries| Survey::new(&statistics(entries, &[]), |_| true).has_doubtful_server();
    assert!(is_doubtful("a UP, a UP?, b UP"));
    assert!(is_doubtful("a UP, a UP 1/2, b UP"));
    assert!(!is_doubtful("a UP, a DOWN, b UP"));
}

#[test]
fn node_is_worse_if_it_lacks_most_backends_that_a_peer_has() {
    assert_eq!(
        finding("a DOWN, b DOWN, c UP", "a UP, b UP, c UP"),
        Finding::Worse("no server is up in backend a and 1 more, unlike on lb2".to_owned())
    );
    assert_eq!(finding("a DOWN, b UP", "a UP, b UP"), Finding::Working);
    assert_eq!(finding("a DOWN, a UP", "a UP, a UP"), Finding::Working);
    // Backends that are down everywhere do not dilute the share.
    assert!(is_worse("a DOWN, b DOWN, c DOWN", "a UP, b DOWN, c DOWN"));
    // The node has missed a discovery update, or cannot resolve a host name.
    assert!(is_worse("a", "a UP"));
    assert!(is_worse("a DOWN@192.0.2.9:80", "a UP"));
    assert!(is_worse("a MAINT (resolution)@", "a UP"));
}

#[test]
fn new_servers_and_maintenance_pages_do_not_hide_a_loss() {
    for other in ["a UP?", "a no check!", "a UP@127.0.0.1:80!"] {
        assert!(
            is_worse(&format!("a DOWN, {other}"), &format!("a UP, {other}")),
            "{other}"
        );
    }
    assert_eq!(finding("a UP?", "a UP"), Finding::Unsettled);
    assert_eq!(finding("a UP 2/3, a DRAIN 2/3", "a UP"), Finding::Failing);
}

#[test]
fn shared_failure_makes_no_node_worse_at_any_stage() {
    // The peer notices the failure later, or this node notices the recovery later.
    for peer in ["a UP 2/3", "a UP 1/3", "a DOWN", "a DOWN 1/2"] {
        assert_eq!(finding("a DOWN", peer), Finding::Alike, "{peer}");
    }
    assert_eq!(finding("a UP 2/3", "a UP"), Finding::Failing);
    assert_eq!(finding("a DOWN 1/2", "a UP"), Finding::Unsettled);
    // Each node lacks what the other has.
    assert_eq!(
        finding("a DOWN, b UP, c DOWN", "a UP, b DOWN, c DOWN"),
        Finding::Alike
    );
}

#[test]
fn only_checks_make_a_node_worse() {
    for (cells, is_worse) in [
        ("UP (ejected),L7OK", false),
        ("DOWN (fail-open),L7STS", true),
    ] {
        let own = format!("# pxname,svname,type,status,check_status\na,s1,2,{cells}\n");
        let own = Statistics::parse(&own).unwrap();
        let finding = Pair::new().lasting(&own, "a UP", &[]);
        assert_eq!(matches!(finding, Finding::Worse(_)), is_worse, "{cells}");
    }
}

#[test]
fn backends_that_differ_between_nodes_are_not_compared() {
    for local in ["127.0.0.1:80", "[::1]:80", "unix"] {
        let (down, up) = (format!("a DOWN@{local}"), format!("a UP@{local}"));
        assert!(!is_worse(&down, &up) && !is_worse("a DOWN", &up), "{local}");
        // Nor does such a backend hide the loss of the others.
        assert!(is_worse(&format!("{up}, b DOWN"), "b UP"), "{local}");
    }
    assert!(is_worse("a no check, b DOWN", "a no check, b UP"));
    assert!(!is_worse("raw DOWN@192.0.2.9:80", "raw UP"));
    assert!(!is_worse("raw", "raw UP"));
    assert!(is_worse("raw DOWN", "raw UP"));
}

#[test]
fn peer_is_better_only_after_a_check_that_is_newer_than_the_failure() {
    let (mut pair, down) = (Pair::new(), statistics("a DOWN", &[]));
    assert_eq!(pair.after(0, &down, "a UP"), Finding::Failing);
    assert_eq!(pair.after(10, &down, "a UP"), Finding::Failing);
    assert_eq!(pair.after(1, &down, "a UP 2/3"), Finding::Alike);
    // The peer also notices the recovery first.
    assert_eq!(pair.after(600, &down, "a UP"), Finding::Failing);
    assert_eq!(pair.after(10, &down, "a UP"), Finding::Failing);
    // Reloads of either node do not restart the wait.
    assert_eq!(pair.after(0, &down, "a UP?"), Finding::Alike);
    assert_eq!(
        pair.after(0, &statistics("a DOWN?", &[]), "a UP"),
        Finding::Unsettled
    );
    assert!(matches!(pair.after(1, &down, "a UP"), Finding::Worse(_)));
}

#[test]
fn old_loss_proves_nothing_about_another_backend() {
    let (mut pair, peer) = (Pair::new(), "a UP, b UP, c UP");
    let own = statistics("a DOWN, b UP, c UP", &[]);
    assert_eq!(pair.lasting(&own, peer, &[]), Finding::Working);
    let own = statistics("a DOWN, b DOWN, c UP", &[]);
    assert_eq!(pair.after(1, &own, peer), Finding::Failing);
    assert_eq!(pair.after(10, &own, peer), Finding::Failing);
}

#[test]
fn node_is_worse_if_it_lacks_the_busiest_backend() {
    let (own, peer) = ("a DOWN, b UP, c UP", "a UP, b UP, c UP");
    assert!(is_worse_with(own, peer, &[40, 30, 30]));
    assert!(!is_worse_with(own, peer, &[40, 50, 10]));
    assert!(!is_worse_with(own, peer, &[5, 0, 0]));
    assert!(!is_worse_with(own, "a DOWN, b UP, c UP", &[90, 5, 5]));
    // Among many similar backends, the busiest is a matter of chance.
    let (own, peer) = (format!("{own}, d UP, e UP"), format!("{peer}, d UP, e UP"));
    assert!(!is_worse_with(&own, &peer, &[21, 20, 20, 20, 20]));
}

#[test]
fn two_nodes_are_never_both_worse() {
    let (first, second) = ("a DOWN, b UP, c UP", "a UP, b DOWN, c DOWN");
    for (requests, is_first_worse) in [([90, 5, 5], true), ([40, 30, 30], false), ([0; 3], false)] {
        assert_eq!(is_worse_with(first, second, &requests), is_first_worse);
        assert_eq!(is_worse_with(second, first, &requests), !is_first_worse);
    }
}

#[test]
fn withdrawn_node_returns_only_after_a_clear_shift_of_traffic() {
    let (mut pair, own) = (Pair::new(), statistics("a DOWN, b UP", &[]));
    let mut stays_out = |requests: [u64; 2]| {
        let finding = pair.lasting(&own, "a UP, b UP", &requests);
        pair.is_out_of_service = matches!(finding, Finding::Worse(_));
        pair.is_out_of_service
    };
    assert!(stays_out([5_100, 4_900]));
    assert!(stays_out([450, 550]) && stays_out([0, 0]));
    assert!(!stays_out([0, 3_000]));
}
