//! Parses and validates the etcd keys of one *service*. A service is a backend that is defined in etcd, together with
//! its HTTP route or TCP port. Its servers are called *upstreams*.

use std::fmt;
use std::net::SocketAddr;

use hafleet_model::endpoints::{Service, ServiceKind};
use hafleet_model::secrets::{CertificateName, Confidential};

use super::layout::{RawService, Section};
use super::values;

#[derive(Debug)]
pub(super) struct ParsedService {
    pub(super) service: Service,
    /// The certificate that is embedded in the service's `cert` key.
    pub(super) certificate: Option<(CertificateName, Confidential)>,
    /// Problems that do not invalidate the service, as `(key, reason)`.
    pub(super) warnings: Vec<(String, String)>,
}

/// A parser for one service. It continues after an error, so that all errors are reported.
pub(super) struct ServiceParser<'a> {
    raw: &'a RawService<'a>,
    errors: Vec<String>,
    warnings: Vec<(String, String)>,
    embedded_certificate: Option<(CertificateName, Confidential)>,
}

impl<'a> ServiceParser<'a> {
    /// Returns the service, or all of its errors joined into one message.
    pub(super) fn parse(
        raw: &'a RawService<'a>,
        certificates: &dyn CertificateStore,
    ) -> Result<ParsedService, String> {
        let mut parser = Self {
            raw,
            errors: Vec::new(),
            warnings: Vec::new(),
            embedded_certificate: None,
        };
        if let Err(reason) = values::name(raw.name) {
            parser.errors.push(reason);
        }
        let service = match raw.section {
            Section::Http => parser.parse_http(certificates),
            Section::Tcp => parser.parse_tcp(),
        };
        if !parser.errors.is_empty() {
            return Err(parser.errors.join("; "));
        }
        Ok(ParsedService {
            service,
            certificate: parser.embedded_certificate,
            warnings: parser.warnings,
        })
    }

    fn parse_http(&mut self, certificates: &dyn CertificateStore) -> Service {
        let has_route = self.raw.field("domain").is_some() || self.raw.field("url_beg").is_some();
        if !has_route {
            let reason = "neither `domain` nor `url_beg` is set: set at least one";
            self.errors.push(reason.to_owned());
        }
        let kind = ServiceKind::Http {
            domain: self.parse_optional("domain", values::domain),
            path_prefix: self.parse_optional("url_beg", values::path),
            certificate: self.parse_certificate(certificates),
        };
        self.parse_common_fields("port", values::http_balance, kind)
    }

    fn parse_tcp(&mut self) -> Service {
        let kind = ServiceKind::Tcp {
            external_port: self.parse_required_port("external_port"),
        };
        self.parse_common_fields("internal_port", values::tcp_balance, kind)
    }

    /// Parses the keys that HTTP and TCP services share. `port_key` is the key that holds the upstreams' port.
    fn parse_common_fields(
        &mut self,
        port_key: &str,
        parse_balance: fn(&str) -> Result<String, String>,
        kind: ServiceKind,
    ) -> Service {
        let port = self.parse_required_port(port_key);
        Service {
            name: self.raw.name.to_owned(),
            port,
            balance: self.parse_optional("balance", parse_balance),
            upstreams: self.parse_upstreams(port),
            kind,
        }
    }

    fn parse_optional<T>(&mut self, key: &str, parse: fn(&str) -> Result<T, String>) -> Option<T> {
        match parse(self.raw.field(key)?) {
            Ok(value) => Some(value),
            Err(reason) => {
                self.errors.push(format!("`{key}`: {reason}"));
                None
            }
        }
    }

    /// Parses a required port. After an error, returns 0 so that parsing can continue.
    fn parse_required_port(&mut self, key: &str) -> u16 {
        if self.raw.field(key).is_none() {
            self.errors
                .push(format!("`{key}` is missing: set it to a port"));
        }
        self.parse_optional(key, values::port).unwrap_or_default()
    }

