//! Explanations of AWS errors for users. AWS's messages describe what happened, but rarely how to fix it.

use std::error::Error;

use aws_config::imds::client::error::ImdsError;
use aws_config::meta::ProviderChainError;
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_sts::config::http::HttpResponse;
use aws_sdk_sts::error::{ConnectorError, ProvideErrorMetadata, SdkError};
use aws_sdk_sts::operation::assume_role::AssumeRoleError;
use aws_sdk_sts::operation::assume_role_with_web_identity::AssumeRoleWithWebIdentityError;

const MAX_MESSAGE_CHARS: usize = 4000;

/// The SDK's error text repeats this prefix for each credential provider that found no credentials.
const NOT_ENABLED_PREFIX: &str = "the credential provider was not enabled: ";

/// The start of an opaque blob that AWS appends to authorization errors. The blob is several kilobytes long, and only
/// `DecodeAuthorizationMessage` can read it.
const ENCODED_MESSAGE_PREFIX: &str = "Encoded authorization failure message";

/// Error codes of the Security Token Service (STS) for a transient failure of the identity provider (AWS STS API
/// Reference, `AssumeRoleWithWebIdentity`).
const TRANSIENT_STS_CODES: &[&str] = &["IDPCommunicationError", "IDPCommunicationErrorException"];

type AssumeRoleSdkError = SdkError<AssumeRoleError>;

/// A failure to obtain AWS credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoCredentials {
    /// The likely cause, the remedy and the messages of all credential providers.
    pub message: String,
    /// Whether a retry may succeed, for example after a timeout, throttling or a server error.
    pub is_transient: bool,
}

impl NoCredentials {
    /// Extracts the failure from the source chain of `error`. Returns `None` if the error is not about credentials.
    pub fn from_error(error: &(dyn Error + 'static)) -> Option<Self> {
        let credentials_error = find_source::<CredentialsError>(error)?;
        // The SDK reports one provider per line, each with the same prefix. Remove the prefixes and join the lines.
        let details = format_error_chain(credentials_error).replace(NOT_ENABLED_PREFIX, "");
        let details = details.lines().map(str::trim).collect::<Vec<_>>();
        let details = details.join("; ").replace(":; ", ": ");
        let hint = credentials_hint(credentials_error, &details);
        let message = match hint {
            Some(hint) => format!("no credentials: {hint} ({details})"),
            None => format!("no credentials: {details}"),
        };
        Some(Self {
            message: truncate(&message),
            is_transient: is_transient(credentials_error),
        })
    }
}

/// Returns the likely cause of an AWS error `code`, and its remedy.
pub fn likely_cause(code: &str) -> Option<&'static str> {
    Some(match code {
        "ExpiredToken" | "ExpiredTokenException" => {
            "the session has expired; renew it, or use a role, which renews automatically"
        }
        // EC2 uses this code for an expired session too.
        "RequestExpired" => {
            "the session has expired; renew it. If it is still valid, check this machine's clock with `timedatectl`"
        }
        "RequestTimeTooSkewed" => "this machine's clock is wrong; check it with `timedatectl`",
        "SignatureDoesNotMatch" | "IncompleteSignature" => {
            "the secret does not match the access key, or this machine's clock is off by minutes"
        }
        "InvalidClientTokenId" | "UnrecognizedClientException" | "AuthFailure" => {
            "AWS does not recognize the access key: it was deleted, or belongs to another partition (China, GovCloud)"
        }
        _ => return None,
    })
}

pub fn format_service_error(code: &str, message: &str) -> String {
    let message = message
        .split(ENCODED_MESSAGE_PREFIX)
        .next()
        .unwrap_or_default()
        .trim();
    let text = match (code, message) {
        ("", message) => message.to_owned(),
        (code, "") => code.to_owned(),
        (code, message) => format!("{code}: {message}"),
    };
    match likely_cause(code) {
        Some(cause) => truncate(&format!("{text} ({cause})")),
        None => truncate(&text),
    }
}

/// Formats an error with its source chain. Skips causes that the text already contains, because the SDK repeats them.
pub fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    truncate(&text)
}

/// Returns the likely cause and remedy of `error`. `details` is the error's formatted text.
fn credentials_hint(error: &CredentialsError, details: &str) -> Option<&'static str> {
    imds_hint(error)
        .or_else(|| sts_hint(error))
        .or_else(|| profile_hint(details))
}

/// Returns the hint for a failure of the instance metadata service (IMDS).
fn imds_hint(error: &CredentialsError) -> Option<&'static str> {
    // The SDK tries its credential providers in order, and IMDS comes last. The last attempt therefore has its error.
    let attempts = find_source::<ProviderChainError<CredentialsError>>(error);
    let last_attempt = attempts.and_then(|chain| chain.attempts().last());
    let last_error = last_attempt.map(|attempt| format_error_chain(attempt.error()));
    let imds_error = last_error.as_deref().unwrap_or_default();
    if imds_error.contains("received 404") {
        return Some(
            "the instance has no role. Attach an instance profile, or configure an access key or a \
             profile for the agent",
        );
    }
    if imds_error.contains("could not communicate with IMDS") {
        return Some(
            "the instance metadata service did not respond. On EC2, attach a role to the instance; \
             in a container, the hop limit must be 2 (`aws ec2 modify-instance-metadata-options \
             --http-put-response-hop-limit 2 --instance-id …`). Elsewhere, configure an access key \
             or a profile",
        );
    }
    if imds_error.contains("IMDS disabled") {
        return Some(
            "no access key, profile or web identity was found, and AWS_EC2_METADATA_DISABLED \
             disables the instance metadata service",
        );
    }
    None
}

