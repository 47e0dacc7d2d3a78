//! Reads the state of the Elastic IPs from EC2.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join;
use hafleet_aws::{ElasticIpApi, PrivateAddress, SourceError};
use hafleet_cluster::View;

use super::plan::Ec2Snapshot;
use crate::instance::Ec2Instance;

/// Returns the Elastic IPs with the allocation `ids`, and the private addresses of `instances` and of any other
/// instance that holds one of these Elastic IPs.
pub(super) async fn read_snapshot(
    ec2: &dyn ElasticIpApi,
    instances: Vec<Ec2Instance>,
    ids: &BTreeSet<String>,
) -> Result<Ec2Snapshot, SourceError> {
    let mut instances_by_region: BTreeMap<Option<String>, BTreeSet<String>> = BTreeMap::new();
    for instance in instances {
        instances_by_region
            .entry(instance.region)
            .or_default()
            .insert(instance.id);
    }
    let mut snapshot = Ec2Snapshot::default();
    for (region, instances) in &instances_by_region {
        let region = region.as_deref();
        let (addresses, mut private_addresses) = try_join(
            ec2.elastic_ips(region, ids),
            ec2.private_addresses(region, instances),
        )
        .await?;
        // An Elastic IP works only within its network border group. That group is the region, except in an edge zone (a
        // Local or Wavelength Zone). If IAM denies reading the groups, the planner does not check them.
        if private_addresses
            .iter()
            .any(PrivateAddress::is_in_edge_zone)
        {
            match ec2.border_groups(region).await {
                Ok(groups) => {
                    if let Ok(known) = snapshot.border_groups.get_or_insert(Ok(BTreeMap::new())) {
                        known.extend(groups);
                    }
                }
                Err(denial @ SourceError::Denied { .. }) => {
                    snapshot.border_groups = Some(Err(denial));
                }
                Err(error) => return Err(error),
            }
        }

        // Reverting a move needs the Elastic IP's current private address, even if its holder is outside the fleet.
        let holders = addresses
            .iter()
            .filter_map(|address| address.association.as_ref()?.instance.clone());
        let holders_outside_fleet: BTreeSet<_> = holders
            .filter(|holder| !instances.contains(holder))
            .collect();
        if !holders_outside_fleet.is_empty() {
            private_addresses.extend(
                ec2.private_addresses(region, &holders_outside_fleet)
                    .await?,
            );
        }
        let addresses = addresses.into_iter();
        snapshot
            .addresses
            .extend(addresses.map(|address| (address.id.clone(), address)));
        snapshot.private_addresses.extend(private_addresses);
    }
    Ok(snapshot)
}

/// Checks that this node may move the Elastic IPs with the allocation `ids` to at least one network interface. The
/// EC2 calls set `DryRun`, so nothing moves.
pub(crate) async fn check_access(
    ec2: &dyn ElasticIpApi,
    view: &View,
    ids: &BTreeSet<String>,
) -> Result<(), SourceError> {
    let instances = view
        .members
        .iter()
        .filter_map(|member| Ec2Instance::from_report(&member.report));
    let snapshot = read_snapshot(ec2, instances.collect(), ids).await?;
    // Prefer an associated Elastic IP, so that the dry run also tests the permission to disassociate.
    let addresses = snapshot.addresses.values();
    let Some(address) = addresses.max_by_key(|address| address.association.is_some()) else {
        return Ok(());
    };

    // Try a move to the primary private address of each interface. Stop at the first call that is not denied.
    let mut result = Ok(());
    let interfaces = snapshot.private_addresses.iter().filter(|target| {
        target.is_primary && snapshot.location_mismatch(address, target).is_none()
    });
    for target in interfaces {
        result = ec2.dry_run_move(address, target).await;
        if !matches!(result, Err(SourceError::Denied { .. })) {
            break;
        }
    }
    result
}
