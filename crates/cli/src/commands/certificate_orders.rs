//! Shows and triggers the renewal of ACME certificates, for `hafleet certificate list` and `renew`.
//!
//! An *order* ([`v1::CertificateOrder`]) is the renewal state of one certificate. `order.name` is the certificate's
//! name, `order.names` are its domains, and `order.issuers` are the ACME CAs to try, in order.

use std::collections::BTreeMap;

use hafleet_api::convert::parse_timestamp_secs;
use hafleet_api::v1;
use jiff::Timestamp;

use super::certificate_format::{abbreviate_names, format_domains, format_expiry, format_used_by};
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};

/// Fetches the status of all ACME orders. Returns an empty list if the call fails.
pub(super) async fn list(client: &mut Client) -> Vec<v1::CertificateOrder> {
    let request = client.request(v1::ListCertificateOrdersRequest {});
    match client.admin.list_certificate_orders(request).await {
        Ok(list) => list.into_inner().orders,
        Err(status) => {
            let error = status.message();
            print::note(&format!("renewal status is unavailable: {error}"));
            Vec::new()
        }
    }
}

/// Renews certificates immediately, even if they are not due.
pub(super) async fn renew(
    message: v1::OrderCertificateRequest,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let revoke = message.revoke;
    let request = client.request(message);
    let response = into_message(client.admin.order_certificate(request).await)?;
    printer.print(&response, |response| {
        format_renewal_result(response, revoke)
    })
}

fn format_renewal_result(response: &v1::OrderCertificateResponse, revoke: bool) -> String {
    let ordered = match response.ordered.as_slice() {
        [] => "the spec has no ACME certificates".to_owned(),
        names => format!(
            "ordered: {}. Check progress with `hafleet certificate list`",
            names.join(", ")
        ),
    };
    let revoked = match revoke {
        true => {
            "\nThe current certificates will be revoked once they are replaced, and remembered ones once they serve no name"
        }
        false => "",
    };
    let unrevoked = match response.unrevoked.as_slice() {
        [] => String::new(),
        names => format!(
            "\nnot revoked, because the fleet did not order the current certificate: {}. Request revocation from its CA",
            names.join(", ")
        ),
    };
    // `others` are the certificates that were uploaded manually.
    let not_ordered = match response.others.as_slice() {
        [] => String::new(),
        names => format!(
            "\nnot ordered, because they are not in the spec's `certificates`: {}. Replace them \
             with `hafleet certificate put`",
            names.join(", ")
        ),
    };
    format!("{ordered}{revoked}{unrevoked}{not_ordered}")
}

pub(super) fn table(list: &v1::ListCertificatesResponse) -> String {
    let orders = list.orders.iter().map(|order| (order.name.as_str(), order));
    let mut orders_by_name: BTreeMap<_, _> = orders.collect();
    let now = Timestamp::now();
    let problem_lines: String = list.orders.iter().map(format_problems).collect();
    let mut rows = Vec::new();
    for info in &list.certificates {
        let order = orders_by_name.remove(info.name.as_str());
        rows.push(certificate_row(info, order, now));
    }
    // The remaining orders have no certificate yet.
    for order in orders_by_name.into_values() {
        rows.push(unissued_row(order, now));
    }
    // Sort by the text of the first cell, which is the name.
    rows.sort_by(|left, right| left[0].0.cmp(&right[0].0));
    let table = print::table(&["name", "domains", "expires", "renewal", "used by"], rows);
    match problem_lines.is_empty() {
        true => table,
        false => format!("{table}\n{problem_lines}"),
    }
}

fn certificate_row(
    info: &v1::CertificateInfo,
    order: Option<&v1::CertificateOrder>,
    now: Timestamp,
) -> Vec<(String, Tone)> {
    let (domains, expires) = match &info.certificate {
        Some(certificate) => (format_domains(certificate), format_expiry(certificate, now)),
        None => ("-".to_owned(), (info.error.clone(), Tone::Bad)),
    };
    let renewal = order.map_or_else(|| plain("manual"), |order| format_renewal(order, now));
    vec![
        plain(&info.name),
        plain(domains),
        expires,
        renewal,
        plain(format_used_by(&info.used_by)),
    ]
}

