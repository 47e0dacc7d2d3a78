//! Instance queries, and their translation to `DescribeInstances` filters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::SourceError;
use crate::instance::Instance;

/// The maximum number of values in all filters of a request (Amazon EC2 User Guide, "Filtering considerations").
const MAX_FILTER_VALUES: usize = 200;
/// The maximum number of calls for one query. Each further long filter multiplies their number.
const MAX_CALLS: usize = 100;
const INSTANCE_ID: &str = "instance-id";

/// A query for running instances.
///
/// An instance must match every non-empty field. If a field lists several values, such as security groups, one matching
/// value suffices. However, all `tags` and all `filters` must match. Values support EC2's wildcards `*` and `?`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceQuery {
    /// Security group IDs (`sg-…`) and names, which may be mixed.
    pub security_groups: BTreeSet<String>,
    pub tags: BTreeMap<String, String>,
    pub auto_scaling_groups: BTreeSet<String>,
    pub vpc: Option<String>,
    /// Additional `DescribeInstances` filters.
    pub filters: BTreeMap<String, BTreeSet<String>>,
    /// The regions to query. If empty, the region comes from the settings or the environment.
    pub regions: BTreeSet<String>,
    /// The ARNs of the IAM roles to assume. The query runs once per role. If empty, the client's own credentials are
    /// used.
    pub roles: BTreeSet<String>,
}

/// The filters of one `DescribeInstances` call, by name. An instance must match one value of each filter.
pub type Filters = BTreeMap<String, Vec<String>>;

impl InstanceQuery {
    /// Returns the filters of each `DescribeInstances` call that the query needs. Their results must be merged.
    ///
    /// EC2 requires all filters of a call to match, so security group IDs and names need separate calls. Filters
    /// that exceed the limit for one request are also split across calls.
    ///
    /// # Errors
    /// Fails if the query cannot be expressed as EC2 filters.
    pub fn calls(&self) -> Result<Vec<Filters>, SourceError> {
        let mut calls = self.split_by_security_group(&self.common_filters()?);
        while let Some(index) = calls
            .iter()
            .position(|call| count_values(call) > MAX_FILTER_VALUES)
        {
            let parts = split_longest_filter(&calls.remove(index));
            if parts.len() < 2 || calls.len() + parts.len() > MAX_CALLS {
                let reason = format!(
                    "it does not fit in {MAX_CALLS} EC2 requests of {MAX_FILTER_VALUES} values each; list fewer values"
                );
                return Err(SourceError::unconfigured("the set of filters", reason));
            }
            calls.splice(index..index, parts);
        }
        Ok(calls)
    }

    /// Returns the filters that all calls share: every filter except the security groups.
    fn common_filters(&self) -> Result<Filters, SourceError> {
        let mut common_filters = Filters::new();
        let state_filter = "instance-state-name";
        if self.filters.contains_key(state_filter) {
            return Err(SourceError::unconfigured(
                "the filter instance-state-name",
                "only running instances are used; remove this filter",
            ));
        }
        common_filters.insert(state_filter.to_owned(), vec!["running".to_owned()]);
        for (tag, value) in &self.tags {
            common_filters.insert(format!("tag:{tag}"), vec![value.clone()]);
        }
        if !self.auto_scaling_groups.is_empty() {
            let name = format!("tag:{}", Instance::GROUP_TAG);
            common_filters.insert(name, self.auto_scaling_groups.iter().cloned().collect());
        }
        if let Some(vpc) = &self.vpc {
            common_filters.insert("vpc-id".to_owned(), vec![vpc.clone()]);
        }
        for (name, values) in &self.filters {
            let values = values.iter().cloned().collect();
            if common_filters.insert(name.clone(), values).is_some() {
                return Err(SourceError::unconfigured(
                    format!("the filter {name}"),
                    "it is specified twice, but EC2 accepts it only once",
                ));
            }
        }
        Ok(common_filters)
    }

    /// Returns the instance IDs if the query filters only by exact IDs.
    pub fn only_ids(&self) -> Option<&BTreeSet<String>> {
        let ids = self.filters.get(INSTANCE_ID)?;
        let has_only_id_filter = self.security_groups.is_empty()
            && self.tags.is_empty()
            && self.auto_scaling_groups.is_empty()
            && self.vpc.is_none()
            && self.filters.len() == 1;
        let is_exact_id = |id: &String| {
            id.strip_prefix("i-")
                .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
        };
        Some(ids).filter(|ids| has_only_id_filter && ids.iter().all(is_exact_id))
    }

