//! The `[kubernetes.NAME]` sections: the credentials for Kubernetes clusters.

use std::collections::BTreeMap;

use hafleet_discovery::kubernetes::ClusterSettings;
use hafleet_model::spec::is_kubernetes_name;

/// Adds a message to `errors` for each invalid section. Does not read the kubeconfig files: a missing file must not
/// stop the agent, because a node without credentials can still serve traffic.
pub(super) fn check(clusters: &BTreeMap<String, ClusterSettings>, errors: &mut Vec<String>) {
    for (name, ClusterSettings { kubeconfig, .. }) in clusters {
        if !is_kubernetes_name(name) {
            errors.push(format!(
                "kubernetes: {name:?} is not a valid cluster name; use up to 63 characters from a-z, 0-9 and '-'"
            ));
        }
        if !kubeconfig.is_absolute() {
            errors.push(format!(
                "kubernetes.{name}.kubeconfig: {kubeconfig:?} is not an absolute path; start it with /"
            ));
        }
    }
}
