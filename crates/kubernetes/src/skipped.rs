//! The reasons why a Node or an endpoint is not a server.

use std::collections::BTreeMap;

use hafleet_discovery::SkippedItem;
use hafleet_model::spec::KubernetesAddress;

/// The number of names that are listed per reason. A cluster may have thousands of unused Nodes for each Service.
const MAX_NAMES: usize = 20;

/// A reason to skip a Node or an endpoint. If several reasons apply to an endpoint, the first is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason<'a> {
    HostName,
    MissingPort(&'a str),
    DuplicateAddress,
    OtherFamily,
    MissingLabel(&'a str, &'a str),
    ExclusionLabel(&'a str),
    ScaleDown,
    MissingAddress(KubernetesAddress),
    NoLocalPod,
    NoPod,
    NotReady,
}

impl Reason<'_> {
    /// `family` is the Service's primary IP family.
    fn describe(self, family: &str) -> String {
        match self {
            Self::HostName => "not an IP address: use a `dns` source".to_owned(),
            Self::MissingPort(name) => {
                format!("its EndpointSlice lacks the Service's port {name:?}")
            }
            Self::DuplicateAddress => "another endpoint has the same address and port".to_owned(),
            Self::OtherFamily => {
                format!("no {family} address: only the first of the Service's `ipFamilies` is used")
            }
            Self::MissingLabel(key, value) => {
                format!("`node_selector` requires the label {key}={value}")
            }
            Self::ExclusionLabel(key) => format!("the Node has the label {key}"),
            Self::ScaleDown => "the cluster autoscaler is deleting the Node".to_owned(),
            Self::MissingAddress(kind) => format!(
                "no {family} {}: check `node_address` and the Service's `ipFamilies`",
                kind.as_str()
            ),
            Self::NoLocalPod => {
                "no pod on the Node, which `externalTrafficPolicy: Local` requires".to_owned()
            }
            Self::NoPod => "the Service has no pod to forward to".to_owned(),
            Self::NotReady => "the Node is not ready".to_owned(),
        }
    }
}

/// Converts pairs of a name and a reason to the items of a response. Names get the same prefix as servers.
pub(crate) fn items<'a>(
    skipped: impl IntoIterator<Item = (&'a str, Reason<'a>)>,
    cluster: &str,
    is_ipv6: bool,
) -> Vec<SkippedItem> {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for (name, reason) in skipped {
        by_reason.entry(reason).or_default().push(name);
    }
    let mut items = Vec::new();
    for (reason, names) in by_reason {
        let reason = reason.describe(if is_ipv6 { "IPv6" } else { "IPv4" });
        let listed = names.iter().take(MAX_NAMES);
        let listed = listed.map(|name| format!("{cluster}.{name}"));
        let rest = (names.len() > MAX_NAMES).then(|| format!("{} more", names.len() - MAX_NAMES));
        items.extend(listed.chain(rest).map(|name| SkippedItem {
            name,
            reason: reason.clone(),
        }));
    }
    items
}
