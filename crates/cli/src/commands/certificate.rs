//! `hafleet certificate put|list|show|remove`: the certificates that clients of the load balancers are shown.

use std::path::{Path, PathBuf};

use hafleet_api::v1;
use hafleet_identity::Bundle;
use hafleet_identity::bundle::pem_of;
use hafleet_model::ending::is_near;
use hafleet_model::secrets::{CertificateName, MAX_PEM_BYTES};
use jiff::Timestamp;

use super::{
    certificate_issuers as issuers, certificate_orders as orders, read_at_most, read_bytes, secrets,
};
use crate::args::CertificateCommand;
use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::{SmallWriteArgs, Target};
use crate::print::{self, Printer, Tone, plain};

/// More than any password has.
const MAX_PASSWORD_BYTES: usize = 4096;

/// Does one of the `certificate` commands.
pub(crate) async fn run(
    command: CertificateCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        CertificateCommand::RotateKey { write } => {
            secrets::rotate_key(&write, target, printer).await
        }
        CertificateCommand::Put {
            name,
            files,
            password_file,
            allow_expired,
            consent,
            write,
        } => {
            let bundle = read(&files, password_file.as_deref())?;
            let message = v1::PutCertificateRequest {
                name: name.to_string(),
                pem: bundle.pem().expose().to_owned(),
                allow_expired,
                comment: write.comment.clone(),
                force_without_majority: write.force_without_majority,
            };
            let mut client = Client::connect(target).await?;
            if !consent.yes {
                consent.ask(replacement(&mut client, &name, &bundle).await?, printer)?;
            }
            let request = client.request(message);
            let written = answer(client.admin.put_certificate(request).await)?;
            for warning in &written.warnings {
                print::note(&format!("{name}: warning: {warning}"));
            }
            finish(&written, &name, &write, printer)
        }
        CertificateCommand::Remove {
            name,
            force,
            consent,
            write,
        } => {
            let mut client = Client::connect(target).await?;
            if !consent.yes {
                consent.ask(removal(&mut client, &name).await, printer)?;
            }
            let request = client.request(v1::RemoveCertificateRequest {
                name: name.to_string(),
                force,
                comment: write.comment.clone(),
                force_without_majority: write.force_without_majority,
            });
            let written = answer(client.admin.remove_certificate(request).await)?;
            finish(&written, &name, &write, printer)
        }
        CertificateCommand::List => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::ListCertificatesRequest {});
            let mut list = answer(client.admin.list_certificates(request).await)?;
            list.orders = orders::list(&mut client).await;
            printer.answer(&list, list_for_people)
        }
        CertificateCommand::Issuer(command) => issuers::run(command, target, printer).await,
        CertificateCommand::Renew { name, all, revoke } => {
            let request = v1::OrderCertificateRequest {
                name: name.map(|name| name.to_string()).unwrap_or_default(),
                all,
                revoke,
            };
            orders::renew(request, target, printer).await
        }
        CertificateCommand::Show { name } => {
            let mut client = Client::connect(target).await?;
            let info = get(&mut client, &name).await?;
            printer.answer(&info, show_for_people)
        }
    }
}

/// For which names `bundle` is no good that takes the place of the certificate `name`; none where it keeps all, or nothing uses it.
async fn replacement(
    client: &mut Client,
    name: &CertificateName,
    bundle: &Bundle,
) -> Result<Option<String>, Failure> {
    let request = client.request(v1::GetCertificateRequest {
        name: name.to_string(),
    });
    let info = match client.admin.get_certificate(request).await {
        Err(status) if status.code() == tonic::Code::NotFound => return Ok(None),
        result => answer(result)?,
    };
    let names = info.certificate.unwrap_or_default().names;
    let lost = not_covered(names, &bundle.leaf().names);
    let is_harm = !(lost.is_empty() || info.used_by.is_empty());
    Ok(is_harm.then(|| {
        let (lost, users) = (print::named(&lost), print::named(&info.used_by));
        format!("{name} will no longer cover {lost}, but is used by {users}")
    }))
}

/// Those of `names` that a certificate for `covering` is not good for.
fn not_covered(mut names: Vec<String>, covering: &[String]) -> Vec<String> {
    names.retain(|name| {
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        !(covering.contains(name) || wildcard.is_some_and(|name| covering.contains(&name)))
    });
    names
}

