//! Manages Route 53 health checks.
//!
//! Each check has a *caller reference*, a unique string that its creator chooses. hafleet builds the reference from the
//! fleet, the zone and the `CheckKey`, which is hafleet's own identifier of the check. hafleet can therefore recognise
//! its checks without requesting their tags.
//!
//! A *calculated* check combines other checks, its children. It is healthy if at least one child is healthy.
//!
//! A *sync* is one call of `ensure_checks`.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_route53::types::{
    HealthCheck, HealthCheckConfig, HealthCheckType, Tag, TagResourceType,
};
use hafleet_model::{Digest, FleetName};

use super::api::ApiClient;
use super::zone::Route53Zone;
use crate::budget::Budget;
use crate::checks::{CheckKey, CheckSyncResult, CheckTarget, DesiredCheck, HttpCheck};
use crate::provider::ProviderError;

/// The number of checks per page (Amazon Route 53 API Reference, `ListHealthChecks`).
const PAGE_SIZE: i32 = 1000;

const MAX_TAG_VALUE_CHARS: usize = 256;

/// The approximate number of checks that each sync creates once the rate limit for creating checks has been reached.
///
/// A sync never waits for the rate limit, so that DNS records can use the checks that already exist. Instead, the next
/// sync is delayed until the limit allows this many creations.
const CREATIONS_PER_SYNC: u32 = 10;

#[derive(Debug, Clone)]
pub(super) struct HealthCheckClient {
    pub(super) api: ApiClient,
    /// The account's rate limit for creating checks.
    pub(super) creations: Budget,
}

impl Route53Zone {
    /// Updates outdated checks, and creates missing checks until it reaches the rate limit. Returns the IDs of the
    /// checks that now exist. If Route 53 rejects one check, the other checks are still processed.
    pub(super) async fn ensure_checks(
        &self,
        fleet: &FleetName,
        desired: &[DesiredCheck],
    ) -> Result<CheckSyncResult, ProviderError> {
        let existing = self.list_fleet_checks(fleet).await?;
        let mut result = CheckSyncResult::default();
        for check in desired {
            match self
                .ensure_check(fleet, check, &existing, &mut result)
                .await
            {
                Ok(Some(id)) => {
                    result.ids.insert(check.key.clone(), id);
                }
                Ok(None) => {}
                Err(error) => {
                    // Only one error can be reported. Prefer an error that affects all checks.
                    if affects_all_checks(&error) || result.error.is_none() {
                        result.error = Some(error);
                    }
                }
            }
        }
        Ok(result)
    }

    /// Finds, updates or creates one check. Returns its ID, or `None` if the check must wait for a later sync.
    ///
    /// `result` holds the progress of the current sync. Sets `result.retry_after` if the rate limit prevents creating
    /// the check.
    async fn ensure_check(
        &self,
        fleet: &FleetName,
        check: &DesiredCheck,
        existing: &[HealthCheck],
        result: &mut CheckSyncResult,
    ) -> Result<Option<String>, ProviderError> {
        let config = self.check_config(check, &result.ids)?;
        if config.r#type() == &HealthCheckType::Calculated
            && config.child_health_checks().is_empty()
        {
            // The child checks do not exist yet.
            return Ok(None);
        }
        // Reuse an identical check if there is one. Otherwise update an existing check, or else create a new one.
        let reference_prefix = self.check_reference_prefix(fleet, &check.key);
        let candidates: Vec<_> = existing
            .iter()
            .filter(|candidate| candidate.caller_reference().starts_with(&reference_prefix))
            .filter_map(|candidate| Some((candidate, candidate.health_check_config()?)))
            .collect();
        if let Some((matching_check, _)) = candidates
            .iter()
            .find(|(_, existing_config)| is_same_config(existing_config, &config))
        {
            return Ok(Some(matching_check.id().to_owned()));
        }
        // After an error that affects all checks, such as throttling, send no more requests in this sync.
        if result.error.as_ref().is_some_and(affects_all_checks) {
            return Ok(None);
        }
        if let Some((outdated_check, _)) = candidates
            .iter()
            .find(|(_, existing_config)| is_updatable_to(existing_config, &config))
        {
            return self.update_check(outdated_check, &config).await.map(Some);
        }
        if result.retry_after.is_some() {
            return Ok(None);
        }
        if let Err(wait) = self.checks.creations.try_acquire() {
            result.retry_after = Some(wait * CREATIONS_PER_SYNC);
            return Ok(None);
        }
        self.create_check(fleet, &check.key, &reference_prefix, config)
            .await
            .map(Some)
    }

