//! A frontend's routing and redirect rules.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::with_conditions;
use super::policy::with_policy;
use super::{Condition, TimeSpan};
use crate::Digest;

with_policy! {
    conditions
    /// A rule that routes requests to a backend, or responds to them. All specified conditions must match.
    #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
    #[serde(deny_unknown_fields)]
    pub struct Route {
        /// The TLS server name (SNI), ignoring case (`tcp` mode only). `*.example.com` matches all subdomains.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub sni: Option<String>,
        /// The percentage of matching traffic that takes this route, 0 to 100. Also supported in `tcp` mode.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub share: Option<u8>,
        /// The method of splitting traffic for `share` and `split`.
        #[serde(default, skip_serializing_if = "ShareBy::is_default")]
        pub share_by: ShareBy,
        /// The `SameSite` attribute of the cookie that `share_by: cookie` sets. Defaults to `lax`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub same_site: Option<SameSite>,
        /// The name of the backend that receives matching requests. Set exactly one of `backend`, `split` and `respond`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(with = "String")]
        pub backend: Option<String>,
        /// The backends that share the matching requests, each with its weight.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub split: BTreeMap<String, u16>,
        /// A response that HAProxy sends itself (`http` mode only).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub respond: Option<Box<FixedResponse>>,
        /// Whether to remove `path_prefix` from the path before forwarding the request.
        #[serde(default)]
        pub strip_prefix: bool,
        /// The replacement for `path_prefix`: with `/api` and `/v2`, servers receive `/api/x` as `/v2/x`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub replace_prefix: Option<String>,
        /// The replacement for the whole path. The query is kept.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub replace_path: Option<String>,
        /// Timeouts that override the backend's for this route (`http` mode only).
        #[serde(default, skip_serializing_if = "RouteTimeouts::is_empty")]
        pub timeouts: RouteTimeouts,
    }
}

/// The timeouts that a route can set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RouteTimeouts {
    /// The server inactivity timeout, for example for a long poll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<TimeSpan>,
}

impl RouteTimeouts {
    pub fn is_empty(&self) -> bool {
        self.server.is_none()
    }
}

impl Route {
    /// The maximum number of backends in `split`.
    pub const MAX_SPLIT: usize = 20;

    /// Returns the backends that `backend` or `split` names.
    pub fn backends(&self) -> impl Iterator<Item = &str> {
        self.backend
            .iter()
            .chain(self.split.keys())
            .map(String::as_str)
    }

