//! Detects a redirect that matches its own target, by following it as a browser would.
//!
//! A loop is an error, so the check reports none if the outcome is uncertain.

use std::iter::successors;
use std::sync::LazyLock;

use http::Uri;

use crate::spec::{
    Condition, Conditions, Frontend, Redirect, RedirectScheme, RedirectTarget, Route, Spec, Www,
    normalize_host,
};

/// Browsers give up after this many redirects.
const MAX_REDIRECTS: usize = 20;

/// Returns whether the redirect at `index` in `frontend` keeps redirecting a client to itself.
pub(super) fn loops(spec: &Spec, frontend: &Frontend, index: usize) -> bool {
    let redirects = frontend.redirects.get(..=index).unwrap_or_default();
    let Some((redirect, earlier)) = redirects.split_last() else {
        return false;
    };
    let follow = |request: &Request| {
        let next = request.follow(spec, frontend, redirect)?;
        let repeats = redirect.conditions().covers(&next.conditions())
            && !earlier
                .iter()
                .any(|other| next.may_leave_by(frontend, other));
        repeats.then_some(next)
    };
    Request::samples(redirect)
        .any(|first| successors(Some(first), follow).nth(MAX_REDIRECTS).is_some())
}

/// A GET request from a client without cookies.
struct Request {
    host: String,
    path: String,
}

impl Request {
    /// Returns a typical request for each host of `redirect`.
    fn samples(redirect: &Redirect) -> impl Iterator<Item = Self> {
        let path = redirect.path.clone().unwrap_or_else(|| {
            let prefix = redirect.path_prefix.as_deref().unwrap_or_default();
            let suffix = redirect.path_suffix.first().map_or("", String::as_str);
            format!("{}/any{suffix}", prefix.trim_end_matches('/'))
        });
        let hosts = redirect.host_list();
        let hosts = (hosts.iter().map(String::as_str)).chain(hosts.is_empty().then_some("*"));
        hosts.map(move |host| Self {
            host: host.replace('*', "any"),
            path: path.clone(),
        })
    }

    fn conditions(&self) -> Conditions<'_> {
        static GET: LazyLock<[String; 1]> = LazyLock::new(|| ["GET".to_owned()]);
        Conditions::from_iter([
            Condition::Host(&self.host),
            Condition::Path(&self.path),
            Condition::Methods(&*GET),
        ])
    }

    /// Returns the client's next request after `redirect`, or `None` if that request may not reach `frontend`.
    fn follow(&self, spec: &Spec, frontend: &Frontend, redirect: &Redirect) -> Option<Self> {
        let url = match redirect.target()? {
            RedirectTarget::Fixed(url) | RedirectTarget::WithQuery(url) => url.to_owned(),
            RedirectTarget::WithPath {
                prefix,
                skipped_bytes,
            } => match (prefix, self.path.get(skipped_bytes..)?) {
                ("", rest) => format!("/{}", rest.trim_start_matches('/')),
                (_, rest) => format!("{prefix}{rest}"),
            },
        };
        let url = url.split(['?', '#']).next()?;
        // Clients resolve dot segments (RFC 3986, section 5.2), which this check does not model.
        if url.split('/').any(|segment| [".", ".."].contains(&segment)) {
            return None;
        }
        let (host, path) = if url.starts_with("//") || url.split('/').next()?.contains(':') {
            let uri = returning_uri(spec, frontend, url)?;
            // A redirect without hosts does not show that the target's host points at the fleet, but a route does.
            let host = normalize_host(uri.host()?);
            let mut routed = frontend.routes.iter().flat_map(Route::host_list);
            if redirect.host_list().is_empty() && !routed.any(|other| normalize_host(other) == host)
            {
                return None;
            }
            (uri.host()?.to_owned(), uri.path().to_owned())
        } else if url.is_empty() {
            (self.host.clone(), self.path.clone())
        } else if url.starts_with('/') {
            (self.host.clone(), url.to_owned())
        } else {
            let (directory, _) = self.path.rsplit_once('/')?;
            (self.host.clone(), format!("{directory}/{url}"))
        };
        Some(Self { host, path })
    }

    /// Returns whether the `earlier` redirect may send this request elsewhere.
    fn may_leave_by(&self, frontend: &Frontend, earlier: &Redirect) -> bool {
        use Condition as C;
        let diverts = match (earlier.scheme, earlier.www) {
            // A new scheme keeps the host and the path.
            (Some(scheme), _) => !has_bind(frontend, scheme == RedirectScheme::Https, None),
            (_, Some(Www::Remove)) => self.host.to_ascii_lowercase().starts_with("www."),
            _ => true,
        };
        let may_meet = |condition| {
            matches!(
                condition,
                C::PathRegex(_)
                    | C::Headers(_)
                    | C::Query(_)
                    | C::ExceptNetworks(_)
                    | C::ExceptHeaders(_)
            ) || Conditions::from_iter([condition]).covers(&self.conditions())
        };
        diverts && earlier.conditions().iter().all(may_meet)
    }
}

/// Parses `url`, which has a host. Returns `None` unless its scheme and port lead to `frontend`.
fn returning_uri(spec: &Spec, frontend: &Frontend, url: &str) -> Option<Uri> {
    let inherited_scheme = match url.starts_with("//") {
        true if has_bind(frontend, true, None) => "https:",
        true => "http:",
        false => "",
    };
    let uri: Uri = format!("{inherited_scheme}{url}").parse().ok()?;
    let (is_tls, default_port) = match uri.scheme_str()? {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return None,
    };
    let listens = |frontend| has_bind(frontend, is_tls, uri.port_u16().or(Some(default_port)));
    // If no frontend binds the default port, NAT or a proxy forwards that port.
    let is_forwarded = uri.port().is_none() && !spec.frontends.iter().any(listens);
    let returns = listens(frontend) || (is_forwarded && has_bind(frontend, is_tls, None));
    returns.then_some(uri)
}

fn has_bind(frontend: &Frontend, is_tls: bool, port: Option<u16>) -> bool {
    let mut binds = frontend.binds.iter();
    binds.any(|bind| bind.tls.is_some() == is_tls && port.is_none_or(|port| port == bind.port))
}