    /// Deletes the fleet's checks for this zone, except those in `keep`. Calculated checks are deleted first,
    /// because they refer to their child checks.
    pub(super) async fn delete_checks_except(
        &self,
        fleet: &FleetName,
        keep: &BTreeSet<String>,
    ) -> Result<(), ProviderError> {
        let mut obsolete = self.list_fleet_checks(fleet).await?;
        obsolete.retain(|check| !keep.contains(check.id()));
        obsolete.sort_by_key(|check| check_type(check) != Some(&HealthCheckType::Calculated));
        for check in obsolete {
            let request = self.checks.api.client().await.delete_health_check();
            let request = request.health_check_id(check.id());
            self.checks
                .api
                .send("DeleteHealthCheck", request.send())
                .await?;
        }
        Ok(())
    }

    async fn list_fleet_checks(
        &self,
        fleet: &FleetName,
    ) -> Result<Vec<HealthCheck>, ProviderError> {
        let prefix = self.zone_reference_prefix(fleet);
        let (mut checks, mut marker) = (Vec::new(), None);
        loop {
            let request = self.checks.api.client().await.list_health_checks();
            let request = request.max_items(PAGE_SIZE).set_marker(marker.clone());
            let response = self
                .checks
                .api
                .send("ListHealthChecks", request.send())
                .await?;
            let page = response.health_checks().iter();
            checks.extend(
                page.filter(|check| check.caller_reference().starts_with(&prefix))
                    .cloned(),
            );
            if !response.is_truncated() {
                return Ok(checks);
            }
            if response.next_marker.is_none() || response.next_marker == marker {
                return Err(ProviderError::Unreachable {
                    what: self.checks.api.zone.clone(),
                    reason: "the health check list is truncated but has no valid next marker"
                        .into(),
                });
            }
            marker = response.next_marker;
        }
    }

    async fn create_check(
        &self,
        fleet: &FleetName,
        key: &CheckKey,
        reference_prefix: &str,
        config: HealthCheckConfig,
    ) -> Result<String, ProviderError> {
        // Route 53 never allows the reference of a deleted check to be reused, so add a random suffix.
        let reference = format!("{reference_prefix}{:016x}", rand::random::<u64>());
        let request = self
            .checks
            .api
            .client()
            .await
            .create_health_check()
            .caller_reference(reference)
            .health_check_config(config);
        let response = self
            .checks
            .api
            .send("CreateHealthCheck", request.send())
            .await?;
        let id = response.health_check().map(|check| check.id().to_owned());
        let id = id.ok_or_else(|| ProviderError::Unreachable {
            what: self.checks.api.zone.clone(),
            reason: "the response contains no health check".into(),
        })?;
        let tags = [
            ("Name", format!("hafleet {fleet} {key}")),
            ("hafleet:fleet", fleet.to_string()),
            ("hafleet:name", key.name.clone()),
        ];
        let mut request = self
            .checks
            .api
            .client()
            .await
            .change_tags_for_resource()
            .resource_type(TagResourceType::Healthcheck)
            .resource_id(&id);
        for (name, value) in tags {
            let value: String = value.chars().take(MAX_TAG_VALUE_CHARS).collect();
            request = request.add_tags(Tag::builder().key(name).value(value).build());
        }
        // Tags are informational, so the check works without them.
        if let Err(error) = self
            .checks
            .api
            .send("ChangeTagsForResource", request.send())
            .await
        {
            tracing::warn!(%error, id, "failed to tag a health check");
        }
        Ok(id)
    }

    async fn update_check(
        &self,
        existing: &HealthCheck,
        config: &HealthCheckConfig,
    ) -> Result<String, ProviderError> {
        let request = self
            .checks
            .api
            .client()
            .await
            .update_health_check()
            .health_check_id(existing.id())
            .health_check_version(existing.health_check_version())
            .set_ip_address(config.ip_address.clone())
            .set_port(config.port)
            .set_resource_path(config.resource_path.clone())
            .set_fully_qualified_domain_name(config.fully_qualified_domain_name.clone())
            .set_enable_sni(config.enable_sni)
            .set_failure_threshold(config.failure_threshold)
            .set_health_threshold(config.health_threshold)
            .set_child_health_checks(config.child_health_checks.clone());
        self.checks
            .api
            .send("UpdateHealthCheck", request.send())
            .await?;
        Ok(existing.id().to_owned())
    }

