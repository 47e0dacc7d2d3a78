//! Splits a `listen` section into a `frontend` and a `backend`, because a spec has no `listen` sections.
//!
//! The backend keeps the section's name, so that servers keep their paths. Rules move to the frontend.

use super::ImportNote;
use super::words::{has_variable, is_listed, mentions};
use crate::text::{Section, keyword, plain_words};

/// The keywords of rules that belong in the frontend.
const RULES: &str =
    "acl http-after-response http-request http-response monitor redirect tcp-request use_backend";

/// Parts of the sample fetches, log-format aliases and actions that depend on the proxy in which a rule runs.
const PROXY_DEPENDENT: &str = "fe_ be_ srv_ nbsrv queue connslots set-timeout %f %b .SECTION";

/// The sections in which a line is valid (Configuration Manual, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Frontend,
    Backend,
    Both,
}

/// The keywords of each side. Those that follow `option` or `timeout` are listed without that word.
const KEYWORDS: [(Side, &str); 3] = [
    (
        Side::Frontend,
        "backlog bind capture client client-fin client-hs clitcpka contstats declare default_backend dontlog-normal \
         dontlognull error-log-format filter http-ignore-probes httplog httpslog idle-close-on-response log-format \
         log-format-sd log-separate-errors logasap maxconn monitor-uri rate-limit socket-stats tcp-smart-accept \
         tcplog unique-id-format unique-id-header",
    ),
    (
        Side::Backend,
        "abortonclose allbackups balance check checkcache connect cookie default-server external-check force-persist \
         forwarded fullconn hash-balance-factor hash-type http-check http-pretend-keepalive http-reuse \
         http-send-name-header httpchk ignore-persist ldap-check load-server-state-from-file log-health-checks \
         mysql-check persist pgsql-check prefer-last-server queue redis-check redispatch retries retry-on server \
         server-fin server-template smtpchk source srvtcpka ssl-hello-chk stick stick-table tcp-check tcp-response \
         tcp-smart-connect tunnel use-server",
    ),
    (
        Side::Both,
        "compression description disabled enabled errorfile errorfiles errorloc errorloc302 errorloc303 forwardfor \
         http-buffer-request http-error http-keep-alive http-no-delay http-request http-server-close httpclose \
         independent-streams log log-tag mode nolinger originalto splice-auto splice-request splice-response stats \
         tarpit tcpka",
    ),
];

/// The text that splitting adds. It is created in advance, because a [`Section`] only borrows its text.
pub(super) struct AddedText {
    frontend_name: String,
    default_backend_line: String,
}

impl AddedText {
    pub(super) fn new(section: &Section<'_>) -> Self {
        let name = section.name().unwrap_or_default();
        Self {
            frontend_name: format!("{name}-frontend"),
            default_backend_line: format!("default_backend {name}"),
        }
    }
}

/// Returns the sections that replace `listen`, which is one of the file's `sections` and inherits from `defaults`.
/// Fails with the reason if they might behave differently.
pub(super) fn split<'t>(
    listen: &Section<'t>,
    defaults: Option<&Section<'_>>,
    sections: &[Section<'_>],
    added: &'t AddedText,
    notes: &mut Vec<ImportNote>,
) -> Result<Vec<Section<'t>>, String> {
    let name = listen.name().ok_or("it has no name")?;
    if !has_line(listen, "bind") {
        return Err("it has no `bind`: make it a `backend`".to_owned());
    }
    let mut other_lines = sections.iter().flat_map(|section| &section.lines);
    if let Some((index, _)) = other_lines.find(|(_, line)| may_need_both_sides(line, name)) {
        return Err(format!("line {} may refer to it", index + 1));
    }

    let sides = line_sides(listen)?;
    let half = |kind, name, side| {
        let lines = listen.lines.iter().zip(&sides);
        let lines = lines.filter(|(_, line_side)| [side, Side::Both].contains(line_side));
        let from_clause = listen.header.iter().skip(2).copied();
        Section {
            header: [kind, name].into_iter().chain(from_clause).collect(),
            line: listen.line,
            lines: lines.map(|(line, _)| *line).collect(),
        }
    };
    // A section such as a statistics page needs no backend.
    if !sides.contains(&Side::Backend) {
        return Ok(vec![half("frontend", name, Side::Frontend)]);
    }
    if has_line(listen, "default_backend")
        || defaults.is_some_and(|defaults| has_line(defaults, "default_backend"))
    {
        return Err("it has both servers and a `default_backend`".to_owned());
    }
    let frontend_name = added.frontend_name.as_str();
    if sections
        .iter()
        .any(|other| other.name() == Some(frontend_name))
    {
        return Err(format!("the name {frontend_name} is taken"));
    }
    let mut frontend = half("frontend", frontend_name, Side::Frontend);
    frontend
        .lines
        .push((listen.line, &added.default_backend_line));
    let message = format!(
        "split into backend {name} and frontend {frontend_name}, which logs and statistics will show"
    );
    notes.push(ImportNote::new(listen, &message));
    Ok(vec![frontend, half("backend", name, Side::Backend)])
}

