//! Reads the state of the Elastic IPs from EC2.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join;
use hafleet_aws::{ElasticIpApi, SourceError};
use hafleet_cluster::View;

use super::plan::Ec2Snapshot;
use crate::instance::Ec2Instance;

/// Returns the Elastic IPs with the allocation `ids`, and the private addresses of `instances`.
pub(super) async fn read_snapshot(
    ec2: &dyn ElasticIpApi,
    instances: Vec<Ec2Instance>,
    ids: &BTreeSet<String>,
) -> Result<Ec2Snapshot, SourceError> {
    let mut regions: BTreeMap<Option<String>, BTreeSet<String>> = BTreeMap::new();
    for instance in instances {
        regions
            .entry(instance.region)
            .or_default()
            .insert(instance.id);
    }
    let mut snapshot = Ec2Snapshot::default();
    for (region, instances) in &regions {
        let region = region.as_deref();
        let (addresses, private_addresses) = try_join(
            ec2.elastic_ips(region, ids),
            ec2.private_addresses(region, instances),
        )
        .await?;
        let addresses = addresses.into_iter();
        snapshot
            .addresses
            .extend(addresses.map(|address| (address.id.clone(), address)));
        snapshot.private_addresses.extend(private_addresses);
    }
    Ok(snapshot)
}

/// Checks with dry runs that this node may move the Elastic IPs with the allocation `ids`.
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
    match snapshot.sample_move() {
        Some((address, target)) => ec2.dry_run_move(address, target).await,
        None => Ok(()),
    }
}