/// What is lost with a certificate.
async fn removal(client: &mut Client, name: &CertificateName) -> String {
    let used_by = get(client, name).await.map(|info| info.used_by);
    let used_by = used_by.unwrap_or_default();
    let users = match used_by.is_empty() {
        true => String::new(),
        false => format!("; it is used by {}", print::named(&used_by)),
    };
    format!("{name} and its private key will be permanently deleted{users}")
}

async fn get(client: &mut Client, name: &CertificateName) -> Result<v1::CertificateInfo, Failure> {
    let name = name.to_string();
    let request = client.request(v1::GetCertificateRequest { name });
    answer(client.admin.get_certificate(request).await)
}

/// The texts of `files`, put in order here already, so that a key leaves this machine only with its certificate.
fn read(files: &[PathBuf], password_file: Option<&Path>) -> Result<Bundle, Failure> {
    let password = password_file.map(|file| read_at_most(file, MAX_PASSWORD_BYTES));
    let password = password.transpose()?;
    let password = password
        .as_deref()
        .map(|text| text.lines().next().unwrap_or_default());
    let text = |file: &PathBuf| {
        pem_of(read_bytes(file, MAX_PEM_BYTES)?, password)
            .map_err(|error| Failure::invalid(format_args!("{}: {error}", file.display())))
    };
    let texts = files.iter().map(text).collect::<Result<Vec<_>, _>>()?;
    let bundle = Bundle::read(texts.iter().map(String::as_str)).map_err(|error| {
        let names: Vec<_> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        Failure::invalid(format_args!("{}: {error}", names.join(", ")))
    })?;
    for words in bundle.left_out() {
        print::note(&words);
    }
    Ok(bundle)
}

fn finish(
    written: &v1::WriteCertificateResponse,
    name: &CertificateName,
    write: &SmallWriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    printer.answer(written, |written| write_for_people(written, name))?;
    if written.committed {
        return Ok(());
    }
    Failure::not_committed(
        written.stored_by.len(),
        written.known_nodes,
        write.force_without_majority,
    )
}

fn write_for_people(written: &v1::WriteCertificateResponse, name: &CertificateName) -> String {
    if written.unchanged {
        return format!("{name} already matches this certificate; nothing was written");
    }
    format!(
        "{name}: stored by {} of {} nodes: {}",
        written.stored_by.len(),
        written.known_nodes,
        written.stored_by.join(", ")
    )
}

fn list_for_people(list: &v1::ListCertificatesResponse) -> String {
    let certificates = certificates_for_people(list);
    let lost = list.conflicts.iter().map(|info| {
        let (revision, author, comment) = (&info.revision, &info.author, &info.comment);
        format!("\nlost in a write conflict and must be repeated: {revision} by {author}: {comment}")
    });
    format!("{certificates}{}", lost.collect::<String>())
}

fn certificates_for_people(list: &v1::ListCertificatesResponse) -> String {
    if !list.orders.is_empty() {
        return orders::table(list);
    }
    if list.certificates.is_empty() {
        return "the fleet has no certificates; add `certificates` to the spec to enable ACME, or \
             upload one with `hafleet certificate put NAME FILE…`"
            .to_owned();
    }
    let header = ["name", "domains", "expires", "sha-256", "used by"];
    print::table(&header, list.certificates.iter().map(row).collect())
}

fn row(info: &v1::CertificateInfo) -> Vec<(String, Tone)> {
    let used_by = users(info);
    let Some(certificate) = &info.certificate else {
        let unread = (info.error.clone(), Tone::Bad);
        return vec![
            plain(&info.name),
            unread,
            plain("-"),
            plain("-"),
            plain(used_by),
        ];
    };
    let sha256: String = certificate.sha256.chars().take(16).collect();
    vec![
        plain(&info.name),
        plain(names(certificate)),
        expiry(certificate, Timestamp::now()),
        plain(sha256),
        plain(used_by),
    ]
}

/// What uses it.
pub(super) fn users(info: &v1::CertificateInfo) -> String {
    match info.used_by.as_slice() {
        [] => "-".to_owned(),
        users => users.join(", "),
    }
}

/// Its alternative names, as far as they fit into a table; its subject when it has none.
pub(super) fn names(certificate: &v1::TrafficCertificate) -> String {
    match certificate.names.as_slice() {
        [] => certificate.subject.clone(),
        names => few(names),
    }
}

