//! The question to EC2 which of the missing nodes are terminated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::{AskEc2, ConnectEc2, Ec2Settings};
use hafleet_model::{NodeId, with_causes};
use tokio::time::Instant;

use crate::instance::Ec2Instance;

/// How often EC2 is asked while nodes are missed. AWS meters calls.
const INTERVAL: Duration = Duration::from_secs(30);
/// When it is asked again after it did not answer.
const RETRY: Duration = Duration::from_secs(5);
/// How long it may take in all.
const TIMEOUT: Duration = Duration::from_secs(20);

/// What EC2 said of instances. Only an answer says that one is terminated: an error says nothing, and neither does it that
/// an instance is not in the answer.
pub(super) struct Instances {
    ec2: Arc<dyn AskEc2>,
    /// Of whom it was asked last, and when it may be asked of them again.
    asked: Option<(Instant, BTreeMap<Ec2Instance, NodeId>)>,
    terminated: BTreeSet<NodeId>,
}

impl Instances {
    pub(super) fn new(ec2: ConnectEc2) -> Self {
        let settings = Ec2Settings {
            lifecycle: false,
            ..Ec2Settings::default()
        };
        Self {
            ec2: ec2(settings),
            asked: None,
            terminated: BTreeSet::new(),
        }
    }

    /// Those of `missed` whose instance is terminated. EC2 is asked when somebody is missed, and not too often.
    pub(super) async fn terminated(
        &mut self,
        missed: BTreeMap<Ec2Instance, NodeId>,
    ) -> &BTreeSet<NodeId> {
        self.terminated
            .retain(|node| missed.values().any(|missed| missed == node));
        let is_recent = self
            .asked
            .as_ref()
            .is_some_and(|(until, asked)| Instant::now() < *until && *asked == missed);
        if missed.is_empty() || is_recent {
            return &self.terminated;
        }
        let pause = match tokio::time::timeout(TIMEOUT, self.ask(&missed)).await {
            Ok((found, is_whole)) => {
                self.terminated.extend(found);
                if is_whole { INTERVAL } else { RETRY }
            }
            Err(_) => {
                tracing::warn!("timed out querying EC2 for terminated instances");
                RETRY
            }
        };
        self.asked = Some((Instant::now() + pause, missed));
        &self.terminated
    }

    /// The terminated, and whether all regions have answered.
    async fn ask(&self, missed: &BTreeMap<Ec2Instance, NodeId>) -> (BTreeSet<NodeId>, bool) {
        let mut regions: BTreeMap<Option<String>, BTreeSet<String>> = BTreeMap::new();
        for asked in missed.keys() {
            let ids = regions.entry(asked.region.clone()).or_default();
            ids.insert(asked.id.clone());
        }
        let mut terminated = BTreeSet::new();
        let mut is_whole = true;
        for (region, ids) in regions {
            match self.ec2.states(region.as_deref(), &ids).await {
                Ok(found) => {
                    let is_over = |(id, state)| (state == "terminated").then_some(id);
                    let of = |id: String| {
                        let region = region.clone();
                        missed.get(&Ec2Instance { region, id }).cloned()
                    };
                    terminated.extend(found.into_iter().filter_map(is_over).filter_map(of));
                }
                Err(error) => {
                    is_whole = false;
                    let error = with_causes(&error);
                    tracing::warn!(error, "failed to query EC2 for terminated instances");
                }
            }
        }
        (terminated, is_whole)
    }
}