    /// Returns the name of the field that holds [`Self::backends`].
    pub fn backend_field(&self) -> &'static str {
        if self.backend.is_some() {
            "backend"
        } else {
            "split"
        }
    }

    /// Returns the HAProxy backends that the route selects in `frontend`, including the one for `respond`.
    pub fn destinations(&self, frontend: &str) -> impl Iterator<Item = Cow<'_, str>> {
        self.backends()
            .map(Cow::Borrowed)
            .chain(self.response_backend(frontend).map(Cow::Owned))
    }

    /// Returns the name of the HAProxy backend, without servers, that sends the route's `respond` in `frontend`.
    ///
    /// Routes with the same response share a backend, unless they have rate limits. The rules of a limit reject malformed
    /// requests in the whole backend, and so would affect the hosts of other teams.
    pub fn response_backend(&self, frontend: &str) -> Option<String> {
        let conditions = (!self.rate_limits.is_empty()).then(|| self.conditions());
        let identity = serde_json::to_vec(&(self.respond.as_ref()?, conditions)).ok()?;
        Some(format!(
            "{frontend}{}{:.16}",
            FixedResponse::INFIX,
            Digest::of(&identity).to_string()
        ))
    }

    /// Returns whether the route always selects the same destination for a host and an exact path or a path prefix.
    pub fn matches_only_host_and_path(&self) -> bool {
        self.sni.is_none()
            && self.share.is_none()
            && self.split.is_empty()
            && !self.never_matches()
            && matches!(
                self.conditions().without_hosts(),
                [] | [Condition::Path(_) | Condition::PathPrefix(_)]
            )
    }

    /// Returns whether the route has nothing but `share_by: address` and a backend. Release 0.4.0 accepted such a route,
    /// and rendered an empty condition, which is false. A stored spec must keep both its validity and its routing.
    pub(super) fn never_matches(&self) -> bool {
        self.share_by == ShareBy::Address
            && *self
                == Self {
                    share_by: ShareBy::Address,
                    backend: self.backend.clone(),
                    ..Self::default()
                }
    }

    pub fn is_unconditional(&self) -> bool {
        self.conditions().is_empty() && self.matches_only_host_and_path()
    }

    /// Returns whether this route certainly takes every request that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.takes_all_matches() && self.conditions().covers(&other.conditions())
    }

    /// Returns whether the route takes every request that meets its [conditions](Self::conditions).
    pub fn takes_all_matches(&self) -> bool {
        self.sni.is_none()
            && self.share.is_none_or(|percent| percent == 100)
            && !self.never_matches()
    }

    /// Returns whether this route and `other` divide clients among the same backends, and so must agree on each client.
    ///
    /// A cookie records a backend, so routes that followed each other's cookie could not keep different percentages.
    pub fn divides_like(&self, other: &Self) -> bool {
        let has_same_percentages = || {
            self.share == other.share
                && (self.split == other.split
                    || self.split_percentages() == other.split_percentages())
        };
        self.share_by != ShareBy::Request
            && self.share_by == other.share_by
            && self.share.is_some() == other.share.is_some()
            && self.backends().eq(other.backends())
            && self.split.is_empty() == other.split.is_empty()
            && self.respond == other.respond
            && (self.share_by == ShareBy::Address || has_same_percentages())
    }

    /// Returns the percentage of the requests that each backend in `split` gets. The percentages total 100, and a
    /// backend gets at least 1 unless its weight is 0.
    pub fn split_percentages(&self) -> Vec<(&str, u32)> {
        let weights = self.split.iter().filter(|(_, weight)| **weight > 0);
        let mut shares: Vec<_> = weights
            .map(|(name, weight)| (name.as_str(), u32::from(*weight), 1))
            .collect();
        // Give each further percent to the backend that is furthest below its share (the Sainte-Laguë method).
        for _ in shares.len()..100 {
            let next = shares.iter_mut().max_by(
                |(_, weight, percent), (_, other_weight, other_percent)| {
                    (*weight * (2 * *other_percent + 1)).cmp(&(*other_weight * (2 * *percent + 1)))
                },
            );
            if let Some((_, _, percent)) = next {
                *percent += 1;
            }
        }
        shares
            .into_iter()
            .map(|(name, _, percent)| (name, percent))
            .collect()
    }
}

/// A response that HAProxy sends without contacting a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FixedResponse {
    /// The status code, 200 to 599.
    pub status: u16,
    /// The body, up to 15,000 bytes.
    pub body: String,
    /// The value of the `Content-Type` header, if there is a body.
    pub content_type: String,
}

impl Default for FixedResponse {
    fn default() -> Self {
        Self {
            status: 200,
            body: String::new(),
            content_type: "text/plain; charset=utf-8".to_owned(),
        }
    }
}

impl FixedResponse {
    const INFIX: &str = ":respond:";
    const DEFAULT_ID: &str = "default";

    /// Returns the name of the HAProxy backend that sends the `default_response` of `frontend`.
    pub fn default_backend_name(frontend: &str) -> String {
        [frontend, Self::INFIX, Self::DEFAULT_ID].concat()
    }

    /// If the HAProxy backend `name` sends a fixed response, returns its frontend and whether it is the default.
    pub fn parse_backend_name(name: &str) -> Option<(&str, bool)> {
        let (frontend, id) = name.rsplit_once(Self::INFIX)?;
        let is_digest = id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_digest || id == Self::DEFAULT_ID).then_some((frontend, !is_digest))
    }
}

/// Normalizes a rule's host and path prefix for comparison.
pub(crate) fn rule_key(host: Option<&str>, path_prefix: Option<&str>) -> (Option<String>, String) {
    let host = host.map(|host| host.trim_end_matches('.').to_ascii_lowercase());
    let path = path_prefix.unwrap_or_default();
    (host, path.trim_end_matches('/').to_owned())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum HostMatch {
    Exact,
    Wildcard,
    Any,
}

/// Returns a sort key that puts the most specific rule first. Exact hosts come first, then wildcard hosts from longest
/// to shortest, and then rules without a host. Among rules for the same host, longer path prefixes come first.
pub(crate) fn specificity(host: Option<&str>, path_prefix: Option<&str>) -> impl Ord + use<> {
    let (host, path) = rule_key(host, path_prefix);
    let (host_match, wildcard_length) = match &host {
        Some(host) if host.starts_with('*') => (HostMatch::Wildcard, host.len()),
        Some(_) => (HostMatch::Exact, 0),
        None => (HostMatch::Any, 0),
    };
    (
        host_match,
        Reverse(wildcard_length),
        host,
        Reverse(path.len()),
        path,
    )
}

/// The method of splitting traffic for a route's `share` or `split`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ShareBy {
    /// Splits randomly per request.
    #[default]
    Request,
    /// Splits by client IP, so that a client consistently takes the same route.
    Address,
    /// Splits randomly per client, and keeps each client on its backend with a cookie (`http` mode only).
    Cookie,
}