    /// Splits `ids` into chunks that fit in one request beside the filter for running instances, and returns a copy of
    /// this query for each chunk. In each copy, the chunk's ID filter replaces `filters`.
    pub fn with_ids(&self, ids: &BTreeSet<String>) -> Vec<Self> {
        let ids: Vec<_> = ids.iter().cloned().collect();
        let queries = ids.chunks(MAX_FILTER_VALUES - 1).map(|ids| Self {
            filters: [(INSTANCE_ID.to_owned(), ids.iter().cloned().collect())].into(),
            ..self.clone()
        });
        queries.collect()
    }

    /// Returns the filters of the calls that find the instances `ids`, whether they are running or not. EC2's
    /// `InstanceId` parameter is not used, because one unknown ID in that parameter fails the whole call.
    pub fn any_state_filters(ids: &BTreeSet<String>) -> Vec<Filters> {
        let ids: Vec<_> = ids.iter().cloned().collect();
        let calls = ids.chunks(MAX_FILTER_VALUES);
        let calls = calls.map(|ids| Filters::from([(INSTANCE_ID.to_owned(), ids.to_vec())]));
        calls.collect()
    }

    fn split_by_security_group(&self, common: &Filters) -> Vec<Filters> {
        if self.security_groups.is_empty() {
            return vec![common.clone()];
        }
        // A group name never looks like an ID (CreateSecurityGroup: "can't start with sg-").
        let groups = self.security_groups.iter().cloned();
        let (ids, names): (Vec<_>, Vec<_>) = groups.partition(|group| group.starts_with("sg-"));
        let mut calls = Vec::new();
        for (filter, groups) in [("instance.group-id", ids), ("instance.group-name", names)] {
            if !groups.is_empty() {
                let mut call = common.clone();
                call.insert(filter.to_owned(), groups);
                calls.push(call);
            }
        }
        calls
    }
}

fn count_values(filters: &Filters) -> usize {
    filters.values().map(Vec::len).sum()
}

/// Divides the values of the longest filter among several calls. Together they match the same instances as `filters`,
/// because an instance must match any one value.
fn split_longest_filter(filters: &Filters) -> Vec<Filters> {
    let mut others = filters.clone();
    let longest = filters.iter().max_by_key(|(_, values)| values.len());
    let Some((name, values)) = longest.and_then(|(name, _)| others.remove_entry(name)) else {
        return Vec::new();
    };
    let room = MAX_FILTER_VALUES.saturating_sub(count_values(&others));
    let length = match room >= MAX_FILTER_VALUES / 4 {
        true => room,
        // Other filters are long too, and must be split as well.
        false => values.len().div_ceil(2),
    };
    let calls = values.chunks(length).map(|chunk| {
        let mut call = others.clone();
        call.insert(name.clone(), chunk.to_vec());
        call
    });
    calls.collect()
}

