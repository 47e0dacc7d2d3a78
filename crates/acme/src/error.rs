//! Why there is no certificate, in the issuer's own words.

use std::fmt;

use hafleet_kit::visible;
use hafleet_model::with_causes;
use http::Uri;
use instant_acme::{Error, Problem};
use jiff::Timestamp;

/// The most of an issuer's words that is kept, in characters. Let's Encrypt's have a long link where a person has to act.
const MAX_WORDS: usize = 1_500;

/// What is said of names that an issuer has paused. Its own words are for clients that do not know of it.
const PAUSED: &str = "the CA has paused issuance for these names after prolonged order failures: open its link to \
     unpause them, then order again";

/// What kind of failure it was, which says what may help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The issuer did not answer, or not as one: another issuer may.
    Unreachable,
    /// It refused, for a limit of its own or because of the account: another issuer may do it.
    Refused,
    /// A CAA record does not let it certify the names: another issuer may be allowed to. It was not asked.
    Forbidden,
    /// It could not see that the names are the fleet's. No other issuer would.
    Unproven,
    /// Here something is in the way.
    Own,
}

/// Why there is no certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeError {
    /// What kind of failure it was.
    pub kind: Kind,
    /// What happened, for people.
    pub words: String,
    /// Before that the issuer does not want to be asked again; [`Timestamp::MAX`] where it waits for a person.
    pub retry_after: Option<Timestamp>,
    /// Where a person can have the issuer go on.
    pub link: Option<String>,
}

impl fmt::Display for AcmeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words)
    }
}

impl std::error::Error for AcmeError {}

impl AcmeError {
    /// One with words of this program, or of others, which are made harmless.
    pub fn new(kind: Kind, words: impl AsRef<str>) -> Self {
        Self {
            kind,
            words: visible(words.as_ref(), &[])
                .chars()
                .take(MAX_WORDS)
                .collect(),
            retry_after: None,
            link: None,
        }
    }

    /// What an issuer said in answer to a question.
    pub(crate) fn said(problem: &Problem) -> Self {
        let kind = problem.r#type.as_deref().unwrap_or_default();
        let kind = kind.rsplit(':').next().unwrap_or_default();
        // Those that speak of the names (RFC 8555, section 6.7), but for `caa`: of another issuer the records may think otherwise.
        let is_unproven = [
            "connection",
            "dns",
            "incorrectResponse",
            "tls",
            "unauthorized",
        ];
        let words = words_of(problem);
        if let Some(link) = link_of_pause(&words).filter(|_| kind == "rateLimited") {
            return Self {
                retry_after: Some(Timestamp::MAX),
                link: Some(link),
                ..Self::new(Kind::Refused, PAUSED)
            };
        }
        let known = match kind {
            kind if is_unproven.contains(&kind) => Kind::Unproven,
            "serverInternal" => Kind::Unreachable,
            _ => Kind::Refused,
        };
        Self::new(known, words)
    }
}

/// The link in `words` by which a person has an issuer go on with names that it has paused, as Let's Encrypt's portal does.
fn link_of_pause(words: &str) -> Option<String> {
    let mut links = words.split_whitespace().filter_map(|word| {
        let word = word.trim_end_matches(['.', ',']);
        let address: Uri = word.parse().ok()?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~:/?=&%+".contains(c);
        let leads_there = address.scheme_str() == Some("https")
            && address.path().ends_with("/unpause")
            && word.chars().all(is_plain);
        leads_there.then(|| word.to_owned())
    });
    links.find(|link| link.len() <= MAX_WORDS)
}

/// What it said, without what is meant for programs.
pub(crate) fn words_of(problem: &Problem) -> String {
    let mut words = problem.detail.clone().unwrap_or_default();
    let details = problem.subproblems.iter();
    for detail in details.filter_map(|sub| sub.detail.as_ref()) {
        if !words.contains(detail.as_str()) {
            words = format!("{words}; {detail}");
        }
    }
    match words.is_empty() {
        true => problem.r#type.clone().unwrap_or_default(),
        false => words,
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => Self::said(&problem),
            Error::Crypto | Error::KeyRejected => Self::new(Kind::Own, error.to_string()),
            Error::Timeout(_) => Self::new(
                Kind::Unreachable,
                "timed out waiting for the CA to complete the order",
            ),
            Error::Unsupported(what) => {
                Self::new(Kind::Refused, format!("the CA does not support {what}"))
            }
            Error::Other(error) => match error.downcast::<Self>() {
                Ok(own) => *own,
                Err(error) => Self::new(Kind::Unreachable, with_causes(&*error)),
            },
            error => Self::new(
                Kind::Unreachable,
                format!("invalid response from the CA: {error}"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_that_waits_for_a_person_says_where_and_nobody_is_led_elsewhere() {
        let said = |kind: &str, link: &str| {
            let detail = format!("You may order no more for a.example. Please visit: {link}");
            let problem = serde_json::json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail});
            AcmeError::said(&serde_json::from_value(problem).unwrap())
        };
        let link = "https://portal.example/sfe/v1/unpause?jwt=abc.d-f_";
        let paused = said("rateLimited", link);
        assert_eq!(paused.link.as_deref(), Some(link));
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
        for (kind, link) in [
            ("unauthorized", link),
            ("rateLimited", "https://issuer.example/docs/rate-limits"),
            ("rateLimited", "http://portal.example/unpause"),
            ("rateLimited", "https://portal.example/unpause?$(reboot)"),
        ] {
            let other = said(kind, link);
            assert_eq!((other.link, other.retry_after), (None, None), "{link}");
        }
    }
}
