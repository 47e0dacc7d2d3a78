//! Converts the Kubernetes client's errors to messages for users. Viewers can read these messages, so the messages
//! never quote text that may contain credentials: a kubeconfig, or the standard output of a credential plugin.

use hafleet_aws::cause::format_error_chain;
use hafleet_discovery::SourceError;
use hafleet_kit::escape_control;
use kube::Error;
use kube::client::AuthError;
use kube::config::KubeconfigError;

/// The maximum length of a quotation from an error response or from a credential plugin's standard error.
const MAX_QUOTED_CHARS: usize = 300;

pub(crate) fn denied(cluster: &str, reason: String) -> SourceError {
    let what = format!("cluster {cluster}");
    SourceError::Denied { what, reason }
}

pub(crate) fn unreachable(cluster: &str, reason: String) -> SourceError {
    SourceError::unreachable(format!("cluster {cluster}"), reason)
}

/// Classifies a failed request. `collection` names the requested objects, such as `services in namespace shop`.
pub(crate) fn classify(cluster: &str, collection: &str, error: &Error) -> SourceError {
    let (what, reason) = (format!("cluster {cluster}"), describe(error));
    match error {
        Error::Api(status) => match status.code {
            401 => denied(
                cluster,
                format!("the credentials are invalid or expired: renew the kubeconfig ({reason})"),
            ),
            403 => denied(
                cluster,
                format!("grant list and watch on {collection} ({reason})"),
            ),
            429 => SourceError::Throttled { what, reason },
            410 | 500.. => SourceError::ServerError { what, reason },
            _ => SourceError::malformed(what, format!("cannot read {collection} ({reason})")),
        },
        Error::Auth(_) => denied(cluster, reason),
        Error::SerdeError(_) | Error::FromUtf8(_) => SourceError::malformed(what, reason),
        _ => unreachable(cluster, reason),
    }
}

pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::Api(status) => format!("{}: {}", status.code, quote(&status.message)),
        Error::Auth(error) => describe_auth(error),
        // If a legacy `auth-provider` fails to refresh a token, `kube` wraps the `AuthError` in `Error::Service`.
        Error::Service(error) => match error.downcast_ref() {
            Some(error) => describe_auth(error),
            None => format_error_chain(&**error),
        },
        // rustls reports this cause as an invalid private key, and only in its message.
        Error::RustlsTls(error) if error.to_string().contains("UnsupportedCertVersion") => {
            "the client certificate is X.509 v1, which is not supported: use a token, or reissue the certificate as v3".to_owned()
        }
        _ => format_error_chain(error),
    }
}

fn describe_auth(error: &AuthError) -> String {
    match error {
        AuthError::AuthExecRun { cmd, out } => {
            let stderr = quote(&String::from_utf8_lossy(&out.stderr));
            format!(
                "the credential plugin {cmd} failed ({}): {stderr}",
                out.status
            )
        }
        _ => format_error_chain(error),
    }
}

pub(crate) fn describe_kubeconfig(error: KubeconfigError) -> String {
    match error {
        KubeconfigError::Parse(_) => {
            "it is not a valid kubeconfig: check it with `kubectl config view`".to_owned()
        }
        other => format_error_chain(&other),
    }
}

pub(crate) fn quote(text: &str) -> String {
    let start: String = text.trim().chars().take(MAX_QUOTED_CHARS).collect();
    escape_control(&start, &[]).into_owned()
}
