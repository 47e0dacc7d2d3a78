//! Looks up the Auto Scaling lifecycle states of instances. It queries by group rather than by instance, because one
//! response covers all of a group's instances.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_aws::{Instance, Lifecycle, SourceError};

use crate::pagination::Paginator;
use crate::region_client::RegionClient;

/// The maximum number of group names per call (Amazon EC2 Auto Scaling API Reference, `DescribeAutoScalingGroups`).
const MAX_GROUPS: usize = 50;

#[derive(Debug, Default)]
struct GroupStates {
    /// The names of the groups that exist.
    groups: BTreeSet<String>,
    /// The lifecycle state of each instance, by instance ID.
    states: BTreeMap<String, Lifecycle>,
}

/// Sets the lifecycle of the instances that have an Auto Scaling group tag.
///
/// An instance may have a group's tag but be missing from the group's instance list. It is then in the group's warm
/// pool, which `DescribeAutoScalingGroups` omits. It cannot have been detached, because detaching removes the tag.
pub(crate) async fn set_lifecycles(
    client: &RegionClient,
    instances: &mut BTreeMap<String, Instance>,
) -> Result<(), SourceError> {
    let groups = instances.values().filter_map(Instance::auto_scaling_group);
    let groups: BTreeSet<_> = groups.map(str::to_owned).collect();
    let groups: Vec<_> = groups.into_iter().collect();
    let mut group_states = GroupStates::default();
    for chunk in groups.chunks(MAX_GROUPS) {
        describe_groups(client, chunk, &mut group_states).await?;
    }
    for (id, instance) in instances {
        let group = instance.auto_scaling_group();
        // If the group does not exist, the instance's state is unknown.
        if group.is_some_and(|group| group_states.groups.contains(group)) {
            let state = group_states.states.remove(id);
            instance.lifecycle = state.or_else(|| Some(Lifecycle(Lifecycle::WARMED.to_owned())));
        }
    }
    Ok(())
}

async fn describe_groups(
    client: &RegionClient,
    groups: &[String],
    group_states: &mut GroupStates,
) -> Result<(), SourceError> {
    let operation = client.operation_name("Auto Scaling DescribeAutoScalingGroups");
    let mut pages = Paginator::default();
    loop {
        let sdk = client.acquire().await;
        let page = sdk
            .auto_scaling
            .describe_auto_scaling_groups()
            .set_auto_scaling_group_names(Some(groups.to_vec()))
            .set_next_token(pages.token());
        let page = Box::pin(page.send()).await;
        let page = page.map_err(|error| client.convert_error(&operation, &error))?;
        for group in page.auto_scaling_groups() {
            let name = group.auto_scaling_group_name().map(str::to_owned);
            group_states.groups.extend(name);
            let states = group.instances().iter().filter_map(|instance| {
                let state = instance.lifecycle_state()?.as_str().to_owned();
                Some((instance.instance_id()?.to_owned(), Lifecycle(state)))
            });
            group_states.states.extend(states);
        }
        if !pages.advance(&operation, page.next_token())? {
            return Ok(());
        }
    }
}