impl ShareBy {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The cross-site requests in which browsers send a cookie.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SameSite {
    /// No cross-site requests.
    Strict,
    /// Only top-level navigations, such as following a link.
    #[default]
    Lax,
    /// All requests, such as those of an embedded frame. The cookie is also `Secure`, so clients need HTTPS.
    None,
}

with_conditions! {
    /// An HTTP redirect rule. All specified conditions must match; a rule without conditions matches every request.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
    #[serde(deny_unknown_fields)]
    pub struct Redirect {
        /// The scheme to redirect to. Set exactly one of `scheme`, `prefix`, `location`, `replace_prefix` and `www`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub scheme: Option<RedirectScheme>,
        /// Redirects to this prefix followed by the request path.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub prefix: Option<String>,
        /// Redirects to exactly this URL.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub location: Option<String>,
        /// Whether to add the request's query to `location`. The other targets always keep the query.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub keep_query: bool,
        /// The replacement for `path_prefix`: with `/old` and `/new`, `/old/x` redirects to `/new/x`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub replace_prefix: Option<String>,
        /// Redirects to the same URL with `www.` added to or removed from the host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub www: Option<Www>,
        /// The status code: 301, 302, 303, 307 or 308.
        #[serde(default = "Redirect::default_code")]
        pub code: u16,
    }
}

impl Redirect {
    /// The status codes that HAProxy's `redirect` directive accepts.
    pub const CODES: [u16; 5] = [301, 302, 303, 307, 308];

    fn default_code() -> u16 {
        302
    }

    /// Returns the name and the value of the field that holds a URL. `scheme` and `www` redirects have none.
    pub(super) fn url_field(&self) -> Option<(&'static str, &str)> {
        let fields = [
            ("prefix", &self.prefix),
            ("location", &self.location),
            ("replace_prefix", &self.replace_prefix),
        ];
        (fields.into_iter()).find_map(|(field, url)| Some((field, url.as_deref()?)))
    }

    /// Returns how the `Location` header is built, or `None` for a `scheme` or `www` redirect.
    pub fn target(&self) -> Option<RedirectTarget<'_>> {
        if let Some(url) = &self.location {
            return Some(match self.keep_query {
                true => RedirectTarget::WithQuery(url),
                false => RedirectTarget::Fixed(url),
            });
        }
        let (new, old) = match &self.prefix {
            Some(prefix) => (prefix, ""),
            None => (self.replace_prefix.as_ref()?, self.path_prefix.as_deref()?),
        };
        Some(RedirectTarget::WithPath {
            prefix: new.trim_end_matches('/'),
            skipped_bytes: old.trim_end_matches('/').len(),
        })
    }
}

/// The recipe for a redirect's `Location` header, shared by the renderer and the loop check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectTarget<'a> {
    Fixed(&'a str),
    /// The URL, with the request's query after its own query and before its fragment.
    WithQuery(&'a str),
    /// `prefix`, followed by the request's path and query without their first bytes. If `prefix` is empty, the result
    /// starts with exactly one slash, because `//x` would redirect to the host `x`.
    WithPath {
        prefix: &'a str,
        skipped_bytes: usize,
    },
}

/// Whether a redirect adds or removes the `www.` prefix of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Www {
    /// Redirects `example.com` to `www.example.com`.
    Add,
    /// Redirects `www.example.com` to `example.com`.
    Remove,
}

/// The target scheme of a redirect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RedirectScheme {
    /// Redirects HTTP requests to the same URL over HTTPS.
    Https,
    /// Redirects HTTPS requests to the same URL over HTTP.
    Http,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_weights_become_whole_percentages() {
        for (weights, expected) in [
            (&[70, 30, 0][..], &[70, 30][..]),
            (&[1, 1, 2], &[25, 25, 50]),
            (&[1, 65_535], &[1, 99]),
            (&[0], &[]),
        ] {
            let split = (0..)
                .map(|index| format!("b{index}"))
                .zip(weights.iter().copied());
            let route = Route {
                split: split.collect(),
                ..Route::default()
            };
            let percentages = Vec::from_iter(
                route
                    .split_percentages()
                    .into_iter()
                    .map(|(_, percent)| percent),
            );
            assert_eq!(percentages, expected);
        }
    }
}
