//! Obtains a CI job's OpenID Connect ID token for `hafleet login`. The token comes from an environment variable, a file
//! or GitHub Actions.

use std::path::Path;
use std::time::Duration;

use hafleet_api::join::v1::Provider;
use hafleet_identity::https::HttpsClient;
use hafleet_identity::oidc::{MAX_TOKEN_BYTES, excerpt};
use hafleet_kit::Backoff;
use hafleet_model::secrets::Confidential;
use hyper::body::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{Request, StatusCode};
use oauth2::url::Url;
use serde::Deserialize;

use super::https_client;
use crate::commands::read_text_limited;
use crate::failure::{Exit, Failure};
use crate::print::note;

const REQUEST_URL_VAR: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const REQUEST_TOKEN_VAR: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
const MAX_RETRIES: u32 = 4;

pub(super) fn is_github_actions() -> bool {
    variable("GITHUB_ACTIONS").is_some() || variable(REQUEST_URL_VAR).is_some()
}

pub(super) fn from_variable(name: &str) -> Result<Confidential, Failure> {
    // If the user wrote `--token-env $NAME` by mistake, `name` is the token itself. The error must not print it.
    if !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') || name.is_empty() {
        return Err(Failure::invalid(
            "--token-env needs the name of an environment variable, without `$`",
        ));
    }
    variable(name).map(Confidential::new).ok_or_else(|| {
        Failure::invalid(format_args!(
            "--token-env {name}: the variable is empty or not set; in GitLab CI, declare it in the job's `id_tokens`"
        ))
    })
}

pub(super) fn from_file(file: &Path) -> Result<Confidential, Failure> {
    // Allow 50% more than `MAX_TOKEN_BYTES` here. The agent enforces the exact limit.
    let text = Confidential::new(read_text_limited(file, MAX_TOKEN_BYTES * 3 / 2)?);
    match text.expose().trim() {
        "" => Err(Failure::invalid(format_args!(
            "--token-file {}: the file is empty",
            file.display()
        ))),
        token => Ok(Confidential::new(token)),
    }
}

/// Requests a token for `audience` from GitHub Actions. Retries transient failures, which are common there.
pub(super) async fn from_github_actions(
    provider: &Provider,
    audience: &str,
) -> Result<Confidential, Failure> {
    let (Some(url), Some(bearer)) = (variable(REQUEST_URL_VAR), variable(REQUEST_TOKEN_VAR)) else {
        let remedy = match is_github_actions() {
            true => {
                "give the job the permission `id-token: write`, which pull requests from forks cannot have"
            }
            false => "pass --token-env NAME or --token-file FILE",
        };
        let name = &provider.name;
        return Err(Failure::invalid(format_args!(
            "provider {name} needs the ID token of a CI job, but there is none; {remedy}"
        )));
    };

    let mut url = Url::parse(&url)
        .map_err(|error| Failure::invalid(format_args!("{REQUEST_URL_VAR}: {error}")))?;
    url.query_pairs_mut().append_pair("audience", audience);
    let request = Request::get(url.as_str()).header(AUTHORIZATION, format!("Bearer {bearer}"));
    let request = request.body(Bytes::new());
    let request =
        request.map_err(|error| Failure::invalid(format_args!("{REQUEST_TOKEN_VAR}: {error}")))?;

    let client = https_client(provider)?;
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
    for _ in 0..MAX_RETRIES {
        match request_token(&client, request.clone()).await {
            Err(failure) if failure.exit == Exit::Unreachable => {
                note(&format!("{failure}; retrying"));
            }
            result => return result,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
    request_token(&client, request).await
}

/// Sends one token request. A failure that may be transient has the status [`Exit::Unreachable`].
async fn request_token(
    client: &HttpsClient,
    request: Request<Bytes>,
) -> Result<Confidential, Failure> {
    #[derive(Deserialize)]
    struct TokenResponse {
        value: String,
    }

    let failure = |exit, reason: String| {
        Failure::new(
            exit,
            format_args!("GitHub Actions issued no ID token: {reason}"),
        )
    };
    let response = client.send(request).await;
    let response = response.map_err(|error| failure(Exit::Unreachable, error.to_string()))?;
    let status = response.status();
    if status.is_success() {
        // Discard the parser's error, because it could quote the token.
        let parsed = serde_json::from_slice::<TokenResponse>(response.body());
        let parsed = parsed.map_err(|_| failure(Exit::Failed, "malformed response".to_owned()))?;
        return Ok(Confidential::new(parsed.value));
    }
    // 403 counts as transient, because GitHub briefly returns it after a queued job has started.
    let is_transient = status.is_server_error()
        || [StatusCode::FORBIDDEN, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    let exit = if is_transient {
        Exit::Unreachable
    } else {
        Exit::Failed
    };
    let body = excerpt(&String::from_utf8_lossy(response.body()));
    Err(failure(exit, format!("HTTP status {status}: {body}")))
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_passed_as_a_variable_name_is_not_printed() {
        let failure = from_variable("eyJhbGc.eyJpc3M.c2lnbg").unwrap_err();
        assert!(!failure.to_string().contains("eyJ"), "{failure}");
    }

    #[test]
    fn token_file_is_trimmed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "a.b.c\r\n").unwrap();
        assert_eq!(from_file(file.path()).unwrap().expose(), "a.b.c");
        std::fs::write(&file, "\n").unwrap();
        from_file(file.path()).unwrap_err();
    }
}
