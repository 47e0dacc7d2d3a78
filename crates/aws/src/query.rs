//! A query for instances, and the filters of `DescribeInstances` that it comes down to.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::SourceError;
use crate::instance::Instance;

/// Values in one filter, at most (Amazon EC2 API Reference, `DescribeInstances`).
const MAX_VALUES: usize = 200;
const INSTANCE_ID: &str = "instance-id";

/// A query for instances. An instance has to match all that is given, and of each list any one. Only running instances are found.
/// In all values `*` stands for any text and `?` for any character, as EC2 has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceQuery {
    /// Ids (`sg-…`) and names of security groups, mixed as you like; any one of them.
    pub security_groups: BTreeSet<String>,
    /// Tags and their values.
    pub tags: BTreeMap<String, String>,
    /// Auto Scaling groups by name.
    pub auto_scaling_groups: BTreeSet<String>,
    /// A VPC by id.
    pub vpc: Option<String>,
    /// Other filters of `DescribeInstances`.
    pub filters: BTreeMap<String, BTreeSet<String>>,
    /// Regions, each asked for itself. None: the settings' or the environment's.
    pub regions: BTreeSet<String>,
    /// ARNs of roles, each asked as. None: the client's own credentials.
    pub roles: BTreeSet<String>,
}

/// Filters of one call: names, and values of which any one has to match.
pub type Filters = BTreeMap<String, Vec<String>>;

impl InstanceQuery {
    /// The calls that it takes; what matches any of them matches the query. EC2 wants all filters of a call to match, so
    /// that ids and names of security groups cannot be in one; and it takes so many values in each.
    ///
    /// # Errors
    /// When EC2 has no filters that would say it.
    pub fn calls(&self) -> Result<Vec<Filters>, SourceError> {
        let mut common = Filters::new();
        let state = "instance-state-name";
        if self.filters.contains_key(state) {
            return Err(SourceError::unconfigured(
                "the filter instance-state-name",
                "only running instances are used; remove this filter",
            ));
        }
        common.insert(state.to_owned(), vec!["running".to_owned()]);
        for (tag, value) in &self.tags {
            common.insert(format!("tag:{tag}"), vec![value.clone()]);
        }
        if !self.auto_scaling_groups.is_empty() {
            let name = format!("tag:{}", Instance::GROUP_TAG);
            common.insert(name, self.auto_scaling_groups.iter().cloned().collect());
        }
        common.extend(
            self.vpc
                .iter()
                .map(|vpc| ("vpc-id".to_owned(), vec![vpc.clone()])),
        );
        for (name, values) in &self.filters {
            let values = values.iter().cloned().collect();
            if common.insert(name.clone(), values).is_some() {
                return Err(SourceError::unconfigured(
                    format!("the filter {name}"),
                    "it is specified twice, but EC2 accepts it only once",
                ));
            }
        }
        if let Some((name, _)) = common.iter().find(|(_, values)| values.len() > MAX_VALUES) {
            return Err(SourceError::unconfigured(
                format!("the filter {name}"),
                format!("it exceeds EC2's limit of {MAX_VALUES} values"),
            ));
        }
        Ok(self.by_group(&common))
    }

    /// The ids of the instances that it is for, where it asks for nothing else.
    pub fn only_ids(&self) -> Option<&BTreeSet<String>> {
        let ids = self.filters.get(INSTANCE_ID)?;
        let is_only = self.security_groups.is_empty()
            && self.tags.is_empty()
            && self.auto_scaling_groups.is_empty()
            && self.vpc.is_none()
            && self.filters.len() == 1;
        let is_id = |id: &String| {
            id.strip_prefix("i-")
                .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
        };
        Some(ids).filter(|ids| is_only && ids.iter().all(is_id))
    }

    /// The same questions for the instances `ids`, as many in each as EC2 takes.
    pub fn of_ids(&self, ids: &BTreeSet<String>) -> Vec<Self> {
        let ids: Vec<_> = ids.iter().cloned().collect();
        let some = ids.chunks(MAX_VALUES).map(|ids| Self {
            filters: [(INSTANCE_ID.to_owned(), ids.iter().cloned().collect())].into(),
            ..self.clone()
        });
        some.collect()
    }