/// `names`, as far as they fit into a table.
pub(super) fn few(names: &[String]) -> String {
    match names {
        [first, second, _, rest @ ..] if !rest.is_empty() => {
            format!("{first}, {second} and {} more", rest.len() + 1)
        }
        few => few.join(", "),
    }
}

/// The day of its end, and how far that is.
pub(super) fn expiry(certificate: &v1::TrafficCertificate, now: Timestamp) -> (String, Tone) {
    let Some(end) = &certificate.not_after else {
        return plain("-");
    };
    let text = time(certificate.not_after.as_ref());
    let day = text.split('T').next().unwrap_or_default();
    let begin = certificate
        .not_before
        .as_ref()
        .map_or(0, |begin| begin.seconds);
    let now = now.as_second();
    let (left, is_near) = (end.seconds - now, is_near(begin, end.seconds, now));
    match left.div_euclid(86_400) {
        days if days < 0 => (format!("{day} (expired)"), Tone::Bad),
        days if is_near => (format!("{day} ({days} days)"), Tone::Warning),
        days => (format!("{day} ({days} days)"), Tone::Plain),
    }
}

fn time(at: Option<&pbjson_types::Timestamp>) -> String {
    let at = at.and_then(|at| Timestamp::from_second(at.seconds).ok());
    at.map_or_else(|| "-".to_owned(), |at| at.to_string())
}

fn show_for_people(info: &v1::CertificateInfo) -> String {
    let used_by = match info.used_by.as_slice() {
        [] => "none".to_owned(),
        users => users.join(", "),
    };
    let mut lines = vec![
        format!("name        {}", info.name),
        format!("used by     {used_by}"),
    ];
    match &info.certificate {
        Some(certificate) => lines.extend(certificate_lines(certificate)),
        None => lines.push(format!("unreadable  {}", info.error)),
    }
    for (number, signer) in info.chain.iter().enumerate() {
        lines.push(String::new());
        lines.push(format!(
            "chain       {} of {}",
            number + 1,
            info.chain.len()
        ));
        lines.extend(certificate_lines(signer));
    }
    lines.join("\n")
}

fn certificate_lines(certificate: &v1::TrafficCertificate) -> Vec<String> {
    let (expiry, _) = expiry(certificate, Timestamp::now());
    let mut lines = vec![format!("subject     {}", certificate.subject)];
    if !certificate.names.is_empty() {
        lines.push(format!("names       {}", certificate.names.join(", ")));
    }
    lines.extend([
        format!("issuer      {}", certificate.issuer),
        format!(
            "valid       {} to {}",
            time(certificate.not_before.as_ref()),
            time(certificate.not_after.as_ref())
        ),
        format!("expires     {expiry}"),
        format!("key         {}", certificate.key),
        format!("serial      {}", certificate.serial),
        format!("sha-256     {}", certificate.sha256),
    ]);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_shown_by_how_near_it_is() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let tone = |days: i64| {
            let certificate = v1::TrafficCertificate {
                not_after: Some(pbjson_types::Timestamp {
                    seconds: now.as_second() + days * 86_400,
                    nanos: 0,
                }),
                ..Default::default()
            };
            expiry(&certificate, now)
        };
        assert_eq!(tone(-1).1, Tone::Bad);
        assert_eq!(tone(20).1, Tone::Warning);
        assert_eq!(tone(90), ("2027-04-15 (90 days)".to_owned(), Tone::Plain));
    }

    #[test]
    fn a_name_is_covered_by_itself_and_by_a_wildcard() {
        let names = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let before = names("example.com www.example.com a.b.example.com 192.0.2.1");
        let lost = not_covered(before, &names("*.example.com 192.0.2.1"));
        assert_eq!(lost, ["example.com", "a.b.example.com"]);
    }

    #[test]
    fn many_names_are_counted() {
        let names = |count: usize| {
            let certificate = v1::TrafficCertificate {
                subject: "CN=x".into(),
                names: (0..count).map(|number| number.to_string()).collect(),
                ..Default::default()
            };
            super::names(&certificate)
        };
        assert_eq!(names(0), "CN=x");
        assert_eq!(names(3), "0, 1, 2");
        assert_eq!(names(5), "0, 1 and 3 more");
    }
}
