//! Classifies the problem documents with which CAs report errors (RFC 8555, section 6.7).

use http::Uri;
use jiff::Timestamp;
use serde::Deserialize;

use crate::error::{AcmeError, AcmeErrorKind, MAX_MESSAGE_LEN, NameFailure};
use crate::validation::Identifier;

/// Phrases that identify a rate limit on individual domain names. RFC 8555 gives all rate limits the same problem type,
/// so only the message shows whether a limit applies to names or to the account. These phrases take precedence over
/// [`ACCOUNT_LIMIT_PHRASES`], because the message for a limit on names may also mention the account.
const NAME_LIMIT_PHRASES: [&str; 2] = ["too many certificates", "failed authorizations"];
/// Phrases that identify a rate limit on the whole account.
const ACCOUNT_LIMIT_PHRASES: [&str; 7] = [
    "account",
    "new orders",
    "registrations",
    "pending authorizations",
    "requests",
    "quota",
    "busy",
];
/// Phrases that identify a permanently unusable account.
const DEACTIVATION_PHRASES: [&str; 3] = ["deactivated", "revoked", "not valid"];

/// A problem document. CAs omit fields or set them to `null`, so all are optional.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Problem {
    r#type: Option<String>,
    detail: Option<String>,
    /// If the type is `userActionRequired`, the URL of instructions for the user.
    instance: Option<String>,
    /// The domain name or IP address that a subproblem refers to.
    identifier: Option<Identifier>,
    subproblems: Option<Vec<Problem>>,
}

impl Problem {
    /// Returns the type without its `urn:ietf:params:acme:error:` prefix.
    pub(crate) fn short_type(&self) -> &str {
        let full_type = self.r#type.as_deref().unwrap_or_default();
        full_type.rsplit(':').next().unwrap_or_default()
    }

    /// Joins the `detail` texts of the problem and its subproblems. If the problem has no `detail`, uses its type.
    pub(crate) fn message(&self) -> String {
        let mut message = self
            .detail
            .as_deref()
            .unwrap_or(self.short_type())
            .to_owned();
        let subproblems = self.subproblems.iter().flatten();
        for detail in subproblems.filter_map(|subproblem| subproblem.detail.as_deref()) {
            if !message.contains(detail) {
                message = format!("{message}; {detail}");
            }
        }
        message
    }

    pub(crate) fn to_error(&self) -> AcmeError {
        let (message, kind) = (self.message(), self.kind());
        let name_failures = self.name_failures();
        let mut error = match (self.short_type(), unpause_link(&message)) {
            ("rateLimited", Some(link)) => paused_error(&link),
            ("userActionRequired", _) => {
                let instructions = self.instance.as_deref().unwrap_or("the CA's website");
                AcmeError::new(
                    kind,
                    format!("the CA requires action at {instructions}: {message}"),
                )
            }
            _ if kind == AcmeErrorKind::AccountDeactivated => deactivated_error(&message),
            _ if !name_failures.is_empty() => AcmeError::for_names(kind, &name_failures),
            _ => AcmeError::new(kind, message),
        };
        error.problem_type = self.short_type().to_owned();
        error
    }

    fn kind(&self) -> AcmeErrorKind {
        let message = self.message().to_ascii_lowercase();
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        match self.short_type() {
            "rateLimited" if mentions(&NAME_LIMIT_PHRASES) => AcmeErrorKind::RateLimited,
            "rateLimited" if mentions(&ACCOUNT_LIMIT_PHRASES) => AcmeErrorKind::AccountRateLimited,
            // Assume that an unrecognized limit applies only to this order's names. Blocking the whole account by
            // mistake would delay the renewal of other certificates.
            "rateLimited" => AcmeErrorKind::RateLimited,
            "unauthorized" if mentions(&["account"]) && mentions(&DEACTIVATION_PHRASES) => {
                AcmeErrorKind::AccountDeactivated
            }
            // `unauthorized` may mean that the CA no longer knows the account. `AccountUnknown` makes the fleet
            // register again, but does not block other orders.
            "unauthorized" | "accountDoesNotExist" => AcmeErrorKind::AccountUnknown,
            "userActionRequired" | "externalAccountRequired" => AcmeErrorKind::AccountBlocked,
            "caa" => AcmeErrorKind::ForbiddenByCaa,
            "serverInternal" => AcmeErrorKind::Unreachable,
            _ => AcmeErrorKind::Rejected,
        }
    }

    /// Returns the subproblems that concern a single name.
    fn name_failures(&self) -> Vec<NameFailure> {
        let subproblems = self.subproblems.iter().flatten();
        let failures = subproblems.filter_map(|subproblem| {
            Some(NameFailure {
                name: subproblem.identifier.as_ref()?.value.clone(),
                reason: subproblem.message(),
            })
        });
        failures.collect()
    }
}

