//! The certificates that clients see.

use hafleet_api::v1;
use hafleet_model::ending::is_near;
use jiff::Timestamp;
use maud::{Markup, html};

use crate::fleet::Refused;
use crate::page::{Parts, View};
use crate::words;

/// How the ids of problems begin that are about certificates of the traffic.
const ABOUT: &str = "certificate-";

/// How far a certificate is from its end.
enum Left {
    /// So many seconds, and that is no worry.
    Long(u64),
    /// So many seconds.
    Short(u64),
    Nothing,
}

impl Left {
    fn of(item: &v1::CertificateInfo, now: i64) -> Option<Self> {
        let certificate = item.certificate.as_ref()?;
        let end = certificate.not_after.as_ref()?.seconds;
        let begin = certificate
            .not_before
            .as_ref()
            .map_or(i64::MIN, |at| at.seconds);
        let left = end.saturating_sub(now);
        Some(match is_near(begin, end, now) {
            _ if left <= 0 => Self::Nothing,
            true => Self::Short(left.unsigned_abs()),
            false => Self::Long(left.unsigned_abs()),
        })
    }
}

pub(crate) async fn page(view: &View<'_>, parts: &mut Parts) -> Result<(String, Markup), Refused> {
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin
            .list_certificates(v1::ListCertificatesRequest {})
            .await
    };
    let answer = view.session.fleet.ask(list).await?;
    let status = &view.seen.status;
    let now = Timestamp::now().as_second();
    let end = |item: &v1::CertificateInfo| item.certificate.as_ref()?.not_after;
    let kept = answer.certificates.into_iter().map(|item| (item, false));
    let files = answer.files.into_iter().map(|item| (item, true));
    let mut all: Vec<_> = kept.chain(files).collect();
    all.sort_by_key(|(item, _)| end(item).map(|end| end.seconds));
    // The same judgement as everywhere: what clients are shown, on all load balancers.
    let problems = status.problems.iter();
    let problems: Vec<_> = problems
        .filter(|problem| problem.id.starts_with(ABOUT))
        .map(|problem| problem.sentence.as_str())
        .collect();
    let words = match (all.len(), problems.as_slice()) {
        (0, []) => "No certificates".to_owned(),
        (some, []) => format!(
            "{}; none in use expires soon",
            words::some(some, "certificate")
        ),
        (_, problems) => problems.join(". "),
    };
    let rows = html! {
        tbody #certificates {
            @for (item, is_file) in &all {
                @let certificate = item.certificate.clone().unwrap_or_default();
                tr {
                    th scope="row" { (item.name) }
                    td.less { (words::names(certificate.names.iter().map(String::as_str))) }
                    td {
                        @if !item.error.is_empty() { span.state.is-warn { "unreadable" } " " (item.error) }
                        @match Left::of(item, now) {
                            Some(Left::Nothing) => { span.state.is-bad { "expired" } }
                            Some(Left::Short(left)) => { span.state.is-warn { "in " (words::span(left)) } }
                            Some(Left::Long(left)) => { "in " (words::span(left)) }
                            None => {}
                        }
                        " " (words::time(certificate.not_after.as_ref()))
                    }
                    td.less {
                        @if *is_file { "HAProxy on " (status.node_id) span.quiet { ", from a local file" } }
                        @else if item.used_by.is_empty() { span.quiet { "unused" } }
                        @else { (words::names(item.used_by.iter().map(String::as_str))) }
                    }
                    td.minor { code { (certificate.sha256.chars().take(16).collect::<String>()) } }
                }
            }
        }
    };
    let heads = [
        ("Name", ""),
        ("Domains", "less"),
        ("Expires", ""),
        ("Used by", "less"),
        ("SHA-256", "minor"),
    ];
    let hint = html! { "replace an uploaded certificate with " code { "hafleet certificate put FILE" } };
    let body = html! {
        (parts.live("summary", super::title(&words, &[hint])))
        (super::table("certificates", &heads, &parts.live("certificates", rows)))
    };
    Ok(("Certificates".to_owned(), body))
}
