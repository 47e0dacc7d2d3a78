//! Validation of the etcd cluster, sources and services.

use super::Validator;
use crate::spec::{EtcdSource, Mode, ServicesSource, Source};

impl Validator<'_> {
    pub(super) fn check_etcd(&mut self) {
        let discovery = &self.spec.discovery;
        if let Some(etcd) = &discovery.etcd {
            if etcd.endpoints.is_empty() {
                let path = "discovery.etcd.endpoints";
                self.error(
                    path,
                    "the list is empty: add the client URLs of the etcd members",
                );
            }
            for (index, endpoint) in etcd.endpoints.iter().enumerate() {
                self.check_etcd_endpoint(&format!("discovery.etcd.endpoints[{index}]"), endpoint);
            }
            self.check_key_prefix("discovery.etcd.prefix", etcd.prefix.as_deref());
        }
        if let Some(services) = &discovery.services {
            self.check_services("discovery.services", services);
        }
        for (index, backend) in self.spec.backends.iter().enumerate() {
            for (source_index, source) in backend.sources.iter().enumerate() {
                if let Source::Etcd(source) = source {
                    let path = format!("backends[{index}].sources[{source_index}].etcd");
                    self.check_etcd_source(&path, source);
                }
            }
        }
    }

    fn check_etcd_source(&mut self, path: &str, source: &EtcdSource) {
        self.check_etcd_configured(path);
        self.check_key_prefix(&format!("{path}.prefix"), source.prefix.as_deref());
        self.check_port_and_weight(path, source.port, source.weight);
    }

    fn check_services(&mut self, path: &str, services: &ServicesSource) {
        self.check_etcd_configured(path);
        self.check_key_prefix(&format!("{path}.prefix"), Some(&services.prefix));
        for (field, name) in [
            ("frontend", &services.frontend),
            ("tls_frontend", &services.tls_frontend),
        ] {
            if let Some(name) = name {
                self.check_http_frontend(&format!("{path}.{field}"), name);
            }
        }
        if let Some(suffix) = &services.domain_suffix {
            self.check_word(&format!("{path}.domain_suffix"), suffix);
        }
    }

    fn check_http_frontend(&mut self, path: &str, name: &str) {
        let mut frontends = self.spec.frontends.iter();
        match frontends.find(|frontend| frontend.name == name) {
            None => {
                let message = format!("unknown frontend {name:?}; define it under `frontends`");
                self.error(path, message);
            }
            Some(frontend) if frontend.mode == Mode::Tcp => {
                let message = format!(
                    "frontend {name:?} is in mode tcp, which does not support HTTP routes: use mode http"
                );
                self.error(path, message);
            }
            Some(_) => {}
        }
    }

    fn check_etcd_configured(&mut self, path: &str) {
        if self.spec.discovery.etcd.is_none() {
            self.error(
                path,
                "no etcd cluster is configured: set `discovery.etcd.endpoints`",
            );
        }
    }

    fn check_etcd_endpoint(&mut self, path: &str, endpoint: &str) {
        let authority = endpoint
            .strip_prefix("http://")
            .or_else(|| endpoint.strip_prefix("https://"));
        let is_authority_char = |c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c);
        let is_url = authority.is_some_and(|authority| {
            let authority = authority.strip_suffix('/').unwrap_or(authority);
            !authority.is_empty() && authority.chars().all(is_authority_char)
        });
        if !is_url {
            let message = format!(
                "{endpoint:?} is not an etcd client URL: use one such as https://192.0.2.10:2379"
            );
            self.error(path, message);
        }
    }

    fn check_key_prefix(&mut self, path: &str, prefix: Option<&str>) {
        let is_prefix = |prefix: &str| {
            prefix.starts_with('/')
                && !prefix.trim_matches('/').is_empty()
                && !prefix.chars().any(char::is_control)
        };
        if let Some(prefix) = prefix.filter(|prefix| !is_prefix(prefix)) {
            let message = format!(
                "{prefix:?} is not a valid key prefix: use / followed by a name, such as /haproxy-prod"
            );
            self.error(path, message);
        }
    }
}

#[cfg(test)]
#[path = "etcd_tests.rs"]
mod tests;
