//! The EC2 client of a binary that was built without the `ec2` feature.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::{
    Association, Ec2Api, Ec2Settings, ElasticIp, ElasticIpApi, Instance, InstanceQuery,
    PrivateAddress, SourceError,
};

/// The cause and the remedy, for every error about the missing feature.
pub const EC2_DISABLED: &str = "this hafleet binary was built without the `ec2` feature; \
    get the full binary with `make build`, `cargo install` or a package";

/// A client that fails every call with [`EC2_DISABLED`].
#[derive(Debug)]
pub struct DisabledEc2;

impl DisabledEc2 {
    /// Ignores the settings. The parameter exists only to match the [`Ec2Factory`](crate::Ec2Factory) signature.
    pub fn connect(_: Ec2Settings) -> Arc<dyn Ec2Api> {
        Arc::new(Self)
    }
}

fn disabled<T>() -> Result<T, SourceError> {
    Err(SourceError::unconfigured("EC2", EC2_DISABLED))
}

#[async_trait]
impl Ec2Api for DisabledEc2 {
    async fn instances(&self, _: &InstanceQuery) -> Result<Vec<Instance>, SourceError> {
        disabled()
    }

    async fn cached_instances(
        &self,
        _: &InstanceQuery,
        _: Duration,
    ) -> Result<Vec<Instance>, SourceError> {
        disabled()
    }

    async fn states(
        &self,
        _: Option<&str>,
        _: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, SourceError> {
        disabled()
    }

    async fn regions(&self, _: &str) -> Result<Option<BTreeSet<String>>, SourceError> {
        disabled()
    }
}

#[async_trait]
impl ElasticIpApi for DisabledEc2 {
    async fn elastic_ips(
        &self,
        _: Option<&str>,
        _: &BTreeSet<String>,
    ) -> Result<Vec<ElasticIp>, SourceError> {
        disabled()
    }

    async fn private_addresses(
        &self,
        _: Option<&str>,
        _: &BTreeSet<String>,
    ) -> Result<Vec<PrivateAddress>, SourceError> {
        disabled()
    }

    async fn border_groups(
        &self,
        _: Option<&str>,
    ) -> Result<BTreeMap<String, String>, SourceError> {
        disabled()
    }

    async fn dry_run_move(&self, _: &ElasticIp, _: &PrivateAddress) -> Result<(), SourceError> {
        disabled()
    }

    async fn disassociate(&self, _: &ElasticIp) -> Result<(), SourceError> {
        disabled()
    }

    async fn associate(
        &self,
        _: &ElasticIp,
        _: &PrivateAddress,
    ) -> Result<Option<Association>, SourceError> {
        disabled()
    }
}
