//! The EC2 instance of a node.

use hafleet_model::report::{InstanceName, NodeReport};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ec2Instance {
    pub(crate) region: Option<String>,
    pub(crate) id: String,
}

impl Ec2Instance {
    /// Returns the instance in a node's report. Falls back to the node ID if that looks like an EC2 instance ID.
    pub(crate) fn from_report(report: &NodeReport) -> Option<Self> {
        let id = report.id.as_str();
        match &report.instance {
            Some(instance) => Some(Self {
                region: Some(instance.region.clone()),
                id: instance.id.clone(),
            }),
            None => InstanceName::is_id(id).then(|| Self {
                region: None,
                id: id.to_owned(),
            }),
        }
    }
}
