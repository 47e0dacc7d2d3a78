//! Where the instances of Auto Scaling groups stand. Asked by group, not by instance: a group answers for all its
//! instances at once.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_aws::{Instance, Lifecycle, SourceError};

use crate::pages::Pages;
use crate::region_client::RegionClient;

/// Names in one call, at most (Amazon EC2 Auto Scaling API Reference, `DescribeAutoScalingGroups`).
const MAX_GROUPS: usize = 50;

/// The states of instances by id, with the groups that answered.
#[derive(Debug, Default)]
struct Standing {
    groups: BTreeSet<String>,
    states: BTreeMap<String, Lifecycle>,
}

/// Fills in the lifecycle of the instances that carry a group's tag. One that its group does not list is in the group's warm
/// pool, which `DescribeAutoScalingGroups` leaves out: an instance that is detached loses the tag.
pub(crate) async fn fill_in(
    client: &RegionClient,
    instances: &mut BTreeMap<String, Instance>,
) -> Result<(), SourceError> {
    let groups = instances.values().filter_map(Instance::auto_scaling_group);
    let groups: BTreeSet<_> = groups.map(str::to_owned).collect();
    let groups: Vec<_> = groups.into_iter().collect();
    let mut standing = Standing::default();
    for some in groups.chunks(MAX_GROUPS) {
        of_groups(client, some, &mut standing).await?;
    }
    for (id, instance) in instances {
        let group = instance.auto_scaling_group();
        // A group that is not there says nothing of anybody.
        if group.is_some_and(|group| standing.groups.contains(group)) {
            let state = standing.states.remove(id);
            instance.lifecycle = state.or_else(|| Some(Lifecycle(Lifecycle::WARMED.to_owned())));
        }
    }
    Ok(())
}

async fn of_groups(
    client: &RegionClient,
    groups: &[String],
    standing: &mut Standing,
) -> Result<(), SourceError> {
    let what = client.call("Auto Scaling DescribeAutoScalingGroups");
    let mut pages = Pages::default();
    loop {
        let sdk = client.acquire().await;
        let page = sdk
            .auto_scaling
            .describe_auto_scaling_groups()
            .set_auto_scaling_group_names(Some(groups.to_vec()))
            .set_next_token(pages.token());
        let page = Box::pin(page.send()).await;
        let page = page.map_err(|error| client.failure(&what, &error))?;
        for group in page.auto_scaling_groups() {
            let name = group.auto_scaling_group_name().map(str::to_owned);
            standing.groups.extend(name);
            let states = group.instances().iter().filter_map(|instance| {
                let state = instance.lifecycle_state()?.as_str().to_owned();
                Some((instance.instance_id()?.to_owned(), Lifecycle(state)))
            });
            standing.states.extend(states);
        }
        if !pages.go_on(&what, page.next_token())? {
            return Ok(());
        }
    }
}
