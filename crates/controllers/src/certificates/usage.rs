//! Finds where the fleet's configuration uses a certificate.

use std::sync::Arc;

use hafleet_dataplane::{RenderedSpec, Renderer};
use hafleet_haproxy::certificates::InstalledCertificates;
use hafleet_model::secrets::CertificateName;

/// This node's rendered configurations for the current spec, a rollout's candidate, and the specs of nodes that have
/// rejected a newer one. These configurations include discovered services.
pub(crate) struct CertificateUsage {
    configurations: Vec<Configuration>,
    /// Whether every spec could be rendered.
    is_complete: bool,
}

struct Configuration {
    current: RenderedSpec,
    certificates: Arc<InstalledCertificates>,
}

impl CertificateUsage {
    pub(crate) fn new(renderer: &Renderer) -> Self {
        let mut specs: Vec<_> = renderer.all_current().collect();
        let is_complete = specs.len() > usize::from(renderer.fleet.rollout().is_some());
        specs.extend(renderer.superseded());
        let configurations = specs.into_iter().map(|current| Configuration {
            certificates: renderer.inspector.certificates_for(&current.spec),
            current,
        });
        Self {
            configurations: configurations.collect(),
            is_complete,
        }
    }

    /// Returns the certificate's *users*: the names of the frontends whose binds list it or serve it as a stand-in. If
    /// only a template or a `raw` field refers to the certificate, returns "template" or "raw text" instead.
    pub(crate) fn users_of(&self, name: &CertificateName) -> Vec<String> {
        let mut users = Vec::new();
        for user in self
            .configurations
            .iter()
            .flat_map(|configuration| configuration.users_of(name))
        {
            if !users.contains(&user) {
                users.push(user);
            }
        }
        users
    }

    /// Returns whether a configuration may refer to the certificate by name, and would then fail without it. Serving as
    /// a stand-in is no such reference.
    pub(crate) fn is_referenced(&self, name: &CertificateName) -> bool {
        let mut configurations = self.configurations.iter();
        !self.is_complete || configurations.any(|configuration| configuration.refers_to(name))
    }
}

impl Configuration {
    fn users_of(&self, name: &CertificateName) -> Vec<String> {
        // Ignore the spec's frontends if there is a `template`. It generates all of `haproxy.cfg`, and might omit them.
        let is_template = self.current.spec.template.is_some();
        let mut users = Vec::new();
        if !is_template {
            let binds = self.tls_binds().filter(|(_, listed)| {
                listed.iter().any(|listed| listed == name.as_str())
                    || self.certificates.is_stand_in(listed, name.as_str())
            });
            users.extend(binds.map(|(frontend, _)| frontend.to_owned()));
        }
        if users.is_empty() && self.loads(name) {
            let text = if is_template { "template" } else { "raw text" };
            users.push(text.to_owned());
        }
        users
    }

    fn refers_to(&self, name: &CertificateName) -> bool {
        let mut binds = self.tls_binds();
        let is_stand_in =
            binds.any(|(_, listed)| self.certificates.is_stand_in(listed, name.as_str()));
        self.loads(name)
            && !(is_stand_in
                && self
                    .current
                    .spec
                    .certificate_users(name.as_str())
                    .is_empty())
    }

    fn loads(&self, name: &CertificateName) -> bool {
        let mut loaded = self.current.rendered().certificates().iter();
        loaded.any(|loaded| loaded.name() == name)
    }

    /// Returns the frontend's name and the listed certificates of each TLS bind.
    fn tls_binds(&self) -> impl Iterator<Item = (&str, &[String])> {
        self.current.spec.frontends.iter().flat_map(|frontend| {
            let tls = frontend.binds.iter().filter_map(|bind| bind.tls.as_ref());
            tls.map(|tls| (frontend.name.as_str(), tls.certificates.as_slice()))
        })
    }
}
