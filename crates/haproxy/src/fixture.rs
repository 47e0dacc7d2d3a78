//! Fixtures shared by the unit tests of several modules.

use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;

pub(crate) fn node() -> NodeContext {
    NodeContext {
        fleet: "shop".into(),
        id: NodeId::new("lb1").unwrap(),
        address: "192.0.2.10".parse().unwrap(),
        zone: None,
        certificate_dir: "/certs".into(),
    }
}
