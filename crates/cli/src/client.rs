//! The way to a fleet: the first endpoint that answers, with the caller's certificate.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use hafleet_api::v1::admin_client::AdminClient;
use hafleet_identity::{
    ConnectError, Credentials, CredentialsError, Expected, IdentityFiles, revocation,
};
use hafleet_model::ending::{SOON_FOR_PEOPLE, near_end};
use jiff::Timestamp;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::failure::{Exit, Failure};
use crate::identity;
use crate::options::{AGENT_FILE, Target};
use crate::print::note;

/// The port of an endpoint that names none.
pub(crate) const DEFAULT_PORT: u16 = 7440;

static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Notes that the command begins.
pub(crate) fn begin() {
    LazyLock::force(&BEGUN);
}

/// How long the command has run, for the trace of what it writes.
pub(crate) fn spent() -> Option<pbjson_types::Duration> {
    Some(BEGUN.elapsed().into())
}

/// A client of the administration API.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    /// The generated client, for the calls.
    pub admin: AdminClient<Channel>,
    /// The connection, for other services.
    pub channel: Channel,
    /// Who the client is authenticated as.
    pub principal: hafleet_identity::Principal,
    timeout: Duration,
}

impl Client {
    /// Connects to the first endpoint that answers, and renews the caller's certificate if it is time to.
    pub(crate) async fn connect(target: &Target) -> Result<Self, Failure> {
        endpoints(target)?;
        let (credentials, files) = credentials(target.identity.as_deref())?;
        let mut client = Self::connect_as(&credentials, target).await?;
        let facts = credentials.facts();
        if facts.is_temporary || facts.renewable_from() > Timestamp::now() {
            return Ok(client);
        }
        let is_near =
            facts.not_after <= Timestamp::now() + near_end(facts.lifetime(), SOON_FOR_PEOPLE);
        match identity::renew(&mut client, &files).await {
            // Agents tell whoever comes with one that ends soon.
            Ok(()) if is_near => {
                let (renewed, _) = self::credentials(target.identity.as_deref())?;
                client = Self::connect_as(&renewed, target).await?;
            }
            Err(failure) if is_near => {
                let (file, until) = (files.certificate.display(), facts.not_after);
                note(&format!(
                    "{file} expires at {until} and could not be renewed: {failure}"
                ));
            }
            _ => {}
        }
        Ok(client)
    }

    /// Connects with `credentials` to the first endpoint that answers.
    pub(crate) async fn connect_as(
        credentials: &Credentials,
        target: &Target,
    ) -> Result<Self, Failure> {
        let endpoints = endpoints(target)?;
        let mut failures = Vec::new();
        for endpoint in &endpoints {
            match hafleet_identity::connect(credentials, &with_port(endpoint), Expected::AnyNode)
                .await
            {
                Ok(connection) => {
                    let channel = connection.channel;
                    return Ok(Self {
                        admin: hafleet_api::client(channel.clone()),
                        channel,
                        principal: credentials.identity().principal.clone(),
                        timeout: target.call_timeout(),
                    });
                }
                Err(error) => failures.push(error),
            }
        }
        Err(no_endpoint(&failures))
    }

    /// A request that gives up after the caller's time-out.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        self.request_within(message, self.timeout)
    }

    /// A request that gives up after `timeout`.
    pub(crate) fn request_within<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        request
    }
}

/// The message of an answer, or the failure that the status stands for.
pub(crate) fn answer<T>(result: Result<tonic::Response<T>, Status>) -> Result<T, Failure> {
    result
        .map(tonic::Response::into_inner)
        .map_err(Failure::from)
}

/// Whom to ask.
fn endpoints(target: &Target) -> Result<Vec<String>, Failure> {
    let mut endpoints = target.endpoint.clone();
    if endpoints.is_empty() {
        endpoints.extend(here());
    }
    if endpoints.is_empty() {
        return Err(Failure::invalid(
            "no endpoint: pass --endpoint HOST:PORT or set HAFLEET_ENDPOINT to the address of any agent",
        ));
    }
    Ok(endpoints)
}