    /// Builds the Route 53 configuration of `check`. `ids` has the Route 53 IDs of the checks that exist. A calculated
    /// check omits the children that do not exist yet.
    fn check_config(
        &self,
        check: &DesiredCheck,
        ids: &BTreeMap<CheckKey, String>,
    ) -> Result<HealthCheckConfig, ProviderError> {
        let config = HealthCheckConfig::builder();
        let config = match &check.target {
            CheckTarget::Port {
                address,
                port,
                http,
                interval,
                fall,
            } => config
                .r#type(match http {
                    Some(HttpCheck { tls: true, .. }) => HealthCheckType::Https,
                    Some(_) => HealthCheckType::Http,
                    None => HealthCheckType::Tcp,
                })
                .ip_address(address.to_string())
                .port(i32::from(*port))
                .set_resource_path(http.as_ref().map(|http| http.path.clone()))
                .set_fully_qualified_domain_name(http.as_ref().map(|http| http.host.clone()))
                .set_enable_sni(http.as_ref().map(|http| http.tls))
                .request_interval(i32::try_from(interval.as_secs()).unwrap_or(i32::MAX))
                .failure_threshold(i32::from(*fall)),
            CheckTarget::AnyOf(children) => {
                let children = children.iter().filter_map(|key| ids.get(key)).cloned();
                config
                    .r#type(HealthCheckType::Calculated)
                    .health_threshold(1)
                    .set_child_health_checks(Some(children.collect()))
            }
        };
        config.build().map_err(|error| ProviderError::Rejected {
            what: self.checks.api.zone.clone(),
            reason: error.to_string(),
        })
    }

    /// Returns the start of the caller reference of all checks of `fleet` in this zone. The digests are shortened,
    /// because a reference may have at most 64 characters.
    fn zone_reference_prefix(&self, fleet: &FleetName) -> String {
        format!(
            "hafleet-{}{}-",
            short_digest(fleet.as_str(), 8),
            short_digest(&self.id, 16)
        )
    }

    /// Returns the start of the caller reference of all checks that were created for `key`.
    fn check_reference_prefix(&self, fleet: &FleetName, key: &CheckKey) -> String {
        format!(
            "{}{}-",
            self.zone_reference_prefix(fleet),
            short_digest(&key.to_string(), 12)
        )
    }
}

/// Returns whether the requests for other checks would fail with the same error.
fn affects_all_checks(error: &ProviderError) -> bool {
    !matches!(error, ProviderError::Rejected { .. })
}

fn short_digest(text: &str, length: usize) -> String {
    let digest = Digest::of(text.as_bytes()).to_string();
    let hex = digest.rsplit(':').next().unwrap_or_default();
    hex.chars().take(length).collect()
}

fn check_type(check: &HealthCheck) -> Option<&HealthCheckType> {
    check.health_check_config().map(HealthCheckConfig::r#type)
}

fn is_same_config(existing: &HealthCheckConfig, desired: &HealthCheckConfig) -> bool {
    let children = |config: &HealthCheckConfig| -> BTreeSet<String> {
        config.child_health_checks().iter().cloned().collect()
    };
    is_updatable_to(existing, desired)
        && existing.ip_address() == desired.ip_address()
        && existing.port() == desired.port()
        && existing.resource_path() == desired.resource_path()
        && existing.fully_qualified_domain_name() == desired.fully_qualified_domain_name()
        && existing.enable_sni().unwrap_or_default() == desired.enable_sni().unwrap_or_default()
        && existing.failure_threshold() == desired.failure_threshold()
        && existing.health_threshold() == desired.health_threshold()
        && children(existing) == children(desired)
}

/// Returns whether `existing` can be updated in place. The type and the interval are immutable (Amazon Route 53 API
/// Reference, `UpdateHealthCheck`).
fn is_updatable_to(existing: &HealthCheckConfig, desired: &HealthCheckConfig) -> bool {
    existing.r#type() == desired.r#type()
        && existing.request_interval() == desired.request_interval()
}