fn sts_hint(error: &CredentialsError) -> Option<&'static str> {
    let code = sts_error(error).map(|(code, _)| code).unwrap_or_default();
    match code.as_str() {
        "AccessDenied" if find_source::<AssumeRoleSdkError>(error).is_some() => Some(
            "cannot assume the role: the caller's policy must allow sts:AssumeRole for it, and the \
             role's trust policy must name the caller as a principal",
        ),
        // The previous arm handles `AssumeRole`, so these errors come from `AssumeRoleWithWebIdentity`.
        "AccessDenied" | "InvalidIdentityToken" => Some(
            "the role does not trust this identity: its trust policy must name the account's OIDC \
             provider and this service account",
        ),
        code => likely_cause(code),
    }
}

/// Returns the hint for a problem with the AWS profile. Such problems can be recognized only from the error's text.
fn profile_hint(details: &str) -> Option<&'static str> {
    // The SDK supports `aws login` sessions only with its `credentials-login` feature, which hafleet does not enable.
    // The SDK's error names that feature.
    if details.contains("credentials-login") {
        return Some(
            "the profile uses an `aws login` session, which hafleet does not support. Export it \
             through another profile with `credential_process = aws configure export-credentials \
             --profile NAME --format process`",
        );
    }
    // The SDK reports a parse error only once. Later attempts, such as retries, get "already taken" instead.
    if details.contains("initialization error already taken") || details.contains("error parsing") {
        return Some(
            "the shared credentials or config file is malformed; check it with `aws configure list`",
        );
    }
    if details.contains("SSO") && details.to_lowercase().contains("expired") {
        return Some("the session has expired: run `aws sso login` to start a new one");
    }
    None
}

fn is_transient(error: &CredentialsError) -> bool {
    if matches!(error, CredentialsError::ProviderTimedOut(_))
        || find_source::<ConnectorError>(error).is_some()
    {
        return true;
    }
    let is_sts_transient = sts_error(error).is_some_and(|(code, status)| {
        let is_throttled = code.contains("Throttl") || code == "TooManyRequestsException";
        status >= 500
            || status == 429
            || is_throttled
            || TRANSIENT_STS_CODES.contains(&code.as_str())
    });
    let is_imds_transient = find_source::<ImdsError>(error).is_some_and(|error| {
        matches!(error, ImdsError::ErrorResponse(failure) if failure.response().status().is_server_error())
    });
    is_sts_transient || is_imds_transient
}

/// Returns the error code and HTTP status of a failed STS call to assume a role.
fn sts_error(error: &(dyn Error + 'static)) -> Option<(String, u16)> {
    let web_identity = find_source::<SdkError<AssumeRoleWithWebIdentityError>>(error);
    let role = find_source::<AssumeRoleSdkError>(error);
    web_identity
        .and_then(code_and_status)
        .or_else(|| role.and_then(code_and_status))
}

fn code_and_status<E: ProvideErrorMetadata>(
    error: &SdkError<E, HttpResponse>,
) -> Option<(String, u16)> {
    let SdkError::ServiceError(service) = error else {
        return None;
    };
    let code = service.err().code().unwrap_or_default();
    Some((code.to_owned(), service.raw().status().as_u16()))
}

/// Returns the first error of type `T` among `error` and its sources.
fn find_source<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(source) = error.downcast_ref() {
            return Some(source);
        }
        next = error.source();
    }
    None
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use aws_credential_types::provider::ProvideCredentials as _;

    use super::*;

    #[test]
    fn service_error_omits_encoded_message_and_is_truncated() {
        let policy = "x".repeat(9_000);
        let message = format!("You are not authorized. {ENCODED_MESSAGE_PREFIX}: {policy}");
        assert_eq!(
            format_service_error("UnauthorizedOperation", &message),
            "UnauthorizedOperation: You are not authorized."
        );
        // A known code gets its remedy appended.
        let expired = format_service_error("ExpiredToken", "The security token is expired");
        assert!(expired.contains("renew it"), "{expired}");
        // Truncation counts characters, not bytes, and appends an ellipsis.
        assert_eq!(
            format_service_error("", "é".repeat(5000).as_str())
                .chars()
                .count(),
            4001
        );
    }

    #[tokio::test]
    async fn missing_credentials_error_has_hint() {
        // Find a closed loopback port, which stands in for a metadata service that does not respond.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let client = aws_config::imds::Client::builder()
            .endpoint(format!("http://{address}"))
            .unwrap()
            .max_attempts(1)
            .build();
        let imds_provider = aws_config::imds::credentials::ImdsCredentialsProvider::builder()
            .imds_client(client)
            .build();
        let chain = aws_config::meta::credentials::CredentialsProviderChain::first_try(
            "Ec2InstanceMetadata",
            imds_provider,
        );
        let error = chain.provide_credentials().await.unwrap_err();
        let failure = NoCredentials::from_error(&error).unwrap();
        for fragment in ["metadata service did not respond", "hop limit", "a role"] {
            assert!(failure.message.contains(fragment), "{}", failure.message);
        }
        // An unreachable metadata service usually means that the machine is not on EC2, so a retry would not help.
        assert!(!failure.is_transient);
    }

    #[test]
    fn provider_timeout_is_transient() {
        let timed_out = CredentialsError::provider_timed_out(std::time::Duration::from_secs(5));
        assert!(NoCredentials::from_error(&timed_out).unwrap().is_transient);
    }

    #[test]
    fn unrelated_error_is_not_a_credentials_failure() {
        let unrelated = std::io::Error::other("x");
        assert_eq!(NoCredentials::from_error(&unrelated), None);
    }
}
