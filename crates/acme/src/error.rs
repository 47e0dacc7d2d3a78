//! The crate's error type.

use std::fmt;

use hafleet_kit::escape_control;
use jiff::Timestamp;

/// The maximum number of characters of external text, such as a CA's response, in an error message.
pub(crate) const MAX_MESSAGE_LEN: usize = 1_500;

/// The class of a failure, which determines what is retried and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcmeErrorKind {
    /// The CA did not respond, reported an internal error, or sent an invalid response.
    Unreachable,
    /// The CA temporarily rejects all orders from the account, because of a rate limit or high load.
    AccountRateLimited,
    /// The CA accepts no orders from the account until a user acts, for example by accepting new terms.
    AccountBlocked,
    /// The account is permanently unusable, and so is its key.
    AccountDeactivated,
    /// The CA does not recognise the account. Registering again may help.
    AccountUnknown,
    /// A rate limit applies to the names in the order.
    RateLimited,
    /// The CA rejected the request for another reason.
    Rejected,
    /// The CA found CAA records that forbid it to issue the certificate.
    ForbiddenByCaa,
    /// Control of the names could not be validated.
    ChallengeFailed,
    /// The CA issued a certificate that the fleet cannot serve.
    UnusableCertificate,
    /// The failure is on the fleet's side.
    Local,
}

impl AcmeErrorKind {
    /// Returns whether every other order at the same CA would fail in the same way.
    pub fn affects_account(self) -> bool {
        matches!(
            self,
            Self::AccountRateLimited | Self::AccountBlocked | Self::AccountDeactivated
        )
    }
}

/// A failed request to a CA, or a failed step of an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeError {
    pub kind: AcmeErrorKind,
    pub message: String,
    /// The earliest time at which the CA accepts a retry, or [`Timestamp::MAX`] if a user must act first.
    pub retry_after: Option<Timestamp>,
    /// The last part of the CA's problem type, such as `badNonce`. Empty if the CA sent no problem document.
    pub(crate) problem_type: String,
}

impl fmt::Display for AcmeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for AcmeError {}

impl AcmeError {
    /// Creates an error. The message may come from a CA, so it is truncated and its control characters are escaped.
    pub fn new(kind: AcmeErrorKind, message: impl AsRef<str>) -> Self {
        Self {
            kind,
            message: sanitize(message.as_ref()),
            retry_after: None,
            problem_type: String::new(),
        }
    }

    /// Creates an error that lists all failing names, followed by as many of their reasons as fit.
    pub fn for_names(kind: AcmeErrorKind, failures: &[NameFailure]) -> Self {
        let mut names: Vec<_> = failures
            .iter()
            .map(|failure| failure.name.as_str())
            .collect();
        names.dedup();
        let reasons = failures
            .iter()
            .map(|NameFailure { name, reason }| format!("{name}: {reason}"));
        let reasons = sanitize(&reasons.collect::<Vec<_>>().join("; "));
        let message = match names.as_slice() {
            [_] => format!("{reasons}. Fix this name, or remove it from the certificate's `names`"),
            _ => format!(
                "{} names fail: {}. Fix them, or remove them from the certificate's `names`. {reasons}",
                names.len(),
                sanitize_names(&names)
            ),
        };
        Self {
            message,
            ..Self::new(kind, "")
        }
    }

    pub fn unusable_certificate(reason: impl fmt::Display) -> Self {
        let message = format!("the CA issued an unusable certificate: {reason}");
        Self::new(AcmeErrorKind::UnusableCertificate, message)
    }

    pub fn local(error: impl fmt::Display) -> Self {
        Self::new(AcmeErrorKind::Local, error.to_string())
    }

    pub(crate) fn invalid_response(detail: impl fmt::Display) -> Self {
        let message = format!("invalid response from the CA: {detail}");
        Self::new(AcmeErrorKind::Unreachable, message)
    }
}

/// The reason why one name of a certificate cannot be validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameFailure {
    pub name: String,
    pub reason: String,
}

/// Makes text from a CA or another server safe to store and print.
pub(crate) fn sanitize(text: &str) -> String {
    let escaped = escape_control(text, &[]);
    escaped.chars().take(MAX_MESSAGE_LEN).collect()
}

/// Sanitizes and joins `names`, which a CA may have supplied. The limits are high enough for any valid certificate.
fn sanitize_names(names: &[&str]) -> String {
    const MAX_NAMES: usize = 100;
    const MAX_NAME_LEN: usize = 255;
    let names = names.iter().take(MAX_NAMES);
    let names = names.map(|name| sanitize(name).chars().take(MAX_NAME_LEN).collect());
    names.collect::<Vec<String>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_failing_names_are_listed_even_if_reasons_are_truncated() {
        let failures = (0..100).map(|number| NameFailure {
            name: format!("customer-{number}.example.com"),
            reason: "a long explanation from the CA\u{1b}".repeat(5),
        });
        let failures: Vec<_> = failures.collect();
        let message = AcmeError::for_names(AcmeErrorKind::ChallengeFailed, &failures).message;
        assert!(
            failures
                .iter()
                .all(|failure| message.contains(&failure.name))
        );
        assert!(message.contains("remove them") && !message.contains('\u{1b}'));
    }
}