/// The agent of this machine, if it has one whose file can be read.
fn here() -> Option<String> {
    let config = hafleet_agent::Config::load(Path::new(AGENT_FILE)).ok()?;
    Some(config.address().to_string())
}

/// Where people have their identity unless they say otherwise.
pub(crate) fn usual_identity() -> Option<PathBuf> {
    Some(home()?.join(".config/hafleet/identity"))
}

/// The user's home directory: `HOME`, or that of the password database for services and cron jobs, which may have none.
pub(crate) fn home() -> Option<PathBuf> {
    std::env::home_dir().filter(|home| home.is_absolute())
}

/// The caller's certificate, with the lists of revoked ones beside it, and its files.
pub(crate) fn credentials(
    identity: Option<&Path>,
) -> Result<(Credentials, IdentityFiles), Failure> {
    let usual = usual_identity().filter(|directory| directory.is_dir());
    let Some(directory) = identity.or(usual.as_deref()) else {
        let usual = usual_identity();
        let place = usual.as_ref().map(|path| format!(" in {}", path.display()));
        let words = format!(
            "no identity{}: pass --identity DIR or set HAFLEET_IDENTITY to a directory created by `hafleet pki issue`",
            place.unwrap_or_default()
        );
        return Err(with_remedy(words, usual.as_deref()));
    };
    let files = IdentityFiles::from_directory(directory);
    let mut loaded = Credentials::load(&files);
    if matches!(loaded, Err(CredentialsError::WrongKey { .. })) {
        // Another command may be renewing them, which holds the directory until they fit.
        let renewing = std::fs::File::open(directory).and_then(|held| held.lock_shared());
        loaded = renewing.map_or(loaded, |()| Credentials::load(&files));
    }
    let credentials = loaded.map_err(|error| match error {
        CredentialsError::Expired { .. } => with_remedy(error.to_string(), Some(directory)),
        error => Failure::invalid(error),
    })?;
    for list in std::fs::read(files.revocations())
        .iter()
        .flat_map(|file| revocation::split(file))
    {
        // One that does not count takes nobody back.
        let _ = credentials.revoke(&list);
    }
    Ok((credentials, files))
}

/// That there is no identity to call with, and the command that makes one in `directory`.
fn with_remedy(words: String, directory: Option<&Path>) -> Failure {
    let remedy = directory.and_then(identity::remedy);
    Failure::invalid(
        [Some(words), remedy]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join("\n"),
    )
}

/// `endpoint` with the usual port, if it names none.
pub(crate) fn with_port(endpoint: &str) -> String {
    let is_bare_v6 = endpoint.parse::<std::net::Ipv6Addr>().is_ok();
    let has_port = endpoint
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    match (is_bare_v6, has_port) {
        (true, _) => format!("[{endpoint}]:{DEFAULT_PORT}"),
        (false, true) => endpoint.to_owned(),
        (false, false) => format!("{endpoint}:{DEFAULT_PORT}"),
    }
}

/// What it means that no endpoint took the call.
pub(crate) fn no_endpoint(failures: &[ConnectError]) -> Failure {
    let is_refusal = |error: &ConnectError| {
        matches!(
            error,
            ConnectError::RefusedByUs { .. } | ConnectError::RefusedByThem { .. }
        )
    };
    let is_misuse = |error: &ConnectError| matches!(error, ConnectError::BadTarget { .. });
    let exit = if failures.iter().any(is_misuse) {
        Exit::Invalid
    } else if failures.iter().any(is_refusal) {
        Exit::Refused
    } else {
        Exit::Unreachable
    };
    let words: Vec<_> = failures.iter().map(ToString::to_string).collect();
    Failure::new(exit, words.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_without_a_port_get_the_default_one() {
        assert_eq!(with_port("lb1.example.com"), "lb1.example.com:7440");
        assert_eq!(with_port("127.0.0.11:1"), "127.0.0.11:1");
        assert_eq!(with_port("2001:db8::1"), "[2001:db8::1]:7440");
        assert_eq!(with_port("[2001:db8::1]:1"), "[2001:db8::1]:1");
    }
}