    /// The calls that find the instances `ids`, whatever their state. As filters, since EC2 refuses a call that names an id that it
    /// does not know.
    pub fn of_any_state(ids: &BTreeSet<String>) -> Vec<Filters> {
        let ids: Vec<_> = ids.iter().cloned().collect();
        let calls = ids.chunks(MAX_VALUES);
        let calls = calls.map(|ids| Filters::from([(INSTANCE_ID.to_owned(), ids.to_vec())]));
        calls.collect()
    }

    fn by_group(&self, common: &Filters) -> Vec<Filters> {
        if self.security_groups.is_empty() {
            return vec![common.clone()];
        }
        // No name of a group begins like an id (CreateSecurityGroup: "can't start with sg-").
        let groups = self.security_groups.iter().cloned();
        let (ids, names): (Vec<_>, Vec<_>) = groups.partition(|group| group.starts_with("sg-"));
        let mut calls = Vec::new();
        for (filter, groups) in [("instance.group-id", ids), ("instance.group-name", names)] {
            for some in groups.chunks(MAX_VALUES) {
                let mut call = common.clone();
                call.insert(filter.to_owned(), some.to_vec());
                calls.push(call);
            }
        }
        calls
    }
}

/// How `hafleet sources` names it.
impl fmt::Display for InstanceQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |items: &BTreeSet<String>| items.iter().cloned().collect::<Vec<_>>().join(",");
        let mut part = |name: &str, value: String| {
            if value.is_empty() {
                Ok(())
            } else {
                write!(f, " {name}={value}")
            }
        };
        part("group", list(&self.security_groups))?;
        for (tag, value) in &self.tags {
            part(&format!("tag:{tag}"), value.clone())?;
        }
        part("asg", list(&self.auto_scaling_groups))?;
        part("vpc", self.vpc.clone().unwrap_or_default())?;
        for (filter, values) in &self.filters {
            part(filter, list(values))?;
        }
        part("region", list(&self.regions))?;
        part("role", list(&self.roles))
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
    fn without_anything_all_running_instances_are_meant() {
        let calls = query(&[]).calls().unwrap();
        assert_eq!(calls.len(), 1);
        assert_eq!(calls[0]["instance-state-name"], ["running"]);
        assert_eq!(calls[0].len(), 1);
    }

    #[test]
    fn ids_and_names_of_groups_are_asked_for_apart_with_all_else_in_common() {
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
    fn more_groups_than_a_filter_takes_are_asked_for_in_turns() {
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
    fn ids_alone_can_be_asked_for_with_those_of_others() {
        let of = |filter: &str, id: &str| InstanceQuery {
            filters: [(filter.to_owned(), [id.to_owned()].into())].into(),
            regions: ["eu-west-1".to_owned()].into(),
            ..InstanceQuery::default()
        };
        let one = of("instance-id", "i-0a");
        assert_eq!(one.only_ids().unwrap().len(), 1);
        assert_eq!(of("instance-id", "i-0*").only_ids(), None);
        assert_eq!(of("image-id", "i-0a").only_ids(), None);
        let more = InstanceQuery {
            vpc: Some("vpc-1".into()),
            ..one.clone()
        };
        assert_eq!(more.only_ids(), None);
        let many = (0..401).map(|number| format!("i-{number}")).collect();
        let sizes: Vec<_> = one
            .of_ids(&many)
            .iter()
            .map(|query| query.only_ids().unwrap().len())
            .collect();
        assert_eq!(sizes, [200, 200, 1]);
    }

    #[test]
    fn what_filters_cannot_say_is_refused() {
        let with = |name: &str, values: BTreeSet<String>| InstanceQuery {
            filters: [(name.to_owned(), values)].into(),
            vpc: Some("vpc-1".into()),
            ..query(&[])
        };
        let many = (0..201).map(|number| number.to_string()).collect();
        for (query, word) in [
            (with("instance-state-name", BTreeSet::new()), "running"),
            (with("vpc-id", BTreeSet::new()), "twice"),
            (with("image-id", many), "200"),
        ] {
            let error = query.calls().unwrap_err();
            assert!(matches!(error, SourceError::Unconfigured { .. }), "{error}");
            assert!(error.to_string().contains(word), "{error}");
        }
    }
}