/// Formats the query for `hafleet source list`, with a space before each `name=value`.
impl fmt::Display for InstanceQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |items: &BTreeSet<String>| items.iter().cloned().collect::<Vec<_>>().join(",");
        let mut write_field = |name: &str, value: String| {
            if value.is_empty() {
                Ok(())
            } else {
                write!(f, " {name}={value}")
            }
        };
        write_field("group", list(&self.security_groups))?;
        for (tag, value) in &self.tags {
            write_field(&format!("tag:{tag}"), value.clone())?;
        }
        write_field("asg", list(&self.auto_scaling_groups))?;
        write_field("vpc", self.vpc.clone().unwrap_or_default())?;
        for (filter, values) in &self.filters {
            write_field(filter, list(values))?;
        }
        write_field("region", list(&self.regions))?;
        write_field("role", list(&self.roles))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(groups: &[&str]) -> InstanceQuery {
        InstanceQuery {
            security_groups: groups.iter().map(|group| (*group).to_owned()).collect(),
            ..InstanceQuery::default()
        }
    }

    #[test]
    fn empty_query_matches_all_running_instances() {
        let calls = query(&[]).calls().unwrap();
        assert_eq!(calls.len(), 1);
        assert_eq!(calls[0]["instance-state-name"], ["running"]);
        assert_eq!(calls[0].len(), 1);
    }

    #[test]
    fn group_ids_and_names_use_separate_calls() {
        let mixed = InstanceQuery {
            tags: [("role".to_owned(), "web".to_owned())].into(),
            auto_scaling_groups: ["blue".to_owned()].into(),
            vpc: Some("vpc-1".into()),
            filters: [("instance-type".to_owned(), ["m5.large".to_owned()].into())].into(),
            ..query(&["web", "sg-1", "api"])
        };
        let calls = mixed.calls().unwrap();
        assert_eq!(calls.len(), 2);
        assert_eq!(calls[0]["instance.group-id"], ["sg-1"]);
        assert_eq!(calls[1]["instance.group-name"], ["api", "web"]);
        for call in calls {
            assert_eq!(call["tag:role"], ["web"]);
            assert_eq!(call["tag:aws:autoscaling:groupName"], ["blue"]);
            assert_eq!(call["vpc-id"], ["vpc-1"]);
            assert_eq!(call["instance-type"], ["m5.large"]);
        }
    }

    #[test]
    fn long_group_list_is_split_across_calls() {
        let groups: Vec<_> = (0..201).map(|number| format!("sg-{number}")).collect();
        let groups: Vec<_> = groups.iter().map(String::as_str).collect();
        let calls = query(&groups).calls().unwrap();
        let sizes: Vec<_> = calls
            .iter()
            .map(|call| call["instance.group-id"].len())
            .collect();
        assert_eq!(sizes, [199, 2]);
    }

    #[test]
    fn calls_fit_the_limit_and_cover_each_combination_once() {
        for (groups, ids, expected_calls) in [
            (1, 198, 1),
            (1, 199, 2),
            (30, 200, 2),
            (200, 200, 6),
            (450, 3, 3),
        ] {
            let values = |count: usize| (0..count).map(|number| number.to_string()).collect();
            let query = InstanceQuery {
                security_groups: values(groups),
                filters: [(INSTANCE_ID.to_owned(), values(ids))].into(),
                ..InstanceQuery::default()
            };
            let calls = query.calls().unwrap();
            assert_eq!(calls.len(), expected_calls, "{groups} groups, {ids} IDs");
            let mut pairs = BTreeSet::new();
            for call in &calls {
                assert!(call.values().flatten().count() <= 200);
                for group in &call["instance.group-name"] {
                    assert!(call[INSTANCE_ID].iter().all(|id| pairs.insert((group, id))));
                }
            }
            assert_eq!(pairs.len(), groups * ids);
        }
    }

    #[test]
    fn id_only_queries_can_be_batched() {
        let with_filter = |filter: &str, id: &str| InstanceQuery {
            filters: [(filter.to_owned(), [id.to_owned()].into())].into(),
            regions: ["eu-west-1".to_owned()].into(),
            ..InstanceQuery::default()
        };
        let by_id = with_filter("instance-id", "i-0a");
        assert_eq!(by_id.only_ids().unwrap().len(), 1);
        assert_eq!(with_filter("instance-id", "i-0*").only_ids(), None);
        assert_eq!(with_filter("image-id", "i-0a").only_ids(), None);
        let with_vpc = InstanceQuery {
            vpc: Some("vpc-1".into()),
            ..by_id.clone()
        };
        assert_eq!(with_vpc.only_ids(), None);

        // Each part of a batch leaves room for the state filter.
        let many = (0..401).map(|number| format!("i-{number}")).collect();
        let sizes: Vec<_> = by_id
            .with_ids(&many)
            .iter()
            .map(|query| query.only_ids().unwrap().len())
            .collect();
        assert_eq!(sizes, [199, 199, 3]);
    }

    #[test]
    fn inexpressible_queries_are_rejected() {
        let with_filter = |name: &str, values: BTreeSet<String>| InstanceQuery {
            filters: [(name.to_owned(), values)].into(),
            vpc: Some("vpc-1".into()),
            ..query(&[])
        };
        let many = (0..20_000).map(|number| number.to_string()).collect();
        let tags = InstanceQuery {
            tags: (0..200)
                .map(|tag| (tag.to_string(), String::new()))
                .collect(),
            ..query(&[])
        };
        for (query, fragment) in [
            (
                with_filter("instance-state-name", BTreeSet::new()),
                "running",
            ),
            (with_filter("vpc-id", BTreeSet::new()), "twice"),
            (with_filter("image-id", many), "200"),
            (tags, "200"),
        ] {
            let error = query.calls().unwrap_err();
            assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
            assert!(error.to_string().contains(fragment), "{error}");
        }
    }
}
