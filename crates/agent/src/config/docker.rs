//! The section `docker`: which engine's containers are servers.

use std::path::PathBuf;

use hafleet_discovery::docker::DockerEngine;
use serde::Deserialize;

/// The Docker engine beside the agent, if there is one whose containers are servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DockerConfig {
    endpoint: Option<String>,
    /// The authority of its certificate.
    pub ca: Option<PathBuf>,
    /// The certificate that the agent shows.
    pub certificate: Option<PathBuf>,
    /// Its key.
    pub key: Option<PathBuf>,
}

impl DockerConfig {
    /// How the engine is reached; none where there is none.
    ///
    /// # Errors
    /// The keys that do not go together, and what would.
    pub fn engine(&self) -> Result<Option<DockerEngine>, String> {
        let keys = |are_given: bool| {
            let files = [
                ("docker.ca", &self.ca),
                ("docker.certificate", &self.certificate),
                ("docker.key", &self.key),
            ];
            let found = files
                .into_iter()
                .filter(|(_, file)| file.is_some() == are_given);
            found.map(|(key, _)| key).collect::<Vec<_>>().join(", ")
        };
        let given = keys(true);
        let Some(endpoint) = &self.endpoint else {
            return match given.is_empty() {
                true => Ok(None),
                false => Err(format!("{given}: requires docker.endpoint")),
            };
        };
        let engine = match endpoint.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => {
                Some(DockerEngine::Socket(path.into()))
            }
            Some(("tcp" | "http", address)) => {
                let address = address.parse().ok();
                let address = address.filter(|at: &std::net::SocketAddr| at.ip().is_loopback());
                address.map(DockerEngine::Loopback)
            }
            Some(("https", address)) => {
                let files = (&self.ca, &self.certificate, &self.key);
                let (Some(authority), Some(certificate), Some(key)) = files else {
                    let missing = keys(false);
                    return Err(format!("{missing}: required for an https endpoint"));
                };
                return Ok(Some(DockerEngine::Tls {
                    address: address.to_owned(),
                    authority: authority.clone(),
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
            Some(_) if !given.is_empty() => Err(format!("{given}: applies only to an https endpoint")),
            engine => Ok(engine),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(endpoint: &str, with_files: bool) -> Result<Option<DockerEngine>, String> {
        let file = |name: &str| with_files.then(|| PathBuf::from(name));
        let docker = DockerConfig {
            endpoint: Some(endpoint.to_owned()),
            ca: file("/ca"),
            certificate: file("/cert"),
            key: file("/key"),
        };
        docker.engine()
    }

    #[test]
    fn an_engine_is_a_socket_or_protected() {
        let socket = read("unix:///var/run/docker.sock", false).unwrap();
        assert_eq!(
            socket,
            Some(DockerEngine::Socket("/var/run/docker.sock".into()))
        );
        assert!(read("tcp://127.0.0.1:2375", false).is_ok());
        assert!(read("https://docker.test:2376", true).unwrap().is_some());
        let fault = |endpoint, with_files| read(endpoint, with_files).unwrap_err();
        assert!(fault("tcp://192.0.2.1:2375", false).contains("docker.endpoint"));
        assert!(fault("/var/run/docker.sock", false).contains("unix:///"));
        assert!(fault("https://docker.test:2376", false).contains("docker.key"));
        assert!(fault("unix:///x", true).contains("only to an https endpoint"));
    }
}
