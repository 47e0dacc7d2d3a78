//! Parses and validates the keys of one service.

use std::fmt;
use std::net::SocketAddr;

use hafleet_model::endpoints::{Service, ServiceKind};
use hafleet_model::secrets::{CertificateName, Confidential};

use super::layout::{Raw, Section};
use super::values;

/// A valid service.
#[derive(Debug)]
pub(super) struct FoundService {
    pub(super) service: Service,
    /// The certificate that is embedded in its `cert` key.
    pub(super) certificate: Option<(CertificateName, Confidential)>,
    /// The key and reason of each problem that does not invalidate the service.
    pub(super) notes: Vec<(String, String)>,
}

/// A parser for one service. It continues after an error, so that all errors are reported.
pub(super) struct Reading<'a> {
    raw: &'a Raw<'a>,
    faults: Vec<String>,
    notes: Vec<(String, String)>,
    certificate: Option<(CertificateName, Confidential)>,
}

impl<'a> Reading<'a> {
    /// Returns the service, or all of its errors joined into one message.
    pub(super) fn of(
        raw: &'a Raw<'a>,
        certificates: &dyn Certificates,
    ) -> Result<FoundService, String> {
        let mut parser = Self {
            raw,
            faults: Vec::new(),
            notes: Vec::new(),
            certificate: None,
        };
        let name = values::name(raw.name);
        parser.faults.extend(name.err());
        let service = match raw.section {
            Section::Http => parser.http(certificates),
            Section::Tcp => parser.tcp(),
        };
        if !parser.faults.is_empty() {
            return Err(parser.faults.join("; "));
        }
        Ok(FoundService {
            service,
            certificate: parser.certificate,
            notes: parser.notes,
        })
    }

    fn http(&mut self, certificates: &dyn Certificates) -> Service {
        let has_route = self.raw.field("domain").is_some() || self.raw.field("url_beg").is_some();
        if !has_route {
            let reason = "neither `domain` nor `url_beg` is set: set at least one";
            self.faults.push(reason.to_owned());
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

    /// Parses an optional key, and records an error if its value is invalid.
    fn value<T>(&mut self, key: &str, parse: fn(&str) -> Result<T, String>) -> Option<T> {
        let result = parse(self.raw.field(key)?);
        result.map_err(|reason| self.faults.push(format!("`{key}`: {reason}")))
            .ok()
    }

    /// Parses a required port.
    fn port(&mut self, key: &str) -> u16 {
        if self.raw.field(key).is_none() {
            self.faults.push(format!("`{key}` is missing: set it to a port"));
        }
        self.value(key, values::port).unwrap_or_default()
    }

    fn certificate(&mut self, certificates: &dyn Certificates) -> Option<String> {
        let cert = self.raw.field("cert")?;
        match wanted(self.raw.name, cert, certificates) {
            Ok(Wanted { name, pem, note: warning }) => {
                let text = name.to_string();
                self.certificate = pem.map(|pem| (name, pem));
                self.notes.extend(warning.map(|reason| ("cert".to_owned(), reason)));
                Some(text)
            }
            Err(reason) => {
                self.faults.push(format!("`cert`: {reason}"));
                None
            }
        }
    }

    /// Returns the sorted, deduplicated upstreams. Invalid upstreams cause warnings. It is an error if all are invalid,
    /// because the service must not fall back to DNS.
    fn upstreams(&mut self, port: u16) -> Vec<SocketAddr> {
        let mut upstreams = Vec::new();
        for (key, value) in &self.raw.upstreams {
            match values::upstream(value, port) {
                Ok(upstream) => upstreams.push(upstream),
                Err(reason) => self.notes.push((format!("upstreams/{key}"), reason)),
            }
        }
        if upstreams.is_empty() && !self.raw.upstreams.is_empty() {
            let last_reason = self.notes.last().map_or("", |(_, reason)| reason);
            let reason = format!("all `upstreams` are invalid: {last_reason}");
            self.faults.push(reason);
        }
        upstreams.sort_unstable();
        upstreams.dedup();
        upstreams
    }
}

/// Access to the fleet's certificates. The agent implements it, because this crate does not parse certificates.
pub trait Certificates: fmt::Debug + Send + Sync + 'static {
    /// Validates a PEM bundle with a certificate, chain and key in any order and format, and returns its normalized
    /// form.
    ///
    /// # Errors
    /// Fails if the key is missing or does not match, or the certificate has expired. The message never contains key
    /// material.
    fn read(&self, pem: &Confidential) -> Result<Confidential, String>;

    /// Returns whether the fleet has a certificate with this name.
    fn has(&self, name: &CertificateName) -> bool;
}

/// The certificate that a service's `cert` key resolves to.
#[derive(Debug)]
struct Wanted {
    name: CertificateName,
    /// The PEM bundle, if the key contains a valid one.
    pem: Option<Confidential>,
    /// The reason why the bundle in etcd is invalid, if the previous certificate stays in use.
    note: Option<String>,
}

/// Resolves the `cert` value of `service`, which is a PEM bundle or the name of a fleet certificate.
///
/// An invalid bundle never replaces a certificate that the fleet already has.
fn wanted(service: &str, cert: &str, certificates: &dyn Certificates) -> Result<Wanted, String> {
    let name = |text: &str| CertificateName::new(text).map_err(|error| error.to_string());
    if !cert.contains("-----BEGIN ") {
        return known(name(cert)?, certificates);
    }
    // Service names may contain a colon, but certificate names may not.
    let name = name(&format!("etcd-{}.pem", service.replace(':', "@")))?;
    match certificates.read(&Confidential::new(cert)) {
        Ok(pem) => Ok(Wanted {
            name,
            pem: Some(pem),
            note: None,
        }),
        Err(reason) if certificates.has(&name) => Ok(Wanted {
            name,
            pem: None,
            note: Some(format!("{reason}; keeping the previous certificate")),
        }),
        Err(reason) => Err(reason),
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
