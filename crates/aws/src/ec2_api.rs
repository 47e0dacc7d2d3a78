//! The interface of the EC2 and Auto Scaling client.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::elastic::ElasticIpApi;
use crate::error::SourceError;
use crate::instance::Instance;
use crate::query::InstanceQuery;
use crate::settings::Ec2Settings;

/// A constructor for the client. It makes no requests.
pub type Ec2Factory = fn(Ec2Settings) -> Arc<dyn Ec2Api>;

/// An EC2 and Auto Scaling client. It is read-only except for Elastic IP associations.
#[async_trait]
pub trait Ec2Api: ElasticIpApi + Debug + Send + Sync {
    /// Returns the matching instances from all regions and IAM roles in `query`, sorted by ID.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    /// Fails, without a partial result, if any call exhausts its retries. [`Ec2Settings::timeout`] and
    /// [`Ec2Settings::attempts`] apply to each request, which fetches one page of results for one region and role.
    async fn instances(&self, query: &InstanceQuery) -> Result<Vec<Instance>, SourceError>;

    /// Like [`Ec2Api::instances`], but may return results up to `max_age` old. Queries that filter only by instance ID
    /// are batched with those of other callers.
    ///
    /// # Errors
    /// See [`Ec2Api::instances`].
    async fn cached_instances(
        &self,
        query: &InstanceQuery,
        max_age: Duration,
    ) -> Result<Vec<Instance>, SourceError>;

    /// Returns the EC2 state, such as `stopped`, of each instance in `ids`. `region` defaults to the client's region.
    ///
    /// Unknown instances are omitted. EC2 forgets an instance some time after its termination.
    ///
    /// # Errors
    /// See [`Ec2Api::instances`].
    async fn states(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, SourceError>;

    /// Returns the account's enabled regions, or `None` if the credentials lack permission to list them. The request
    /// goes to `fallback_region` if the client's region is unknown.
    ///
    /// # Errors
    /// See [`Ec2Api::instances`].
    async fn regions(&self, fallback_region: &str)
    -> Result<Option<BTreeSet<String>>, SourceError>;
}
