//! HAProxy's messages: from `[ALERT] (pid) : config : [file:12] : words` to findings at spec paths.

use std::path::Path;

use hafleet_model::spec::Finding;

use crate::render::{Prelude, Rendered};
use crate::text::without_comment;

/// How bad a message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// HAProxy goes on.
    Warning,
    /// It does not.
    Alert,
}

/// The messages in `text`, which HAProxy wrote about `file`, a rendering with its prelude. What cannot be tied to
/// a line keeps HAProxy's words, at the empty path.
pub(crate) fn findings(text: &str, file: &Path, rendered: &Rendered) -> Vec<(Severity, Finding)> {
    let file = file.display().to_string();
    let all = messages(text);
    let is_summary = |words: &str| {
        let words = words.trim_start_matches("config : ");
        let is_end = words.starts_with("Process ") && words.contains(" exited with code ");
        is_end
            || [
                "Error(s) found in configuration file",
                "Fatal errors found in configuration",
                "Some configuration options require full privileges",
                "Failed to initialize server(s) addr.",
            ]
            .iter()
            .any(|known| words.starts_with(known))
    };
    let (summaries, told): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, words)| is_summary(words));
    let kept = if told
        .iter()
        .any(|(severity, _)| *severity == Severity::Alert)
        || summaries.is_empty()
    {
        told
    } else {
        told.into_iter().chain(summaries).collect()
    };
    let lines: Vec<_> = rendered.body().lines().collect();
    kept.into_iter()
        .map(|(severity, words)| {
            let finding = locate(&words, &file, rendered, &lines);
            (
                severity,
                in_given(&finding.message, rendered).unwrap_or(finding),
            )
        })
        .collect()
}

/// Parts the text into messages; lines that begin with no severity belong to the message before them.
fn messages(text: &str) -> Vec<(Severity, String)> {
    let mut all: Vec<(Option<Severity>, String)> = Vec::new();
    for line in text.lines() {
        let begun = [
            ("[ALERT]", Some(Severity::Alert)),
            ("[EMERG]", Some(Severity::Alert)),
            ("[CRIT]", Some(Severity::Alert)),
            ("[WARNING]", Some(Severity::Warning)),
            ("[NOTICE]", None),
            ("[INFO]", None),
            ("[DIAG]", None),
        ]
        .into_iter()
        .find_map(|(tag, severity)| Some((severity, line.strip_prefix(tag)?)));
        match (begun, all.last_mut()) {
            (Some((severity, rest)), _) => all.push((severity, without_pid(rest).to_owned())),
            (None, Some((_, words))) if !is_closing(line) => {
                words.push('\n');
                words.push_str(line);
            }
            (None, _) => {}
        }
    }
    // Later versions than 2.6 only mention a server without an address.
    let is_told = |words: &str| words.contains("could not resolve address '");
    let all = all.into_iter().filter_map(|(severity, words)| {
        let severity = severity.or(is_told(&words).then_some(Severity::Warning));
        Some((severity?, words.trim().to_owned()))
    });
    all.collect()
}

/// What `haproxy -c` says at its end, outside of any message.
fn is_closing(line: &str) -> bool {
    line.starts_with("Warnings were found") || line.starts_with("Configuration file is valid")
}

/// `    (10819) : config : x` without the process id; 2.4 writes a date before it.
fn without_pid(rest: &str) -> &str {
    match rest.split_once(") : ") {
        Some((head, words)) if head.contains('(') => words,
        _ => rest.trim(),
    }
}

fn locate(words: &str, file: &str, rendered: &Rendered, lines: &[&str]) -> Finding {
    let named = format!("[{file}:");
    let located = words.split_once(&named).and_then(|(before, rest)| {
        let (line, after) = rest.split_once(']')?;
        Some((before, line.parse::<usize>().ok()?, after))
    });
    let Some((before, line, after)) = located else {
        let words = words.trim_start_matches("config : ");
        let path = section_named_in(words, rendered).unwrap_or_default();
        return Finding::new(path, with_own_lines(words, file, rendered));
    };
    let body_line = line.saturating_sub(Prelude::LINES);
    let origin = rendered.origin(body_line).unwrap_or_default();
    let before = before
        .trim_start_matches("config : ")
        .trim_start_matches("parsing ")
        .trim_start_matches("Parsing ");
    let after = after.trim_start_matches([' ', ':']);
    let mut message = with_own_lines(&format!("{before}{after}"), file, rendered);
    let source = lines.get(body_line.saturating_sub(1));
    if let Some(cause) = source.and_then(|source| pasted(source)) {
        message = format!("{cause} ({message})");
    }
    match (origin.as_str(), source) {
        ("haproxy_cfg", _) => message = format!("line {body_line}: {message}"),
        // A template's author knows neither the line nor its number: HAProxy read what the template became.
        ("template" | "raw", Some(source)) if body_line > 0 => {
            message = format!("{message} (in the line `{}`)", source.trim());
        }
        _ => {}
    }
    Finding::new(origin, message)
}

