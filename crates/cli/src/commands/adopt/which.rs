//! Which HAProxy is meant, and how it is called.

use hafleet_haproxy::serving::{Serving, Starter};

use super::args::AdoptArgs;
use crate::failure::{Exit, Failure};

/// The one that is meant. Those whose program is not root's are told of, and left alone.
pub(super) fn choose(
    found: Vec<Serving>,
    args: &AdoptArgs,
    remarks: &mut Vec<String>,
) -> Result<Serving, Failure> {
    let is_meant = |one: &Serving| {
        let is_unit = |unit: &String| {
            let unit = unit.strip_suffix(".service").unwrap_or(unit);
            matches!(&one.starter, Starter::Unit(own) if own.strip_suffix(".service") == Some(unit))
        };
        args.unit.as_ref().is_none_or(is_unit)
            && args
                .pid
                .is_none_or(|pid| [one.process.pid, one.worker.pid].contains(&pid))
    };
    let (own, others): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|one| one.starter == Starter::Agent);
    let mut meant: Vec<_> = others.into_iter().filter(is_meant).collect();
    // Nothing of a container is run here.
    meant.retain(|one| match one.program() {
        Err(error) if one.inside.is_none() => {
            remarks.push(format!(
                "{} was skipped: {error}. To adopt it, install its binary in a directory that only \
                 root can write to, such as /usr/local/sbin.",
                name_of(one)
            ));
            false
        }
        _ => true,
    });
    if meant.is_empty() && !remarks.is_empty() {
        return Err(Failure::new(Exit::Refused, remarks.join("\n")));
    }
    match (meant.pop(), meant.len(), own.is_empty()) {
        (Some(one), 0, _) => Ok(one),
        (Some(last), _, _) => {
            let all = meant.iter().chain([&last]).map(|one| {
                let pid = one.process.pid;
                format!("\n  --pid {pid}: {}{}", name_of(one), on_ports(one))
            });
            Err(Failure::invalid(format_args!(
                "more than one HAProxy is running; select one with --unit or --pid:{}",
                all.collect::<String>()
            )))
        }
        (None, _, _) if args.unit.is_some() || args.pid.is_some() => Err(Failure::invalid(
            "no running HAProxy matches --unit or --pid; run `hafleet adopt --dry-run` without them \
             to see what is running",
        )),
        (None, _, false) => Err(Failure::invalid(
            "nothing to adopt: hafleet already manages this machine's HAProxy",
        )),
        (None, _, true) => Err(Failure::invalid(
            "no HAProxy is running. Start your existing HAProxy (`systemctl start haproxy`) and \
             retry. If you have none, hafleet starts its own once the fleet has a spec",
        )),
    }
}

/// Such as `haproxy.service`.
pub(super) fn name_of(serving: &Serving) -> String {
    match &serving.starter {
        Starter::Unit(unit) => unit.clone(),
        Starter::Container(Some(id)) => format!("Container {id}"),
        Starter::Container(None) => "A container".to_owned(),
        Starter::Agent => "hafleet's HAProxy".to_owned(),
        Starter::Unknown => format!("HAProxy (process {})", serving.process.pid),
    }
}

/// Such as ` on ports 80 and 443`.
pub(super) fn on_ports(serving: &Serving) -> String {
    let ports: Vec<_> = serving.ports().iter().map(u16::to_string).collect();
    match ports.as_slice() {
        [] => " without listening ports".to_owned(),
        [port] => format!(" on port {port}"),
        ports => format!(" on ports {}", listed(ports)),
    }
}

/// Such as `a, b and c`.
pub(super) fn listed(words: &[String]) -> String {
    match words.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}
