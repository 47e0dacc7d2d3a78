//! Parses *services*. A service is a backend that is defined in etcd, together with its HTTP route or TCP port. The key
//! layout is compatible with confd setups.
//!
//! Under a prefix such as `/haproxy-prod/`, the keys are:
//!
//! - `services/<name>/domain`, `url_beg`, `port`, `cert`, `balance`: an HTTP service. `port` and at least one of
//!   `domain` and `url_beg` are required. If both are set, a request must match both.
//! - `tcp-services/<name>/external_port`, `internal_port`, `balance`: a TCP service.
//! - `upstreams/<server>` under either kind of service: a server, as an address or `address:port`. If a service has
//!   no upstreams, the service's name is resolved in DNS.
//!
//! An invalid service is skipped and reported with all of its errors. It does not affect other services.

mod layout;
mod parser;
mod values;

use std::collections::BTreeMap;

use hafleet_model::endpoints::{Service, ServiceKind};

use crate::etcd::Keys;
use crate::response::{SkippedItem, SourceResponse};

pub use parser::CertificateStore;

use layout::Layout;
use parser::ServiceParser;

/// Parses the services under `prefix`, which ends in a slash.
pub fn parse_keys(
    prefix: &str,
    keys: &Keys,
    certificates: &dyn CertificateStore,
) -> SourceResponse {
    let Layout { services, skipped } = Layout::from_keys(prefix, keys);
    let mut response = SourceResponse {
        skipped,
        ..SourceResponse::default()
    };
    let mut claims = Claims::default();
    for raw in &services {
        let service_key = format!("{prefix}{}/{}", raw.section.key_segment(), raw.name);
        let result = ServiceParser::parse(raw, certificates).and_then(|parsed| {
            claims.claim(&parsed.service)?;
            Ok(parsed)
        });
        match result {
            Ok(parsed) => {
                response.services.push(parsed.service);
                response.certificates.extend(parsed.certificate);
                let warnings = parsed.warnings.into_iter();
                response
                    .skipped
                    .extend(warnings.map(|(key, reason)| SkippedItem {
                        name: format!("{service_key}/{key}"),
                        reason,
                    }));
            }
            Err(reason) => response.skipped.push(SkippedItem {
                name: service_key,
                reason,
            }),
        }
    }
    response
}

/// The names, ports and routes that are already in use. Each maps to a description of its service, for error messages.
#[derive(Debug, Default)]
struct Claims {
    kind_by_name: BTreeMap<String, &'static str>,
    service_by_port: BTreeMap<u16, String>,
    service_by_domain_and_path: BTreeMap<(Option<String>, String), String>,
}

impl Claims {
    /// Claims the name and the port or route of `service`, or reports the conflicting service.
    fn claim(&mut self, service: &Service) -> Result<(), String> {
        let name = &service.name;
        if let Some(kind) = self.kind_by_name.get(name) {
            return Err(format!("{kind} has the same name: rename one of them"));
        }
        let kind = match &service.kind {
            ServiceKind::Http {
                domain,
                path_prefix,
                ..
            } => {
                // A trailing slash does not change which paths a prefix matches.
                let path = path_prefix.as_deref().unwrap_or_default();
                let path = path.trim_end_matches('/').to_owned();
                if let Some(other) = self
                    .service_by_domain_and_path
                    .get(&(domain.clone(), path.clone()))
                {
                    return Err(format!(
                        "service {other:?} has the same `domain` and `url_beg`: change one of them"
                    ));
                }
                self.service_by_domain_and_path
                    .insert((domain.clone(), path), name.clone());
                "an HTTP service"
            }
            ServiceKind::Tcp { external_port } => {
                if let Some(other) = self.service_by_port.get(external_port) {
                    return Err(format!(
                        "service {other:?} already uses `external_port` {external_port}: choose another port"
                    ));
                }
                self.service_by_port.insert(*external_port, name.clone());
                "a TCP service"
            }
        };
        self.kind_by_name.insert(name.clone(), kind);
        Ok(())
    }
}

#[cfg(test)]
#[path = "services_tests.rs"]
mod tests;