/// What a line that HAProxy does not take has from the page that it was copied from, if it has something.
fn pasted(line: &str) -> Option<String> {
    // Narrow and of fixed width too (Unicode, category Zs).
    const NO_BREAK: [char; 3] = ['\u{a0}', '\u{202f}', '\u{2007}'];
    if line.trim_start().starts_with("```") {
        return Some(
            "``` is a code fence from the page that the text was copied from: remove this line".to_owned(),
        );
    }
    let at = without_comment(line)
        .chars()
        .position(|c| NO_BREAK.contains(&c))?;
    Some(format!(
        "character {} is a no-break space, often copied from a web page or chat: replace it with an ordinary space",
        at + 1
    ))
}

/// `message` as a finding in a file that came with the spec, if it names a line of one: `… at line 3 of file 'a.lst'` of a list,
/// `a.lua:3: …` of a program. Where a program could not load another, that one is meant, which is named last.
fn in_given(message: &str, rendered: &Rendered) -> Option<Finding> {
    let found = rendered.file_names().filter_map(|name| {
        let (before, digits) = match message.split_once(&format!(" of file '{name}'")) {
            Some((before, _)) => before.rsplit_once(" at line ")?,
            None => message.split_once(&format!("{name}:"))?,
        };
        let end = digits.find(|c: char| !c.is_ascii_digit());
        let (line, behind) = digits.split_at(end.unwrap_or(digits.len()));
        let line: usize = line.parse().ok()?;
        let what = match behind.trim_start_matches([':', ' ']) {
            "" => before.rsplit(" : ").next()?,
            behind => behind,
        };
        let finding = Finding::new(format!("files.{name}"), format!("line {line}: {what}"));
        Some((before.len(), finding))
    });
    let last = found.max_by_key(|(at, _)| *at);
    last.map(|(_, finding)| finding)
}

/// `words` with the author's place for each line of `file` that they name, such as that of an earlier section of the same name.
fn with_own_lines(words: &str, file: &str, rendered: &Rendered) -> String {
    let named = format!("{file}:");
    let mut parts = words.split(&named);
    let mut told = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_digit());
        let (number, rest) = part.split_at(end.unwrap_or(part.len()));
        let line = number.parse::<usize>().unwrap_or_default();
        let line = line.saturating_sub(Prelude::LINES);
        told.push_str(&match rendered.origin(line).as_deref() {
            Some("haproxy_cfg") => format!("line {line}"),
            Some(path) => path.to_owned(),
            None => "a line generated by hafleet".to_owned(),
        });
        told.push_str(rest);
    }
    told
}

/// The spec path of the section that a message without a line names, such as `proxy 'web': …`.
fn section_named_in(words: &str, rendered: &Rendered) -> Option<String> {
    let (_, rest) = ["frontend '", "backend '", "proxy '", "Proxy '", "listen '"]
        .iter()
        .find_map(|lead| words.split_once(lead))?;
    let name = rest.split('\'').next()?;
    let header = rendered.body().lines().position(|line| {
        let mut found = line.split_whitespace();
        matches!(found.next(), Some("frontend" | "backend" | "listen"))
            && found.next() == Some(name)
    })?;
    rendered.origin(header + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_page_leaves_in_a_line_is_the_cause() {
        let text = "global\n\u{a0}\u{a0}maxconn 5\n```\n maxconn x # \u{a0}\n";
        let rendered = Rendered::from_text(text, "haproxy_cfg");
        let told = |line: usize| {
            let line = line + Prelude::LINES;
            let words =
                format!("[ALERT] (1) : config : parsing [/x.cfg:{line}] : unknown keyword\n");
            let found = findings(&words, Path::new("/x.cfg"), &rendered);
            found[0].1.message.clone()
        };
        assert!(
            told(2).contains("character 1 is a no-break space"),
            "{}",
            told(2)
        );
        assert!(told(2).contains("unknown keyword"));
        assert!(told(3).contains("remove this line"));
        assert!(!told(4).contains("no-break"));
    }
}
