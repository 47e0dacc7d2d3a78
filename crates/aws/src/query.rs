//! Instance queries, and their translation to `DescribeInstances` filters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::SourceError;
use crate::instance::Instance;

/// The maximum number of values in one filter (Amazon EC2 API Reference, `DescribeInstances`).
const MAX_FILTER_VALUES: usize = 200;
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
    /// EC2 requires all filters of a call to match, so security group IDs and names need separate calls. A list of
    /// security groups that exceeds the limit for one filter is also split across calls.
    ///
    /// # Errors
    /// Fails if the query cannot be expressed as EC2 filters.
    pub fn calls(&self) -> Result<Vec<Filters>, SourceError> {
        Ok(self.split_by_security_group(&self.common_filters()?))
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
        if let Some((name, _)) = common_filters
            .iter()
            .find(|(_, values)| values.len() > MAX_FILTER_VALUES)
        {
            return Err(SourceError::unconfigured(
                format!("the filter {name}"),
                format!("it exceeds EC2's limit of {MAX_FILTER_VALUES} values"),
            ));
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

    /// Splits `ids` into chunks that fit in one EC2 filter, and returns a copy of this query for each chunk. In each
    /// copy, the chunk's ID filter replaces `filters`.
    pub fn with_ids(&self, ids: &BTreeSet<String>) -> Vec<Self> {
        let ids: Vec<_> = ids.iter().cloned().collect();
        let queries = ids.chunks(MAX_FILTER_VALUES).map(|ids| Self {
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
            for chunk in groups.chunks(MAX_FILTER_VALUES) {
                let mut call = common.clone();
                call.insert(filter.to_owned(), chunk.to_vec());
                calls.push(call);
            }
        }
        calls
    }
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
        assert_eq!(sizes, [200, 1]);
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

        // A batch of IDs is split at the limit of 200 values per filter.
        let many = (0..401).map(|number| format!("i-{number}")).collect();
        let sizes: Vec<_> = by_id
            .with_ids(&many)
            .iter()
            .map(|query| query.only_ids().unwrap().len())
            .collect();
        assert_eq!(sizes, [200, 200, 1]);
    }

    #[test]
    fn inexpressible_queries_are_rejected() {
        let with_filter = |name: &str, values: BTreeSet<String>| InstanceQuery {
            filters: [(name.to_owned(), values)].into(),
            vpc: Some("vpc-1".into()),
            ..query(&[])
        };
        let many = (0..201).map(|number| number.to_string()).collect();
        for (query, fragment) in [
            (
                with_filter("instance-state-name", BTreeSet::new()),
                "running",
            ),
            (with_filter("vpc-id", BTreeSet::new()), "twice"),
            (with_filter("image-id", many), "200"),
        ] {
            let error = query.calls().unwrap_err();
            assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
            assert!(error.to_string().contains(fragment), "{error}");
        }
    }
}