fn unissued_row(order: &v1::CertificateOrder, now: Timestamp) -> Vec<(String, Tone)> {
    vec![
        plain(&order.name),
        plain(abbreviate_names(&order.names)),
        ("not issued yet".to_owned(), Tone::Warning),
        format_renewal(order, now),
        plain(format_used_by(&order.used_by)),
    ]
}

/// Formats the lines about `order` that are printed below the table, because they are too long for a table cell.
fn format_problems(order: &v1::CertificateOrder) -> String {
    let name = &order.name;
    let next_attempt = parse_timestamp_secs(order.next_attempt);
    let retry = next_attempt.map_or_else(String::new, |next_attempt| {
        format!(". Next attempt: {next_attempt}")
    });
    let mut lines = Vec::new();
    if !order.problem.is_empty() {
        lines.push(format!("\n{name}: {}{retry}", order.problem));
    }
    if !order.explanation_url.is_empty() {
        lines.push(format!(
            "\n{name}: the CA explains the renewal date at {}",
            order.explanation_url
        ));
    }
    if !order.unrevoked.is_empty() {
        lines.push(format!(
            "\n{name}: a certificate with a possibly compromised key is not revoked yet: {}",
            order.unrevoked
        ));
    }
    lines.concat()
}

/// Formats the `renewal` column: the next renewal date and the CA, or the status of a renewal that is already due.
fn format_renewal(order: &v1::CertificateOrder, now: Timestamp) -> (String, Tone) {
    if order.is_waiting {
        return ("waiting, see below".to_owned(), Tone::Warning);
    }
    if !order.problem.is_empty() && !order.is_running {
        return ("failing, see below".to_owned(), Tone::Bad);
    }
    let due = parse_timestamp_secs(order.due);
    let ca = order.issuers.first().map_or("", String::as_str);
    match due.filter(|due| *due > now) {
        Some(due) => {
            let due = due.to_string();
            let day = due.split('T').next().unwrap_or_default();
            plain(format!("{day}, {ca}"))
        }
        // The renewal is due, or the certificate has never been issued.
        None => plain(format!("in progress, {ca}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_manual_scheduled_and_waiting_renewals() {
        let order = |name: &str, problem: &str| v1::CertificateOrder {
            name: name.to_owned(),
            names: vec![format!("{name}.example")],
            issuers: vec!["letsencrypt".to_owned()],
            problem: problem.to_owned(),
            due: Some(pbjson_types::Timestamp {
                seconds: 4_000_000_000,
                nanos: 0,
            }),
            ..Default::default()
        };
        let info = |name: &str| v1::CertificateInfo {
            name: name.to_owned(),
            certificate: Some(v1::TrafficCertificate::default()),
            ..Default::default()
        };
        let table = table(&v1::ListCertificatesResponse {
            certificates: vec![info("old.pem"), info("shop")],
            orders: vec![
                order("shop", ""),
                v1::CertificateOrder {
                    is_waiting: true,
                    used_by: vec!["web".to_owned()],
                    ..order("new", "new.example has no address")
                },
            ],
            ..Default::default()
        });
        let lines: Vec<_> = table.lines().map(str::trim).collect();
        let line = |name: &str| lines.iter().find(|line| line.starts_with(name));
        assert!(
            line("old.pem").is_some_and(|line| line.contains("manual")),
            "{table}"
        );
        assert!(
            line("shop").is_some_and(|line| line.contains("2096-10-02, letsencrypt")),
            "{table}"
        );
        // The trailing space in "new " selects the table row, not the problem line that starts with "new:".
        let new = line("new ").copied().unwrap_or_default();
        assert!(
            new.contains("not issued yet")
                && new.contains("waiting, see below")
                && new.ends_with("web"),
            "{table}"
        );
        assert!(
            table.ends_with("\n\nnew: new.example has no address"),
            "{table}"
        );
    }
}
