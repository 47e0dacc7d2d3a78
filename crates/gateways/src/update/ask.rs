//! The instances of the security groups.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::meta::region::ProvideRegion as _;
use aws_config::profile::ProfileFileRegionProvider;
use futures_util::future::join_all;
use hafleet_aws::{AskEc2, Instance, InstanceQuery, SourceError};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _, Zoned};

use super::{Kind, Settings, UpdateError};

/// Who answers where no region is known. All regions of a partition know the others.
const FIRST_REGION: &str = "us-east-1";

/// What was found, always in the same order.
#[derive(Debug)]
pub(super) struct Found {
    /// All instances by id.
    pub(super) instances: Vec<Instance>,
    /// Those of each group, by its id or name as it was asked for. An instance may be in several.
    pub(super) groups: BTreeMap<String, Vec<Instance>>,
    /// Whether the regions were discovered, because neither `--region` nor the environment names one.
    pub(super) is_all_regions: bool,
    /// What people should know of how it was found.
    pub(super) note: Option<String>,
}

impl Found {
    /// Returns the regions that have at least one instance.
    pub(super) fn regions(&self) -> BTreeSet<&str> {
        let regions = self
            .instances
            .iter()
            .map(|instance| instance.region.as_str());
        regions.collect()
    }

    /// The groups in which nothing runs.
    pub(super) fn empty_groups(&self) -> Vec<&str> {
        let empty = self.groups.iter().filter(|(_, found)| found.is_empty());
        empty.map(|(group, _)| group.as_str()).collect()
    }
}

/// Queries EC2 once for all groups. `previous` has the regions that supplied servers in the last update; none of them may be skipped.
pub(super) async fn instances(
    settings: &Settings,
    previous: &BTreeSet<String>,
) -> Result<Found, UpdateError> {
    let ec2 = settings.ec2.as_ref();
    let mut query = InstanceQuery {
        security_groups: settings.security_groups.iter().cloned().collect(),
        regions: settings.regions.iter().cloned().collect(),
        ..InstanceQuery::default()
    };
    let is_named = !settings.regions.is_empty() || is_region_named().await;
    let (mut found, note) = match is_named {
        true => (ec2.instances(&query).await, None),
        false => everywhere(ec2, &mut query, previous).await?,
    };
    if !settings.delay.is_zero()
        && let Ok(found) = &mut found
    {
        let launched = launched_since(Timestamp::now(), settings.delay);
        query.filters = [("launch-time".to_owned(), launched)].into();
        let young = ec2.instances(&query).await;
        let young = young.map_err(|error| failed(&error))?;
        found.retain(|instance| young.iter().all(|young| young.id != instance.id));
    }
    let found = found.map_err(|error| failed(&error))?;
    let instances: Vec<_> = found.into_iter().filter(Instance::is_in_service).collect();
    let groups = settings
        .security_groups
        .iter()
        .map(|group| (group.clone(), members(&instances, group)))
        .collect();
    Ok(Found {
        instances,
        groups,
        is_all_regions: !is_named,
        note,
    })
}

/// Whether the environment or a profile names a region.
async fn is_region_named() -> bool {
    let of_environment = EnvironmentVariableRegionProvider::new().region().await;
    of_environment.is_some() || ProfileFileRegionProvider::new().region().await.is_some()
}

/// What [`AskEc2::instances`] gives, and what people should know of it.
type Told = (Result<Vec<Instance>, SourceError>, Option<String>);

/// Asks all regions, and notes in `query` which. Organizations close regions that they do not use (AWS Organizations User
/// Guide, "Service control policies"): a region that rejects the request is skipped, unless all do or it is in `previous`.
async fn everywhere(
    ec2: &dyn AskEc2,
    query: &mut InstanceQuery,
    previous: &BTreeSet<String>,
) -> Result<Told, UpdateError> {
    let in_one = |region: &str| InstanceQuery {
        regions: [region.to_owned()].into(),
        ..query.clone()
    };
    let all = match ec2.regions(FIRST_REGION).await {
        Ok(Some(regions)) => regions,
        Ok(None) => {
            let note = "only the region of this instance is asked, since ec2:DescribeRegions is not allowed: allow it, or \
                        name the regions with --region";
            let found = ec2.instances(query).await.map_err(|error| failed(&error))?;
            let is_missed =
                |region: &&String| found.iter().all(|instance| instance.region != **region);
            if let Some(region) = previous.iter().find(is_missed) {
                return Err(region_lost(region, &"ec2:DescribeRegions is denied"));
            }
            return Ok((Ok(found), Some(note.to_owned())));
        }
        Err(why) => {
            // What is wrong with the credentials or the way is told best by who asks for instances.
            let asked = ec2.instances(&in_one(FIRST_REGION)).await;
            asked.map_err(|error| failed(&error))?;
            let words = format!(
                "EC2 does not say which regions there are: {why}; nothing was changed (--region names some)"
            );
            return Err(UpdateError::new(Kind::Unreachable, words));
        }
    };
    let asked = all.iter().map(|region| {
        let query = in_one(region);
        async move { (region.clone(), ec2.instances(&query).await) }
    });
    let answers = join_all(asked).await;
    let (mut found, mut refused) = (Vec::new(), Vec::new());
    for (region, told) in answers {
        match told {
            Ok(instances) => {
                query.regions.insert(region);
                found.extend(instances);
            }
            Err(error @ SourceError::Refused { .. }) if previous.contains(&region) => {
                return Err(region_lost(&region, &error));
            }
            Err(error @ SourceError::Refused { .. }) => refused.push((region, error)),
            Err(error) => return Ok((Err(error), None)),
        }
    }
    if query.regions.is_empty()
        && let Some((_, error)) = refused.pop()
    {
        return Ok((Err(error), None));
    }
    found.sort_by(|one, other| one.id.cmp(&other.id));
    let names: Vec<_> = refused.into_iter().map(|(region, _)| region).collect();
    let note = (!names.is_empty()).then(|| {
        format!(
            "these regions refuse to tell their instances, and are left out: {}",
            names.join(", ")
        )
    });
    Ok((Ok(found), note))
}

