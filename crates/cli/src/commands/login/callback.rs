//! Receives the result of the browser flow of `hafleet login`. After the user signs in, the OpenID Connect provider
//! redirects the browser to this loopback listener, with an authorization code in the URL (RFC 8252, section 7.3).

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, Uri};
use hafleet_identity::oidc::excerpt;
use hafleet_identity::{ConnectionLimits, HttpIncoming};
use oauth2::url::{Host, Url, form_urlencoded};
use oauth2::{AuthorizationCode, CsrfToken, RedirectUrl};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::failure::{Exit, Failure};

/// The delay before the CLI exits after a denied sign-in, so that the browser can still receive its response.
const RESPONSE_DELAY: Duration = Duration::from_millis(200);

type Parameters = HashMap<String, String>;

/// A listener for the response to one authorization request.
pub(super) struct Callback {
    /// The provider's `redirect_uri`, with the port that was bound.
    pub url: RedirectUrl,
    /// The random value that distinguishes the provider's redirect from any other request.
    pub state: CsrfToken,
    redirects: mpsc::Receiver<Parameters>,
    stop: CancellationToken,
}

impl Callback {
    /// Listens on the address in `redirect_uri`. Uses a free port if the URI has no port.
    pub(super) async fn listen(redirect_uri: &str) -> Result<Self, Failure> {
        let (mut url, ip) = parse_loopback_url(redirect_uri).ok_or_else(|| {
            let uri = excerpt(redirect_uri);
            Failure::invalid(format_args!(
                "redirect_uri {uri} is not an HTTP URL on loopback"
            ))
        })?;
        let (listeners, port) = bind(&url, ip).await.map_err(|error| {
            let remedy = "stop the program that uses the port, such as another `hafleet login`, or pass --device";
            Failure::new(Exit::Failed, format_args!("cannot listen on {url}: {error}; {remedy}"))
        })?;
        // Providers compare the redirect URI as text, and parsing it into `url` may have added a trailing slash.
        // Therefore keep the original text if it has a port. Otherwise the URI must be rebuilt with the bound port.
        let url = match url.port() {
            Some(_) => RedirectUrl::new(redirect_uri.to_owned()).map_err(Failure::invalid)?,
            None => {
                // `set_port` fails only for a URL without a host, and this URL has a host.
                let _ = url.set_port(Some(port));
                RedirectUrl::from_url(url)
            }
        };

        let state = CsrfToken::new_random();
        let stop = CancellationToken::new();
        let (sender, redirects) = mpsc::channel(1);
        let router = router(state.secret().clone(), sender);
        for listener in listeners {
            let tls_credentials = None;
            let uid_lookup = None;
            let connections = HttpIncoming::listen(
                listener,
                tls_credentials,
                ConnectionLimits::default(),
                uid_lookup,
            );
            let connections = connections.map_err(Failure::invalid)?;
            tokio::spawn(hafleet_api::http::serve(
                connections,
                router.clone(),
                stop.clone(),
            ));
        }
        Ok(Self {
            url,
            state,
            redirects,
            stop,
        })
    }

    /// Waits for the provider's redirect, and returns its authorization code.
    pub(super) async fn receive_code(&mut self) -> Result<AuthorizationCode, Failure> {
        let mut parameters = self.redirects.recv().await.unwrap_or_default();
        if let Some(code) = parameters.remove("code") {
            return Ok(AuthorizationCode::new(code));
        }
        tokio::time::sleep(RESPONSE_DELAY).await;
        let reason = ["error", "error_description"].map(|name| parameters.remove(name));
        let reason: Vec<_> = reason.into_iter().flatten().collect();
        let reason = excerpt(&reason.join(": "));
        Err(Failure::new(
            Exit::Failed,
            format_args!("the provider denied the sign-in: {reason}"),
        ))
    }
}

impl Drop for Callback {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Listens on `ip`, at the port of `url` or else at a free port. Returns the listeners and the port. For `localhost`,
/// also listens on `::1`, because browsers try that address first.
async fn bind(url: &Url, ip: IpAddr) -> io::Result<(Vec<TcpListener>, u16)> {
    let listener = TcpListener::bind((ip, url.port().unwrap_or(0))).await?;
    let port = listener.local_addr()?.port();
    let mut listeners = vec![listener];
    if url.domain().is_some() {
        match TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // Any other error means that this machine has no IPv6.
            result => listeners.extend(result.ok()),
        }
    }
    Ok((listeners, port))
}

fn parse_loopback_url(text: &str) -> Option<(Url, IpAddr)> {
    let url = Url::parse(text).ok().filter(|url| url.scheme() == "http")?;
    let ip: IpAddr = match url.host()? {
        Host::Domain("localhost") => Ipv4Addr::LOCALHOST.into(),
        Host::Domain(_) => return None,
        Host::Ipv4(ip) => ip.into(),
        Host::Ipv6(ip) => ip.into(),
    };
    ip.is_loopback().then_some((url, ip))
}

/// Returns a router that recognises the provider's redirect by its `state` parameter, and sends that request's query
/// parameters to `redirects`. Any other request, such as one for a favicon, is rejected without ending the sign-in.
fn router(state: String, redirects: mpsc::Sender<Parameters>) -> Router {
    Router::new().fallback(async move |uri: Uri| {
        let query = uri.query().unwrap_or_default();
        let parameters: Parameters = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        if parameters.get("state") != Some(&state) {
            let text = "This page does not belong to the current sign-in. Open the URL that `hafleet login` printed.";
            return (StatusCode::BAD_REQUEST, text);
        }
        // Only the first redirect counts.
        let _ = redirects.try_send(parameters);
        (StatusCode::OK, "You can close this tab. `hafleet login` shows the result in your terminal.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_uri_must_be_on_loopback() {
        for uri in [
            "http://localhost:8400",
            "http://127.0.0.1/a",
            "http://[::1]/",
        ] {
            assert!(parse_loopback_url(uri).is_some(), "{uri}");
        }
        for uri in [
            "http://0.0.0.0/",
            "http://localhost.test/",
            "https://127.0.0.1/",
            "",
        ] {
            assert!(parse_loopback_url(uri).is_none(), "{uri}");
        }
    }
}