pub(crate) fn deactivated_error(detail: &str) -> AcmeError {
    let message = format!(
        "the CA has deactivated the fleet's account ({detail}); `hafleet certificate rotate-key` registers a new one"
    );
    AcmeError::new(AcmeErrorKind::AccountDeactivated, message)
}

/// Returns the error for *paused* names. The CA rejects all orders for such names until a user opens `link`. The error
/// replaces the CA's own message, which is written for users of ACME clients that do not recognize pausing.
fn paused_error(link: &str) -> AcmeError {
    AcmeError {
        // Set the message directly, because `AcmeError::new` could truncate the link. `unpause_link` has checked that
        // the link is safe to display.
        message: format!(
            "the CA has paused issuance for these names after prolonged order failures. Open this link \
             to unpause them, then run `hafleet certificate renew`: {link}"
        ),
        // Never retry automatically.
        retry_after: Some(Timestamp::MAX),
        ..AcmeError::new(AcmeErrorKind::RateLimited, "")
    }
}

/// Extracts the HTTPS link to an unpause portal, such as that of Let's Encrypt, from a CA's `message`.
fn unpause_link(message: &str) -> Option<String> {
    let mut links = message.split_whitespace().filter_map(|word| {
        let word = word.trim_end_matches(['.', ',']);
        let uri: Uri = word.parse().ok()?;
        let is_safe = |c: char| c.is_ascii_alphanumeric() || "-._~:/?=&%+".contains(c);
        let is_unpause_link = uri.scheme_str() == Some("https")
            && uri.path().ends_with("/unpause")
            && word.chars().all(is_safe);
        is_unpause_link.then(|| word.to_owned())
    });
    links.find(|link| link.len() <= MAX_MESSAGE_LEN)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(document: Value) -> AcmeError {
        serde_json::from_value::<Problem>(document)
            .unwrap()
            .to_error()
    }

    fn error(problem_type: &str, detail: &str) -> AcmeError {
        let problem_type = format!("urn:ietf:params:acme:error:{problem_type}");
        parse(json!({"type": problem_type, "detail": detail, "subproblems": null}))
    }

    #[test]
    fn pausing_is_detected_only_from_a_safe_unpause_link() {
        let with_link =
            |problem_type, link: &str| error(problem_type, &format!("Please visit: {link}"));
        let link = "https://portal.example/sfe/v1/unpause?jwt=abc.d-f_";
        let paused = with_link("rateLimited", link);
        assert!(paused.message.ends_with(link), "{paused}");
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
        for (problem_type, link) in [
            // In order: the wrong problem type, another kind of link, plain HTTP, and shell metacharacters.
            ("unauthorized", link),
            ("rateLimited", "https://issuer.example/docs/rate-limits"),
            ("rateLimited", "http://portal.example/unpause"),
            ("rateLimited", "https://portal.example/unpause?$(reboot)"),
        ] {
            assert_eq!(with_link(problem_type, link).retry_after, None, "{link}");
        }
    }

    #[test]
    fn only_account_limits_affect_the_account() {
        let affects_account = |detail| error("rateLimited", detail).kind.affects_account();
        assert!(affects_account(
            "too many new orders (300) from this account"
        ));
        assert!(affects_account("Service busy; retry later."));
        assert!(!affects_account(
            "too many certificates (50) for \"account.example\""
        ));
        assert!(!affects_account(
            "too many failed authorizations (5) per account"
        ));
        assert!(!affects_account("try again tomorrow"));
    }

    #[test]
    fn unauthorized_error_for_one_name_does_not_block_the_account() {
        let kind = |detail| error("unauthorized", detail).kind;
        assert_eq!(
            kind("Account has been deactivated"),
            AcmeErrorKind::AccountDeactivated
        );
        assert!(!kind("this account may not order for a.example").affects_account());
    }

    #[test]
    fn required_action_includes_its_url() {
        let url = "https://ca.example/new-terms";
        let error = parse(
            json!({"type": "urn:ietf:params:acme:error:userActionRequired", "instance": url}),
        );
        assert!(
            error.message.contains(url) && error.kind.affects_account(),
            "{error}"
        );
    }

    #[test]
    fn all_rejected_names_are_reported() {
        let subproblem = |name| json!({"detail": "forbidden by policy", "identifier": {"type": "dns", "value": name}});
        let error = parse(json!({
            "type": "urn:ietf:params:acme:error:rejectedIdentifier",
            "subproblems": [subproblem("a.example"), subproblem("b.example")],
        }));
        assert!(
            error
                .message
                .starts_with("2 names fail: a.example, b.example."),
            "{error}"
        );
    }
}
