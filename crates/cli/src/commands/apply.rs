//! `hafleet apply` and `hafleet rollback`: writes, and the wait until every node runs them.

use hafleet_api::failure::findings;
use hafleet_api::v1;
use hafleet_model::Revision;
use hafleet_model::spec::Finding;
use tonic::Status;

use super::following::Following;
use super::rollout::waves;
use super::{explain, losses, rollout};
use crate::args::ApplyArgs;
use crate::client::{self, Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::{Target, WriteArgs};
use crate::print::{self, Printer};
use crate::question;
use crate::spec_file::SpecFile;

/// Makes the spec of a file the fleet's. Where a haproxy.cfg takes the place of a spec, nobody else's write may come between.
pub(crate) async fn apply(
    args: &ApplyArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut file = SpecFile::read(&args.files)?;
    let mut loaded = file.load()?;
    let files = file.contents(&loaded)?;
    let mut client = Client::connect(target).await?;
    let replaced = file.keep_names(&mut client).await?;
    if replaced.is_some() {
        loaded = file.load()?;
    }
    let has_waves = loaded.spec.rollout.is_some();
    if !args.write.consent.yes {
        let harm = losses::of_spec(&mut client, |_| loaded.spec).await;
        args.write.consent.ask(harm, printer)?;
    }
    let expected = args.write.expect.map(|revision| revision.to_string());
    if args.trial.is_wanted() {
        let expected = expected.or(replaced).unwrap_or_default();
        return rollout::start(client, (&file, files), expected, args, printer).await;
    }
    let following = Following::prepare(&mut client, &args.write).await?;
    let mut request = v1::ApplySpecRequest {
        spec: file.text.clone(),
        expected_revision: expected.or(replaced).unwrap_or_default(),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
        spent: client::spent(),
        files,
        without_tests: args.without_tests,
        ..v1::ApplySpecRequest::default()
    };
    args.waves.add_to(&mut request, &args.write);
    let seen = following.as_ref().filter(|_| !args.waves.overwrite);
    let seen = seen.map(|following| following.seen_revision.as_str());
    let written = waves::apply_in_turn(&mut client, request, seen, args.write.wait).await;
    let written = written.map_err(|status| refused(&file, &status))?;
    warn(&written.warnings, &file);
    if written.rollout.is_some() {
        return waves::finish(&mut client, &written, &args.write, printer).await;
    }
    waves::recommend(has_waves, &written);
    finish(client, &written, &args.write, following, printer).await
}

/// Why `file` was not applied, and the way past its tests if it was for one of them.
pub(super) fn refused(file: &SpecFile, status: &Status) -> Failure {
    past_tests(file.refused(status), status)
}

/// `failure`, which `status` means, with the way past the tests of the spec if it was for one of them.
pub(super) fn past_tests(failure: Failure, status: &Status) -> Failure {
    let is_test = |finding: &Finding| finding.path.starts_with("tests[");
    match findings(status).iter().any(is_test) {
        true => Failure::new(
            failure.exit,
            format_args!("{failure}\npass --without-tests to apply it anyway"),
        ),
        false => failure,
    }
}

/// Makes an earlier revision the newest again.
pub(crate) async fn rollback(
    revision: Option<Revision>,
    write: &WriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    if revision.is_none()
        && let Some(canary) = rollout::before_last_wave(&mut client).await?
    {
        return abort_only(&mut client, &canary, write, printer).await;
    }
    let (revision, offer) = match revision {
        Some(revision) => (revision.to_string(), None),
        None => {
            let (revision, offer) = before_newest(&mut client).await?;
            (revision, Some(offer))
        }
    };
    agree(&mut client, &revision, offer, write, printer).await?;
    let following = Following::prepare(&mut client, write).await?;
    let request = client.request(v1::RollbackSpecRequest {
        revision,
        expected_revision: write
            .expect
            .map(|revision| revision.to_string())
            .unwrap_or_default(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
        spent: client::spent(),
    });
    let written = answer(client.admin.rollback_spec(request).await)?;
    for warning in &written.warnings {
        print::note(&format!("{} (warning)", Finding::from(warning.clone())));
    }
    finish(client, &written, write, following, printer).await
}

/// Aborts `canary` and leaves the fleet's spec alone: the change to undo has not become a revision yet.
async fn abort_only(
    client: &mut Client,
    canary: &v1::Rollout,
    write: &WriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let author = canary.provenance.clone().unwrap_or_default().author;
    if !write.consent.yes {
        if !printer.can_ask() {
            return Err(Failure::invalid(format_args!(
                "a rollout by {author} is in progress. Abort it with --yes or `hafleet rollout \
                 abort`, or specify the revision to restore"
            )));
        }
        question::confirm(&format!("Abort the rollout by {author}?"))?;
    }
    let request = client.request(v1::GetSpecRequest::default());
    let current = answer(client.admin.get_spec(request).await)?.revision;
    let revision = current.clone().unwrap_or_default().revision;
    if let Some(expected) = write.expect.filter(|one| one.to_string() != revision) {
        let message = format!("the current revision is {revision}, not {expected}");
        return Err(Failure::new(Exit::Refused, message));
    }
    let request = client.request(v1::AbortRolloutRequest {
        expected_digest: canary.digest.clone(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let aborted = answer(client.admin.abort_rollout(request).await)?;
    let written = v1::WriteSpecResponse {
        revision: current,
        stored_by: aborted.stored_by,
        known_nodes: aborted.known_nodes,
        committed: aborted.committed,
        unchanged: true,
        ..v1::WriteSpecResponse::default()
    };
    printer.answer(&written, |_| {
        format!("aborted the rollout by {author}; the fleet stays at revision {revision}")
    })?;
    if let Some(wait) = write.wait {
        rollout::wait_for_rollback(client, canary, wait).await?;
    }
    committed(&written, write)
}

/// Asks where nobody has named the revision, since after a rollback the one before may be the bad one, and where clients lose
/// something.
async fn agree(
    client: &mut Client,
    revision: &str,
    offer: Option<String>,
    write: &WriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    if write.consent.yes {
        return Ok(());
    }
    let after = losses::spec_at(client, revision).await;
    let harm = match after {
        Some(after) => losses::of_spec(client, |_| after).await,
        None => None,
    };
    let Some(offer) = offer else {
        return write.consent.ask(harm, printer);
    };
    if !printer.can_ask() {
        return Err(Failure::invalid(format_args!(
            "specify a revision: {offer}. To restore it: hafleet rollback {revision}"
        )));
    }
    print::note(&offer);
    harm.iter().for_each(|harm| print::note(harm));
    question::confirm(&format!("Roll back to {revision}?"))
}

/// The revision before the newest, and what it is.
async fn before_newest(client: &mut Client) -> Result<(String, String), Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let newest = answer(client.admin.get_spec(request).await)?;
    let newest = newest.revision.unwrap_or_default();
    if newest.parent.is_empty() {
        return Err(Failure::invalid(format_args!(
            "cannot roll back: {} is the first revision",
            newest.revision
        )));
    }
    let request = client.request(v1::GetSpecRequest {
        revision: newest.parent.clone(),
    });
    let before = answer(client.admin.get_spec(request).await)?;
    let before = before.revision.unwrap_or_default();
    let comment = match before.comment.as_str() {
        "" => String::new(),
        comment => format!(": {}", print::within_line(comment)),
    };
    let offer = format!(
        "the revision before {} is {}, by {}{comment}",
        newest.revision, before.revision, before.author
    );
    Ok((before.revision, offer))
}

/// Tells `warnings` of what `file` says.
pub(super) fn warn(warnings: &[v1::Finding], file: &SpecFile) {
    for warning in warnings {
        let warning = Finding::from(warning.clone());
        print::note(&format!("{} (warning)", file.told(&warning)));
    }
}

/// Says what was written, and waits for the nodes if that is wanted.
pub(crate) async fn finish(
    mut client: Client,
    written: &v1::WriteSpecResponse,
    write: &WriteArgs,
    following: Option<Following>,
    printer: Printer,
) -> Result<(), Failure> {
    printer.answer(written, for_people)?;
    if let Some(following) = following {
        let watched = following.watch(&mut client, written, write).await;
        if write.explain {
            let revision = written.revision.clone().unwrap_or_default().revision;
            explain::show(&mut client, &revision, printer).await?;
        }
        let is_bad = |failure: &Failure| failure.exit == Exit::Failed;
        if watched.as_ref().is_err_and(is_bad) {
            // The fleet may already have rolled it back.
            let revision = written.revision.clone().unwrap_or_default();
            waves::wait_for_guard(&mut client, &revision, tokio::time::Instant::now()).await?;
        }
        match watched {
            Err(failure) if write.rollback_on_failure && is_bad(&failure) => {
                return Err(go_back(&mut client, written, failure).await);
            }
            Err(failure) if is_bad(&failure) => return Err(with_way_back(&failure, written)),
            watched => watched?,
        }
    }
    committed(written, write)
}

fn committed(written: &v1::WriteSpecResponse, write: &WriteArgs) -> Result<(), Failure> {
    if written.committed {
        return Ok(());
    }
    Failure::not_committed(
        written.stored_by.len(),
        written.known_nodes,
        write.force_without_majority,
    )
}

/// With the command that goes back to the revision before `written`.
fn with_way_back(failure: &Failure, written: &v1::WriteSpecResponse) -> Failure {
    let parent = written
        .revision
        .as_ref()
        .map_or("", |info| info.parent.as_str());
    let way = match (written.unchanged, parent) {
        (true, _) | (_, "") => String::new(),
        (false, parent) => format!("\nto roll back: hafleet rollback {parent} --wait 30s"),
    };
    Failure::new(failure.exit, format!("{failure}{way}"))
}

/// Makes the revision before `written` the newest again, unless somebody has written another one since.
async fn go_back(
    client: &mut Client,
    written: &v1::WriteSpecResponse,
    failure: Failure,
) -> Failure {
    let bad = written.revision.clone().unwrap_or_default();
    if written.unchanged || bad.parent.is_empty() {
        return Failure::new(
            failure.exit,
            format!("{failure}\nthere is no earlier revision to roll back to"),
        );
    }
    let request = client.request(v1::RollbackSpecRequest {
        revision: bad.parent.clone(),
        expected_revision: bad.revision.clone(),
        comment: format!("roll back failed revision {}", bad.revision),
        force_without_majority: false,
        spent: None,
    });
    let outcome = match answer(client.admin.rollback_spec(request).await) {
        Ok(back) => {
            let back = back.revision.unwrap_or_default().revision;
            format!("rolled back to {}, as revision {back}", bad.parent)
        }
        Err(error) => format!("could not roll back to {}: {error}", bad.parent),
    };
    Failure::new(failure.exit, format!("{failure}\n{outcome}"))
}

fn for_people(written: &v1::WriteSpecResponse) -> String {
    let revision = written.revision.clone().unwrap_or_default().revision;
    if written.unchanged {
        return format!("revision {revision} already matches this spec; nothing was written");
    }
    format!(
        "revision {revision} stored by {} of {} nodes: {}",
        written.stored_by.len(),
        written.known_nodes,
        written.stored_by.join(", ")
    )
}
