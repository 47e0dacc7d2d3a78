//! Usual causes of AWS's refusals, for people. AWS's own messages say what happened, and rarely what to do.

use std::error::Error;

use aws_config::imds::client::error::ImdsError;
use aws_config::meta::ProviderChainError;
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_sts::config::http::HttpResponse;
use aws_sdk_sts::error::{ConnectorError, ProvideErrorMetadata, SdkError};
use aws_sdk_sts::operation::assume_role::AssumeRoleError;
use aws_sdk_sts::operation::assume_role_with_web_identity::AssumeRoleWithWebIdentityError;

/// The longest explanation that is passed on, in characters.
const MAX_WHY: usize = 4000;

/// The words of the SDK for each source that has nothing to give.
const NOT_ENABLED: &str = "the credential provider was not enabled: ";

/// The beginning of the part of a denial that is for machines (`DecodeAuthorizationMessage`). It has kilobytes.
const ENCODED: &str = "Encoded authorization failure message";

/// Codes with which STS says that it is somebody else's fault for now (AWS STS API Reference, `AssumeRoleWithWebIdentity`).
const PASSING: &[&str] = &["IDPCommunicationError", "IDPCommunicationErrorException"];

/// The answer of STS to a caller that may not have a role.
type AssumeRoleRefusal = SdkError<AssumeRoleError>;

/// Why a request has no credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoCredentials {
    /// The usual cause, what to do, and all that AWS's sources of credentials said.
    pub why: String,
    /// Whether it may be over in a moment: who gives them did not answer, or has a fault of its own.
    pub is_passing: bool,
}

impl NoCredentials {
    /// Reads it from `error`; none if that is about something else.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        let credentials = find::<CredentialsError>(error)?;
        // One source of credentials a line, each with the same words first.
        let details = causes(credentials).replace(NOT_ENABLED, "");
        let details = details.lines().map(str::trim).collect::<Vec<_>>();
        let details = details.join("; ").replace(":; ", ": ");
        let hint = hint(credentials, &details);
        let why = match hint {
            Some(hint) => format!("no credentials: {hint} ({details})"),
            None => format!("no credentials: {details}"),
        };
        Some(Self {
            why: short(&why),
            is_passing: is_passing(credentials),
        })
    }
}

/// The usual cause of an answer with `code`, with a remedy.
pub fn usual_cause(code: &str) -> Option<&'static str> {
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

/// The message of a service, with its code and the usual cause.
pub fn refusal(code: &str, message: &str) -> String {
    let message = message.split(ENCODED).next().unwrap_or_default().trim();
    let words = match (code, message) {
        ("", message) => message.to_owned(),
        (code, "") => code.to_owned(),
        (code, message) => format!("{code}: {message}"),
    };
    match usual_cause(code) {
        Some(cause) => short(&format!("{words} ({cause})")),
        None => short(&words),
    }
}

/// An error with all its causes. The SDK repeats itself; a cause that the words before it have already is left out.
pub fn causes(error: &(dyn Error + 'static)) -> String {
    let mut words = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_words = cause.to_string();
        if !words.contains(&cause_words) {
            words = format!("{words}: {cause_words}");
        }
        next = cause.source();
    }
    short(&words)
}

fn hint(error: &CredentialsError, details: &str) -> Option<&'static str> {
    let attempts = find::<ProviderChainError<CredentialsError>>(error);
    let last = attempts.and_then(|chain| chain.attempts().last());
    let last = last.map(|attempt| causes(attempt.error()));
    let of_machine = last.as_deref().unwrap_or_default();
    if of_machine.contains("received 404") {
        return Some(
            "the instance has no role. Attach an instance profile, or configure an access key or a \
             profile for the agent",
        );
    }
    if of_machine.contains("could not communicate with IMDS") {
        return Some(
            "the instance metadata service did not respond. On EC2, attach a role to the instance; \
             in a container, the hop limit must be 2 (`aws ec2 modify-instance-metadata-options \
             --http-put-response-hop-limit 2 --instance-id …`). Elsewhere, configure an access key \
             or a profile",
        );
    }
    if of_machine.contains("IMDS disabled") {
        return Some(
            "no access key, profile or web identity was found, and AWS_EC2_METADATA_DISABLED \
             disables the instance metadata service",
        );
    }
    let code = sts_refusal(error).map(|(code, _)| code).unwrap_or_default();
    match code.as_str() {
        "AccessDenied" if find::<AssumeRoleRefusal>(error).is_some() => Some(
            "cannot assume the role: the caller's policy must allow sts:AssumeRole for it, and the \
             role's trust policy must name the caller as a principal",
        ),
        "AccessDenied" | "InvalidIdentityToken" => Some(
            "the role does not trust this identity: its trust policy must name the account's OIDC \
             provider and this service account",
        ),
        code if usual_cause(code).is_some() => usual_cause(code),
        // The SDK asks for a part of itself that this program was built without.
        _ if details.contains("credentials-login") => Some(
            "the profile uses an `aws login` session, which hafleet does not support. Export it \
             through another profile with `credential_process = aws configure export-credentials \
             --profile NAME --format process`",
        ),
        // The SDK reports the parse error only once, and a retry may have consumed it.
        _ if details.contains("initialization error already taken")
            || details.contains("error parsing") =>
        {
            Some(
                "the shared credentials or config file is malformed; check it with `aws configure list`",
            )
        }
        _ if details.contains("SSO") && details.to_lowercase().contains("expired") => {
            Some("the session has expired: run `aws sso login` to start a new one")
        }
        _ => None,
    }
}

