//! One service out of its keys.

use std::fmt;
use std::net::SocketAddr;

use hafleet_model::endpoints::{Service, ServiceKind};
use hafleet_model::secrets::{CertificateName, Confidential};

use super::layout::{Raw, Section};
use super::values;

/// A service that can be used.
#[derive(Debug)]
pub(super) struct FoundService {
    pub(super) service: Service,
    /// The certificate that came with it.
    pub(super) certificate: Option<(CertificateName, Confidential)>,
    /// Keys of it that could not be used, and why.
    pub(super) notes: Vec<(String, String)>,
}

/// The reading of one service's keys: it goes on after a fault, so that all of them are named.
pub(super) struct Reading<'a> {
    raw: &'a Raw<'a>,
    faults: Vec<String>,
    notes: Vec<(String, String)>,
    certificate: Option<(CertificateName, Confidential)>,
}

impl<'a> Reading<'a> {
    /// The service, or all that keeps it from being one.
    pub(super) fn of(
        raw: &'a Raw<'a>,
        certificates: &dyn Certificates,
    ) -> Result<FoundService, String> {
        let mut reading = Self {
            raw,
            faults: Vec::new(),
            notes: Vec::new(),
            certificate: None,
        };
        let name = values::name(raw.name);
        reading.faults.extend(name.err());
        let service = match raw.section {
            Section::Http => reading.http(certificates),
            Section::Tcp => reading.tcp(),
        };
        if !reading.faults.is_empty() {
            return Err(reading.faults.join("; "));
        }
        Ok(FoundService {
            service,
            certificate: reading.certificate,
            notes: reading.notes,
        })
    }

    fn http(&mut self, certificates: &dyn Certificates) -> Service {
        let is_anywhere = self.raw.field("domain").is_some() || self.raw.field("url_beg").is_some();
        if !is_anywhere {
            let why = "neither `domain` nor `url_beg` is set: set at least one";
            self.faults.push(why.to_owned());
        }
        let kind = ServiceKind::Http {
            domain: self.value("domain", values::domain),
            path_prefix: self.value("url_beg", values::path),
            certificate: self.certificate(certificates),
        };
        self.service("port", values::http_balance, kind)
    }

    fn tcp(&mut self) -> Service {
        let kind = ServiceKind::Tcp {
            external_port: self.port("external_port"),
        };
        self.service("internal_port", values::tcp_balance, kind)
    }

    fn service(
        &mut self,
        port: &str,
        balance: fn(&str) -> Result<String, String>,
        kind: ServiceKind,
    ) -> Service {
        let port = self.port(port);
        Service {
            name: self.raw.name.to_owned(),
            port,
            balance: self.value("balance", balance),
            upstreams: self.upstreams(port),
            kind,
        }
    }

    /// A key that may be missing.
    fn value<T>(&mut self, key: &str, read: fn(&str) -> Result<T, String>) -> Option<T> {
        let read = read(self.raw.field(key)?);
        read.map_err(|why| self.faults.push(format!("`{key}`: {why}")))
            .ok()
    }

    /// A port, which has to be there.
    fn port(&mut self, key: &str) -> u16 {
        if self.raw.field(key).is_none() {
            self.faults.push(format!("`{key}` is missing: set it to a port"));
        }
        self.value(key, values::port).unwrap_or_default()
    }

    fn certificate(&mut self, certificates: &dyn Certificates) -> Option<String> {
        let cert = self.raw.field("cert")?;
        match wanted(self.raw.name, cert, certificates) {
            Ok(Wanted { name, pem, note }) => {
                let text = name.to_string();
                self.certificate = pem.map(|pem| (name, pem));
                self.notes.extend(note.map(|why| ("cert".to_owned(), why)));
                Some(text)
            }
            Err(why) => {
                self.faults.push(format!("`cert`: {why}"));
                None
            }
        }
    }

    /// The addresses, in order and each once. Some that are none are noted; if all are, it is a fault, since the service
    /// is not to be looked for in DNS instead.
    fn upstreams(&mut self, port: u16) -> Vec<SocketAddr> {
        let mut upstreams = Vec::new();
        for (key, value) in &self.raw.upstreams {
            match values::upstream(value, port) {
                Ok(upstream) => upstreams.push(upstream),
                Err(why) => self.notes.push((format!("upstreams/{key}"), why)),
            }
        }
        if upstreams.is_empty() && !self.raw.upstreams.is_empty() {
            let first = self.notes.last().map_or("", |(_, why)| why);
            let why = format!("all `upstreams` are invalid: {first}");
            self.faults.push(why);
        }
        upstreams.sort_unstable();
        upstreams.dedup();
        upstreams
    }
}

/// The certificates of a fleet, which are not read in this crate.
pub trait Certificates: fmt::Debug + Send + Sync + 'static {
    /// Reads a certificate with its chain and key, in any order and form, and gives it as it is to be kept.
    ///
    /// # Errors
    /// Why it cannot serve: no key, a wrong one, expired. The words hold nothing of the key.
    fn read(&self, pem: &Confidential) -> Result<Confidential, String>;

    /// Whether the fleet has a certificate of this name.
    fn has(&self, name: &CertificateName) -> bool;
}

/// A service's certificate.
#[derive(Debug)]
struct Wanted {
    name: CertificateName,
    /// The certificate itself, if it came with the service.
    pem: Option<Confidential>,
    /// The fault of the one in etcd, if the one from before serves on.
    note: Option<String>,
}

/// The certificate that the service `service` has as its `cert`: a PEM, or the name of one of the fleet's.
///
/// A PEM that cannot serve does not replace one that does: what the fleet has from before is used on.
fn wanted(service: &str, cert: &str, certificates: &dyn Certificates) -> Result<Wanted, String> {
    let name = |text: &str| CertificateName::new(text).map_err(|error| error.to_string());
    if !cert.contains("-----BEGIN ") {
        return known(name(cert)?, certificates);
    }
    // Some names of services are none for certificates.
    let name = name(&format!("etcd-{}.pem", service.replace(':', "@")))?;
    match certificates.read(&Confidential::new(cert)) {
        Ok(pem) => Ok(Wanted {
            name,
            pem: Some(pem),
            note: None,
        }),
        Err(why) if certificates.has(&name) => Ok(Wanted {
            name,
            pem: None,
            note: Some(format!("{why}; keeping the previous certificate")),
        }),
        Err(why) => Err(why),
    }
}

fn known(name: CertificateName, certificates: &dyn Certificates) -> Result<Wanted, String> {
    if !certificates.has(&name) {
        return Err(format!(
            "the fleet has no certificate {name}: add it, or store the PEM in this key"
        ));
    }
    Ok(Wanted {
        name,
        pem: None,
        note: None,
    })
}
