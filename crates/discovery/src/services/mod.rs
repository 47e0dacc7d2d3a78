//! Whole services as keys, in the layout that users of confd have. Pure.
//!
//! Below a prefix such as `/haproxy-prod/`:
//!
//! - `services/<name>/domain`, `url_beg`, `port`, `cert`, `balance`: an HTTP service. `port` and one of `domain` and
//!   `url_beg` have to be there; where both are, a request has to match both.
//! - `tcp-services/<name>/external_port`, `internal_port`, `balance`: a TCP service.
//! - `upstreams/<any name>` of either: an address or address:port of one of its servers. Without any, its servers are what
//!   its name stands for in DNS.
//!
//! A service that cannot be used is left out and named, with all that is wrong with it, and the others work.

mod layout;
mod reading;
mod values;

use std::collections::BTreeMap;

use hafleet_model::endpoints::{Service, ServiceKind};

use crate::answer::{Answer, LeftOut};
use crate::etcd::Keys;

pub use reading::Certificates;

use layout::Layout;
use reading::Reading;

/// The services of `keys` below `prefix`, which ends in a slash.
pub fn answer(prefix: &str, keys: &Keys, certificates: &dyn Certificates) -> Answer {
    let Layout { services, left_out } = Layout::read(prefix, keys);
    let mut answer = Answer {
        left_out,
        ..Answer::default()
    };
    let mut taken = Taken::default();
    for raw in &services {
        let what = format!("{prefix}{}/{}", raw.section.folder(), raw.name);
        let read = Reading::of(raw, certificates).and_then(|found| {
            taken.take(&found.service)?;
            Ok(found)
        });
        match read {
            Ok(found) => {
                answer.services.push(found.service);
                answer.certificates.extend(found.certificate);
                let notes = found.notes.into_iter();
                answer.left_out.extend(notes.map(|(key, why)| LeftOut {
                    what: format!("{what}/{key}"),
                    why,
                }));
            }
            Err(why) => answer.left_out.push(LeftOut { what, why }),
        }
    }
    answer
}

/// Ports and names that are taken, by service.
#[derive(Debug, Default)]
struct Taken {
    names: BTreeMap<String, &'static str>,
    ports: BTreeMap<u16, String>,
    places: BTreeMap<(Option<String>, String), String>,
}

impl Taken {
    /// Takes what `service` needs, or says who has it.
    fn take(&mut self, service: &Service) -> Result<(), String> {
        let name = &service.name;
        if let Some(kind) = self.names.get(name) {
            return Err(format!("{kind} has the same name: rename one of them"));
        }
        let kind = match &service.kind {
            ServiceKind::Http {
                domain,
                path_prefix,
                ..
            } => {
                // With and without a slash at its end a prefix is the same.
                let path = path_prefix.as_deref().unwrap_or_default();
                let path = path.trim_end_matches('/').to_owned();
                if let Some(other) = self.places.get(&(domain.clone(), path.clone())) {
                    return Err(format!(
                        "service {other:?} has the same `domain` and `url_beg`: change one of them"
                    ));
                }
                self.places.insert((domain.clone(), path), name.clone());
                "an HTTP service"
            }
            ServiceKind::Tcp { external_port } => {
                if let Some(other) = self.ports.get(external_port) {
                    return Err(format!(
                        "service {other:?} already uses `external_port` {external_port}: choose another port"
                    ));
                }
                self.ports.insert(*external_port, name.clone());
                "a TCP service"
            }
        };
        self.names.insert(name.clone(), kind);
        Ok(())
    }
}

#[cfg(test)]
#[path = "services_tests.rs"]
mod tests;