/// The times since `delay` ago as values of EC2's filter `launch-time`, in which `*` is any text: single seconds, then whole
/// minutes, hours and days. Those that begin within a day from `now` are among them, for clocks that differ.
fn launched_since(now: Timestamp, delay: Duration) -> BTreeSet<String> {
    let end = now.to_zoned(TimeZone::UTC).saturating_add(1.day());
    let mut at: Zoned = now.to_zoned(TimeZone::UTC).saturating_sub(delay);
    let mut values = BTreeSet::new();
    while at <= end {
        let (form, step) = match (at.hour(), at.minute(), at.second()) {
            (0, 0, 0) => ("%Y-%m-%dT*", 1.day()),
            (_, 0, 0) => ("%Y-%m-%dT%H:*", 1.hour()),
            (_, _, 0) => ("%Y-%m-%dT%H:%M:*", 1.minute()),
            _ => ("%Y-%m-%dT%H:%M:%S*", 1.second()),
        };
        values.insert(at.strftime(form).to_string());
        at = at.saturating_add(step);
    }
    values
}

fn members(instances: &[Instance], group: &str) -> Vec<Instance> {
    let is_member = |instance: &&Instance| {
        let mut groups = instance.security_groups.iter();
        groups.any(|own| own.id == group || matches(&own.name, group))
    };
    instances.iter().filter(is_member).cloned().collect()
}

/// Whether `name` is what EC2 finds for `pattern`, in which `*` is any text and `?` any character.
fn matches(name: &str, pattern: &str) -> bool {
    let mut rest = pattern.chars();
    match rest.next() {
        None => name.is_empty(),
        Some('*') => {
            let ends = name.char_indices().map(|(at, _)| at).chain([name.len()]);
            let mut tails = ends.map(|at| &name[at..]);
            tails.any(|tail| matches(tail, rest.as_str()))
        }
        Some(wanted) => {
            let mut name = name.chars();
            let is_it = name
                .next()
                .is_some_and(|own| wanted == '?' || own == wanted);
            is_it && matches(name.as_str(), rest.as_str())
        }
    }
}

fn region_lost(region: &str, cause: &dyn fmt::Display) -> UpdateError {
    let message = format!(
        "{region} supplied servers last time and cannot be queried now: {cause}; nothing was changed. \
         Restore access, or name the regions to use with --region"
    );
    UpdateError::new(Kind::Refused, message)
}

fn failed(error: &SourceError) -> UpdateError {
    let kind = match error {
        SourceError::Unreachable { .. }
        | SourceError::Broken { .. }
        | SourceError::Throttled { .. } => Kind::Unreachable,
        SourceError::Refused { .. } => Kind::Refused,
        SourceError::Malformed { .. } => Kind::Failed,
        SourceError::Unconfigured { .. } => Kind::Invalid,
    };
    UpdateError::new(kind, format_args!("{error}; nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_said_in_few_values() {
        let now: Timestamp = "2026-03-01T00:00:30.5Z".parse().unwrap();
        let values = |seconds| launched_since(now, Duration::from_secs(seconds));
        let last = values(32);
        assert_eq!(last.len(), 4, "{last:?}");
        for value in [
            "2026-02-28T23:59:58*",
            "2026-02-28T23:59:59*",
            "2026-03-01T*",
            "2026-03-02T*",
        ] {
            assert!(last.contains(value), "{last:?}");
        }
        // The most that the option takes, and the most values that EC2 takes.
        assert!(values(30 * 24 * 3600 - 86_399).len() <= 200);
        assert!(values(90).contains("2026-02-28T23:59:*"));
    }

    #[test]
    fn groups_are_told_apart_as_ec2_does() {
        for (name, pattern, expected) in [
            ("web", "web", true),
            ("web", "we", false),
            ("web-1", "web*", true),
            ("web-1", "web-?", true),
            ("web-12", "web-?", false),
            ("a-web-b", "*web*", true),
            ("", "*", true),
        ] {
            assert_eq!(matches(name, pattern), expected, "{name} {pattern}");
        }
    }
}
