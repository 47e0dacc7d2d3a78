//! Selects the running HAProxy that `hafleet adopt` takes over, and formats its name and ports.

use hafleet_haproxy::instances::{HaproxyInstance, Supervisor};

use super::args::AdoptArgs;
use crate::failure::{Exit, Failure};

/// Selects the one HAProxy that matches `--unit` and `--pid`. Skips any process whose binary a non-root user can
/// modify, and adds the reason to `remarks`.
pub(super) fn select(
    running: Vec<HaproxyInstance>,
    args: &AdoptArgs,
    remarks: &mut Vec<String>,
) -> Result<HaproxyInstance, Failure> {
    let (managed, unmanaged): (Vec<_>, Vec<_>) = running
        .into_iter()
        .partition(|haproxy| haproxy.supervisor == Supervisor::Agent);
    let mut candidates: Vec<_> = unmanaged
        .into_iter()
        .filter(|haproxy| matches_args(haproxy, args))
        .collect();

    // `executable()` fails if a non-root user can modify the binary, because `hafleet adopt` runs the binary as root.
    // Containers are exempt, because their binary is never executed on the host.
    candidates.retain(|haproxy| match haproxy.executable() {
        Err(error) if haproxy.container.is_none() => {
            remarks.push(format!(
                "{} was skipped: {error}. To adopt it, install its binary in a directory that only \
                 root can write to, such as /usr/local/sbin.",
                display_name(haproxy)
            ));
            false
        }
        _ => true,
    });
    if candidates.is_empty() && !remarks.is_empty() {
        return Err(Failure::new(Exit::Refused, remarks.join("\n")));
    }

    if candidates.len() > 1 {
        return Err(ambiguous_match_error(&candidates));
    }
    match candidates.pop() {
        Some(haproxy) => Ok(haproxy),
        None if args.unit.is_some() || args.pid.is_some() => Err(Failure::invalid(
            "no running HAProxy matches --unit or --pid; run `hafleet adopt --dry-run` without them \
             to see what is running",
        )),
        None if !managed.is_empty() => Err(Failure::invalid(
            "nothing to adopt: hafleet already manages this machine's HAProxy",
        )),
        None => Err(Failure::invalid(
            "no HAProxy is running. Start your existing HAProxy (`systemctl start haproxy`) and \
             retry. If you have none, hafleet starts its own once the fleet has a spec",
        )),
    }
}

fn matches_args(haproxy: &HaproxyInstance, args: &AdoptArgs) -> bool {
    let is_unit = |unit: &String| {
        let unit = unit.strip_suffix(".service").unwrap_or(unit);
        match &haproxy.supervisor {
            Supervisor::Unit(name) => name.strip_suffix(".service") == Some(unit),
            _ => false,
        }
    };
    let is_pid = |pid: u32| [haproxy.process.pid, haproxy.worker.pid].contains(&pid);
    args.unit.as_ref().is_none_or(is_unit) && args.pid.is_none_or(is_pid)
}

fn ambiguous_match_error(candidates: &[HaproxyInstance]) -> Failure {
    let choices = candidates.iter().map(|haproxy| {
        let pid = haproxy.process.pid;
        format!(
            "\n  --pid {pid}: {}{}",
            display_name(haproxy),
            format_ports(haproxy)
        )
    });
    Failure::invalid(format_args!(
        "more than one HAProxy is running; select one with --unit or --pid:{}",
        choices.collect::<String>()
    ))
}

/// Returns a display name such as `haproxy.service`.
pub(super) fn display_name(haproxy: &HaproxyInstance) -> String {
    match &haproxy.supervisor {
        Supervisor::Unit(unit) => unit.clone(),
        Supervisor::Container(Some(id)) => format!("Container {id}"),
        Supervisor::Container(None) => "A container".to_owned(),
        Supervisor::Agent => "hafleet's HAProxy".to_owned(),
        Supervisor::Unknown => format!("HAProxy (process {})", haproxy.process.pid),
    }
}

/// Formats the listening ports as a sentence suffix, such as ` on ports 80 and 443`.
pub(super) fn format_ports(haproxy: &HaproxyInstance) -> String {
    let ports: Vec<_> = haproxy.ports().iter().map(u16::to_string).collect();
    match ports.as_slice() {
        [] => " without listening ports".to_owned(),
        [port] => format!(" on port {port}"),
        ports => format!(" on ports {}", join_with_and(ports)),
    }
}

/// Joins `items` as in `a, b and c`.
pub(super) fn join_with_and(items: &[String]) -> String {
    match items.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}