/// Returns the side of each line of `listen`.
fn line_sides(listen: &Section<'_>) -> Result<Vec<Side>, String> {
    let has_stick_table = has_line(listen, "stick-table");
    let has_tarpit_timeout = (listen.lines.iter())
        .any(|(_, line)| plain_words(line).starts_with(&["timeout", "tarpit"]));
    let backend_has_condition = listen.lines.iter().any(|(_, line)| {
        let words = plain_words(line);
        !is_listed(RULES, keyword(line)) && (words.contains(&"if") || words.contains(&"unless"))
    });
    let mut sides = Vec::new();
    // Go backwards, because a comment belongs to the line below it.
    for (_, line) in listen.lines.iter().rev() {
        let words = plain_words(line);
        let side = match words[..] {
            [] => sides.last().copied().unwrap_or(Side::Frontend),
            [rule, ..] if is_listed(RULES, rule) => {
                let depends_on_proxy = |word: &&str| {
                    let mut parts = PROXY_DEPENDENT.split(' ');
                    parts.any(|part| word.contains(part))
                };
                if let Some(word) = words.iter().copied().find(depends_on_proxy) {
                    return Err(format!("`{word}` may mean something else in a frontend"));
                }
                match words[..] {
                    ["http-request", "tarpit", ..] if !has_tarpit_timeout => {
                        return Err("`tarpit` needs `timeout tarpit` in a frontend".to_owned());
                    }
                    ["http-request", "auth", ..] if !words.contains(&"realm") => {
                        return Err("`auth` without a `realm` uses the section's name".to_owned());
                    }
                    _ => {}
                }
                if has_stick_table {
                    return Err("its rules may use its `stick-table`".to_owned());
                }
                match rule == "acl" && backend_has_condition {
                    true => Side::Both,
                    false => Side::Frontend,
                }
            }
            ["no", "option", name, ..] | ["no" | "option" | "timeout", name, ..] | [name, ..] => {
                let entry = KEYWORDS.iter().find(|(_, names)| is_listed(names, name));
                let (side, _) = entry.ok_or_else(|| {
                    format!("`{name}` cannot be assigned to a frontend or a backend")
                })?;
                *side
            }
        };
        sides.push(side);
    }
    sides.reverse();
    Ok(sides)
}

/// Returns whether `line` may rely on the proxy `name` being both a frontend and a backend. For example, requests that
/// another frontend sends to a `listen` section pass through that section's rules.
fn may_need_both_sides(line: &str, name: &str) -> bool {
    match plain_words(line)[..] {
        ["use_backend" | "default_backend", target, ..] => {
            target == name || target.contains('%') || has_variable(target)
        }
        ["stats", "scope", scope] => scope == name || scope == ".",
        // A backend's rule can test the name of the frontend.
        [rule, ..] if is_listed(RULES, rule) && line.contains("%f") => true,
        _ => {
            mentions(line, "fe_name")
                || (line.contains("fe_") && line.contains(&format!("({name})")))
        }
    }
}

fn has_line(section: &Section<'_>, name: &str) -> bool {
    section.lines.iter().any(|(_, line)| keyword(line) == name)
}