fn is_passing(error: &CredentialsError) -> bool {
    if matches!(error, CredentialsError::ProviderTimedOut(_))
        || find::<ConnectorError>(error).is_some()
    {
        return true;
    }
    let sts = sts_refusal(error).is_some_and(|(code, status)| {
        let is_throttled = code.contains("Throttl") || code == "TooManyRequestsException";
        status >= 500 || status == 429 || is_throttled || PASSING.contains(&code.as_str())
    });
    let metadata = find::<ImdsError>(error).is_some_and(|error| {
        matches!(error, ImdsError::ErrorResponse(answer) if answer.response().status().is_server_error())
    });
    sts || metadata
}

/// The code and the status with which STS refused a role.
fn sts_refusal(error: &(dyn Error + 'static)) -> Option<(String, u16)> {
    let web = find::<SdkError<AssumeRoleWithWebIdentityError>>(error);
    let role = find::<AssumeRoleRefusal>(error);
    web.and_then(code_of).or_else(|| role.and_then(code_of))
}

fn code_of<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Option<(String, u16)> {
    let SdkError::ServiceError(service) = error else {
        return None;
    };
    let code = service.err().code().unwrap_or_default();
    Some((code.to_owned(), service.raw().status().as_u16()))
}

/// The first cause of that type.
fn find<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        next = error.source();
    }
    None
}

fn short(words: &str) -> String {
    match words.char_indices().nth(MAX_WHY) {
        Some((end, _)) => format!("{}…", &words[..end]),
        None => words.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use aws_credential_types::provider::ProvideCredentials as _;

    use super::*;

    #[test]
    fn a_denial_is_whole_but_for_what_machines_read() {
        let policy = "x".repeat(9_000);
        let message = format!("You are not authorized. {ENCODED}: {policy}");
        assert_eq!(
            refusal("UnauthorizedOperation", &message),
            "UnauthorizedOperation: You are not authorized."
        );
        let expired = refusal("ExpiredToken", "The security token is expired");
        assert!(expired.contains("renew it"), "{expired}");
        assert_eq!(refusal("", "é".repeat(5000).as_str()).chars().count(), 4001);
    }

    #[tokio::test]
    async fn who_finds_no_credentials_is_told_where_they_usually_come_from() {
        // A port of this machine on which nobody listens.
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = free.local_addr().unwrap();
        drop(free);
        let client = aws_config::imds::Client::builder()
            .endpoint(format!("http://{address}"))
            .unwrap()
            .max_attempts(1)
            .build();
        let machine = aws_config::imds::credentials::ImdsCredentialsProvider::builder()
            .imds_client(client)
            .build();
        let chain = aws_config::meta::credentials::CredentialsProviderChain::first_try(
            "Ec2InstanceMetadata",
            machine,
        );
        let error = chain.provide_credentials().await.unwrap_err();
        let found = NoCredentials::of(&error).unwrap();
        for words in ["metadata service did not respond", "hop limit", "a role"] {
            assert!(found.why.contains(words), "{}", found.why);
        }
        assert!(!found.is_passing);
        let slow = CredentialsError::provider_timed_out(std::time::Duration::from_secs(5));
        assert!(NoCredentials::of(&slow).unwrap().is_passing);
        let other = std::io::Error::other("x");
        assert_eq!(NoCredentials::of(&other), None);
    }
}
