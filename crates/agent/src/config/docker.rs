//! The `[docker]` section, which configures container discovery.

use std::path::PathBuf;

use hafleet_discovery::docker::DockerEngine;
use serde::Deserialize;

/// The connection to the local Docker engine, whose containers are discovered as servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DockerConfig {
    endpoint: Option<String>,
    /// The CA certificate that verifies the engine.
    pub ca: Option<PathBuf>,
    /// The agent's client certificate.
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl DockerConfig {
    /// Returns the configured engine. An https endpoint requires all three TLS files, and other endpoints allow none.
    pub fn engine(&self) -> Result<Option<DockerEngine>, String> {
        // Lists the TLS settings that are set (`true`) or unset (`false`), for error messages.
        let list_tls_settings = |is_set: bool| {
            let files = [
                ("docker.ca", &self.ca),
                ("docker.certificate", &self.certificate),
                ("docker.key", &self.key),
            ];
            let matching = files
                .into_iter()
                .filter(|(_, file)| file.is_some() == is_set);
            matching.map(|(key, _)| key).collect::<Vec<_>>().join(", ")
        };
        let configured_tls_settings = list_tls_settings(true);
        let Some(endpoint) = &self.endpoint else {
            return match configured_tls_settings.is_empty() {
                true => Ok(None),
                false => Err(format!(
                    "{configured_tls_settings}: requires docker.endpoint"
                )),
            };
        };
        let engine = match endpoint.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => {
                Some(DockerEngine::Socket(path.into()))
            }
            Some(("tcp" | "http", address)) => {
                let address = address.parse().ok();
                let address =
                    address.filter(|address: &std::net::SocketAddr| address.ip().is_loopback());
                address.map(DockerEngine::Loopback)
            }
            Some(("https", address)) => {
                let files = (&self.ca, &self.certificate, &self.key);
                let (Some(ca), Some(certificate), Some(key)) = files else {
                    let missing = list_tls_settings(false);
                    return Err(format!("{missing}: required for an https endpoint"));
                };
                return Ok(Some(DockerEngine::Tls {
                    address: address.to_owned(),
                    ca: ca.clone(),
                    certificate: certificate.clone(),
                    key: key.clone(),
                }));
            }
            _ => None,
        };
        match engine {
            None => Err(format!(
                "docker.endpoint: invalid endpoint {endpoint:?}; use unix:///var/run/docker.sock, \
                 https://HOST:PORT with ca, certificate and key, or tcp://127.0.0.1:PORT"
            )),
            Some(_) if !configured_tls_settings.is_empty() => Err(format!(
                "{configured_tls_settings}: applies only to an https endpoint"
            )),
            engine => Ok(engine),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITH_TLS_FILES: bool = true;
    const WITHOUT_TLS_FILES: bool = false;

    fn parse_engine(endpoint: &str, with_tls_files: bool) -> Result<Option<DockerEngine>, String> {
        let file = |name: &str| with_tls_files.then(|| PathBuf::from(name));
        let docker = DockerConfig {
            endpoint: Some(endpoint.to_owned()),
            ca: file("/ca"),
            certificate: file("/cert"),
            key: file("/key"),
        };
        docker.engine()
    }

    #[test]
    fn endpoint_must_be_local_or_use_tls() {
        let socket = parse_engine("unix:///var/run/docker.sock", WITHOUT_TLS_FILES).unwrap();
        assert_eq!(
            socket,
            Some(DockerEngine::Socket("/var/run/docker.sock".into()))
        );
        assert!(parse_engine("tcp://127.0.0.1:2375", WITHOUT_TLS_FILES).is_ok());
        assert!(
            parse_engine("https://docker.test:2376", WITH_TLS_FILES)
                .unwrap()
                .is_some()
        );
        let error = |endpoint, with_files| parse_engine(endpoint, with_files).unwrap_err();
        assert!(error("tcp://192.0.2.1:2375", WITHOUT_TLS_FILES).contains("docker.endpoint"));
        assert!(error("/var/run/docker.sock", WITHOUT_TLS_FILES).contains("unix:///"));
        assert!(error("https://docker.test:2376", WITHOUT_TLS_FILES).contains("docker.key"));
        assert!(error("unix:///x", WITH_TLS_FILES).contains("only to an https endpoint"));
    }
}
