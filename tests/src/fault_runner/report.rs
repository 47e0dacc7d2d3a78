//! Reports the impact of a fault, and checks whether the fleet kept its guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::Command;
use std::time::Duration;

use super::writes::WriteCounts;
use crate::load::LoadStats;
use crate::namespace::Namespace;

/// The observations made during and after one fault.
#[derive(Debug, Clone)]
pub struct FaultReport {
    pub fault: String,
    /// The time that the fleet took to settle after the fault, or the reason why it did not settle. A fleet has
    /// settled when it accepts a new spec, all nodes serve that spec, and all agree on one leader.
    pub settled: Result<Duration, String>,
    /// The request statistics, by node number.
    pub traffic: BTreeMap<usize, LoadStats>,
    /// The nodes that are allowed to lose requests.
    pub disrupted_nodes: BTreeSet<usize>,
    /// The number of writes (attempts to apply a spec) during the fault and the recovery.
    pub writes: WriteCounts,
    /// Acknowledged writes that are missing on some node.
    pub lost_writes: Vec<String>,
    /// Firewall rules that still block traffic, and panics in the logs.
    pub leftovers: Vec<String>,
}

impl FaultReport {
    pub fn violations(&self) -> Vec<String> {
        let unsettled = self.settled.as_ref().err();
        let unsettled = unsettled.map(|reason| format!("the fleet did not settle: {reason}"));
        let must_not_lose_requests = |number: &&usize| !self.disrupted_nodes.contains(number);
        let traffic = self
            .traffic
            .keys()
            .filter(must_not_lose_requests)
            .filter(|number| self.traffic[number].failed() > 0)
            .map(|number| format!("requests to node {number}: {}", self.traffic[number]));
        let lost = self
            .lost_writes
            .iter()
            .map(|lost| format!("lost write: {lost}"));
        let leftovers = self
            .leftovers
            .iter()
            .map(|leftover| format!("left behind: {leftover}"));
        unsettled
            .into_iter()
            .chain(traffic)
            .chain(lost)
            .chain(leftovers)
            .collect()
    }

    #[track_caller]
    pub fn assert_no_violations(&self) {
        let violations = self.violations();
        assert!(violations.is_empty(), "{self}\n{}", violations.join("\n"));
    }
}

impl fmt::Display for FaultReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.settled {
            Ok(elapsed) => write!(
                f,
                "{}: settled in {:.1} s",
                self.fault,
                elapsed.as_secs_f64()
            )?,
            Err(_) => write!(f, "{}: NOT SETTLED", self.fault)?,
        }
        let WriteCounts {
            acknowledged,
            rejected,
        } = self.writes;
        let sent: u64 = self.traffic.values().map(|stats| stats.sent).sum();
        let failed: u64 = self.traffic.values().map(LoadStats::failed).sum();
        write!(
            f,
            "; {acknowledged} writes acknowledged, {rejected} rejected; {sent} requests, {failed} lost"
        )
    }
}

/// Returns the firewall rules in `namespace` that block traffic.
pub(super) fn blocking_rules(namespace: &Namespace) -> Vec<String> {
    let mut nft = Command::new("nft");
    nft.args(["list", "ruleset"]);
    let mut iptables = Command::new("iptables-save");
    let rulesets = [namespace.output(&mut nft), namespace.output(&mut iptables)];
    let blocks_traffic = |line: &&str| {
        let mut tokens = line.split_whitespace();
        tokens
            .any(|token| ["drop", "reject", "queue", "DROP", "REJECT", "NFQUEUE"].contains(&token))
    };
    rulesets
        .iter()
        .flat_map(|ruleset| ruleset.lines().filter(blocks_traffic))
        .map(|line| line.trim().to_owned())
        .collect()
}
