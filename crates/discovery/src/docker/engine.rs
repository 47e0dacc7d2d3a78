//! Connects to a Docker engine and converts its errors to [`SourceError`].

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bollard::errors::Error;
use bollard::{API_DEFAULT_VERSION, Docker};
use tokio::time::timeout;

use crate::response::SourceError;

/// The endpoint of a Docker engine. Remote endpoints require TLS, because API access amounts to root on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DockerEngine {
    /// A local Unix socket, usually `/var/run/docker.sock`.
    Socket(PathBuf),
    /// Plain TCP. Only loopback addresses are accepted.
    Loopback(SocketAddr),
    /// TLS with a client certificate, as `dockerd --tlsverify` requires.
    Tls {
        /// The host and port. The host is verified against the engine's certificate.
        address: String,
        /// The PEM file with the CA certificate. The system's CAs are also trusted.
        ca: PathBuf,
        certificate: PathBuf,
        key: PathBuf,
    },
}

impl DockerEngine {
    /// Connects to the engine and negotiates the API version. No connection is kept open between calls.
    pub(super) async fn connect(&self, time_limit: Duration) -> Result<Docker, SourceError> {
        // The Docker client accepts timeouts only in whole seconds. `timeout` below enforces the exact limit.
        let seconds = time_limit.as_secs().max(1);
        let docker = match self {
            Self::Socket(path) => {
                let path = path.to_string_lossy();
                Docker::connect_with_unix(&path, seconds, API_DEFAULT_VERSION)
            }
            Self::Loopback(address) if !address.ip().is_loopback() => {
                return Err(SourceError::Unconfigured {
                    what: self.to_string(),
                    reason: "only loopback addresses are allowed without TLS: use the Unix socket or TLS"
                        .to_owned(),
                });
            }
            Self::Loopback(address) => {
                Docker::connect_with_http(&address.to_string(), seconds, API_DEFAULT_VERSION)
            }
            Self::Tls {
                address,
                ca,
                certificate,
                key,
            } => {
                self.check_readable([ca, certificate, key])?;
                Docker::connect_with_ssl(
                    address,
                    key,
                    certificate,
                    ca,
                    seconds,
                    API_DEFAULT_VERSION,
                )
            }
        };
        let docker = docker.map_err(|error| self.source_error(&error))?;
        let negotiated = timeout(time_limit, docker.negotiate_version()).await;
        let negotiated = negotiated.unwrap_or(Err(Error::RequestTimeoutError));
        negotiated.map_err(|error| self.source_error(&error))
    }

    /// Checks that the TLS files are readable. With an unreadable file, the client would silently connect without a
    /// certificate. The engine's error would then not reveal the cause.
    fn check_readable(&self, files: [&PathBuf; 3]) -> Result<(), SourceError> {
        for file in files {
            std::fs::File::open(file).map_err(|error| SourceError::Unconfigured {
                what: self.to_string(),
                reason: format!("{}: {error}", file.display()),
            })?;
        }
        Ok(())
    }

    pub(super) fn source_error(&self, error: &Error) -> SourceError {
        let what = self.to_string();
        let reason = with_causes(error);
        match error {
            Error::DockerResponseServerError {
                status_code: 401 | 403,
                ..
            } => SourceError::Denied { what, reason },
            Error::DockerResponseServerError {
                status_code: 429, ..
            } => SourceError::Throttled { what, reason },
            Error::DockerResponseServerError { .. }
            | Error::JsonDataError { .. }
            | Error::JsonSerdeError { .. }
            | Error::APIVersionParseError {} => SourceError::Malformed { what, reason },
            Error::CertPathError { .. }
            | Error::CertParseError { .. }
            | Error::CertMultipleKeys { .. } => SourceError::Unconfigured { what, reason },
            _ => SourceError::Unreachable { what, reason },
        }
    }
}

/// Formats `error` with its causes, because the client's top-level message only says that a connection failed.
fn with_causes(error: &Error) -> String {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        let message = next.to_string();
        if !text.ends_with(&message) {
            text = format!("{text}: {message}");
        }
        cause = next.source();
    }
    text
}

impl fmt::Display for DockerEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "the Docker engine at {}", path.display()),
            Self::Loopback(address) => write!(f, "the Docker engine at {address}"),
            Self::Tls { address, .. } => write!(f, "the Docker engine at {address}"),
        }
    }
}