    /// Returns the name of the service's certificate. If the `cert` key holds a valid PEM bundle, also records the
    /// bundle in `embedded_certificate`.
    fn parse_certificate(&mut self, certificates: &dyn CertificateStore) -> Option<String> {
        let cert = self.raw.field("cert")?;
        match resolve_certificate(self.raw.name, cert, certificates) {
            Ok(ServiceCertificate { name, pem, warning }) => {
                let certificate_name = name.to_string();
                self.embedded_certificate = pem.map(|pem| (name, pem));
                self.warnings
                    .extend(warning.map(|reason| ("cert".to_owned(), reason)));
                Some(certificate_name)
            }
            Err(reason) => {
                self.errors.push(format!("`cert`: {reason}"));
                None
            }
        }
    }

    /// Returns the valid upstreams, and records a warning for each invalid upstream.
    ///
    /// If all upstreams are invalid, also records an error. The service must not simply get an empty list, because a
    /// service without upstreams finds its servers by resolving its name in DNS.
    fn parse_upstreams(&mut self, port: u16) -> Vec<SocketAddr> {
        let mut upstreams = Vec::new();
        for (key, value) in &self.raw.upstreams {
            match values::upstream(value, port) {
                Ok(upstream) => upstreams.push(upstream),
                Err(reason) => self.warnings.push((format!("upstreams/{key}"), reason)),
            }
        }
        if upstreams.is_empty() && !self.raw.upstreams.is_empty() {
            let last_reason = self.warnings.last().map_or("", |(_, reason)| reason);
            let reason = format!("all `upstreams` are invalid: {last_reason}");
            self.errors.push(reason);
        }
        upstreams.sort_unstable();
        upstreams.dedup();
        upstreams
    }
}

/// Access to the fleet's certificates. The agent implements this trait, because this crate does not parse certificates.
pub trait CertificateStore: fmt::Debug + Send + Sync + 'static {
    /// Validates and normalizes a PEM bundle. The certificate, chain and private key may be in any order and format.
    ///
    /// # Errors
    /// Fails if the private key is missing or does not match, or the certificate has expired. The message never
    /// contains key material.
    fn validate(&self, pem: &Confidential) -> Result<Confidential, String>;

    fn contains(&self, name: &CertificateName) -> bool;
}

#[derive(Debug)]
struct ServiceCertificate {
    name: CertificateName,
    /// The PEM bundle, if the `cert` value is a valid bundle.
    pem: Option<Confidential>,
    /// Set if the bundle in etcd is invalid and the previous certificate stays in use.
    warning: Option<String>,
}

/// Resolves the `cert` value of `service`, which is a PEM bundle or the name of a fleet certificate.
///
/// If the bundle is invalid but the fleet still has the service's previous certificate, that certificate stays in use
/// and the result has a warning.
fn resolve_certificate(
    service: &str,
    cert: &str,
    certificates: &dyn CertificateStore,
) -> Result<ServiceCertificate, String> {
    let parse_name = |text: &str| CertificateName::new(text).map_err(|error| error.to_string());
    let is_pem = cert.contains("-----BEGIN ");
    if !is_pem {
        return existing_certificate(parse_name(cert)?, certificates);
    }
    // The bundle is stored as `etcd-<service>.pem`. Colons are replaced, because certificate names do not allow them.
    let name = parse_name(&format!("etcd-{}.pem", service.replace(':', "@")))?;
    match certificates.validate(&Confidential::new(cert)) {
        Ok(pem) => Ok(ServiceCertificate {
            name,
            pem: Some(pem),
            warning: None,
        }),
        Err(reason) if certificates.contains(&name) => Ok(ServiceCertificate {
            name,
            pem: None,
            warning: Some(format!("{reason}; keeping the previous certificate")),
        }),
        Err(reason) => Err(reason),
    }
}

fn existing_certificate(
    name: CertificateName,
    certificates: &dyn CertificateStore,
) -> Result<ServiceCertificate, String> {
    if !certificates.contains(&name) {
        return Err(format!(
            "the fleet has no certificate {name}: add it, or store the PEM in this key"
        ));
    }
    Ok(ServiceCertificate {
        name,
        pem: None,
        warning: None,
    })
}
