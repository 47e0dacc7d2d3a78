//! What a frontend does with requests before the rules of its author: issuers of certificates are answered, and blocked clients
//! refused. Who is blocked stands in a map that changes while HAProxy runs, beside the configuration and not as a part of it.

use hafleet_model::spec::{Frontend, Mode};

use super::acme;
use super::lines::Lines;
use crate::text::plain_words;

/// The file of the map of blocked networks, each of which leads to itself. It is in the directory of the maps, also where no line
/// names it.
pub const BLOCKS: &str = "blocks.map";

/// A line that looks a client up among the blocked.
macro_rules! looked_up {
    ($before:literal, $after:literal) => {
        concat!(
            $before,
            " \"src,map_ip('${HAFLEET_MAPS}/blocks.map')\"",
            $after
        )
    };
}

/// The line that refuses blocked clients, for frontends in the author's own words: in mode http, and in mode tcp.
pub const REFUSAL_OF_BLOCKED: [&str; 2] = [
    looked_up!("http-request deny if {", " -m found }"),
    looked_up!("tcp-request session reject if {", " -m found }"),
];

/// The table in which a frontend counts the requests and connections that it has refused, each under its network.
const TABLE: &str = "stick-table type string len 64 size 10k expire 24d store conn_cnt";

/// What counts them, in mode http and in mode tcp: by a counter that no raw line uses.
const COUNTING: [(&str, [&str; 2]); 3] = [
    (
        "sc2",
        [
            looked_up!("http-request track-sc2", ""),
            looked_up!("tcp-request session track-sc2", ""),
        ],
    ),
    (
        "sc1",
        [
            looked_up!("http-request track-sc1", ""),
            looked_up!("tcp-request session track-sc1", ""),
        ],
    ),
    (
        "sc0",
        [
            looked_up!("http-request track-sc0", ""),
            looked_up!("tcp-request session track-sc0", ""),
        ],
    ),
];

/// Whether `line` is about blocked clients, and so means nothing to others.
pub(crate) fn is_about_blocks(line: &str) -> bool {
    let line = line.trim();
    line == TABLE || line.contains("/blocks.map')")
}

/// Writes the `raw` lines of `frontend`, which stands at `path`, with the early rules before the first rule among them. What stands
/// before that is nothing that decides on requests, or HAProxy looks at it earlier in any case, and warns where it stands later.
/// Returns whether the frontend counts what it refuses.
pub(super) fn raw(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    answers_issuers: bool,
) -> bool {
    let raw = &frontend.raw;
    let has = |word: &str| raw.iter().any(|text| text.contains(word));
    let counting = COUNTING.iter().find(|(counter, _)| !has(counter));
    let counting = counting.filter(|_| !has("stick-table"));
    if counting.is_some() {
        lines.line(path, TABLE).end();
    }
    let mut rules = Vec::new();
    if answers_issuers && frontend.mode == Mode::Http {
        rules.extend(acme::ANSWER_TO_ISSUERS);
    }
    let of_mode = usize::from(frontend.mode == Mode::Tcp);
    rules.extend(counting.map(|(_, count)| count[of_mode]));
    rules.push(REFUSAL_OF_BLOCKED[of_mode]);
    let write = |lines: &mut Lines| {
        for rule in &rules {
            lines.line(path, rule).end();
        }
    };
    let first = first_rule(raw, frontend.mode);
    for (index, text) in raw.iter().enumerate() {
        let origin = format!("{path}.raw[{index}]");
        match first {
            Some((at, offset)) if at == index => {
                let (before, after) = text.split_at(offset);
                lines.verbatim(&origin, "    ", before);
                write(lines);
                lines.verbatim(&origin, "    ", after);
            }
            _ => lines.verbatim(&origin, "    ", text),
        }
    }
    if first.is_none() {
        write(lines);
    }
    counting.is_some()
}

/// Where the first rule of `raw` begins, or the condition (`.if`) around it: in which text, and at which byte.
fn first_rule(raw: &[String], mode: Mode) -> Option<(usize, usize)> {
    let (mut depth, mut outermost) = (0_usize, None);
    for (index, text) in raw.iter().enumerate() {
        let mut offset = 0;
        for line in text.split_inclusive('\n') {
            let at = (index, offset);
            offset += line.len();
            match (plain_words(line).as_slice(), mode) {
                ([".if", ..], _) => {
                    outermost = outermost.filter(|_| depth > 0).or(Some(at));
                    depth += 1;
                }
                ([".endif", ..], _) => depth = depth.saturating_sub(1),
                (["http-request" | "redirect" | "use_backend", ..], _)
                | (["tcp-request", "session" | "content", ..], Mode::Tcp) => {
                    return outermost.filter(|_| depth > 0).or(Some(at));
                }
                _ => {}
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::prelude::MAPS;
    use super::*;

    #[test]
    fn the_lines_name_the_map() {
        let file = format!("${{{MAPS}}}/{BLOCKS}");
        let counting = COUNTING.iter().flat_map(|(_, lines)| lines);
        for line in counting.chain(&REFUSAL_OF_BLOCKED) {
            assert!(line.contains(&file) && is_about_blocks(line), "{line}");
        }
    }

    #[test]
    fn the_early_rules_come_before_what_decides() {
        let place = |raw: &[&str], mode| {
            let raw: Vec<_> = raw.iter().map(ToString::to_string).collect();
            let (index, offset) = first_rule(&raw, mode)?;
            Some(raw[index][offset..].to_owned())
        };
        let in_http = |raw: &[&str]| place(raw, Mode::Http);
        assert_eq!(
            in_http(&["acl a src 192.0.2.1", "tcp-request content accept"]),
            None
        );
        let mixed = [
            "acl a src 192.0.2.1\n  tcp-request content reject if a\n  redirect prefix /x\nacl b always_true",
        ];
        let rest = "  redirect prefix /x\nacl b always_true";
        assert_eq!(in_http(&mixed).as_deref(), Some(rest));
        let conditional = [
            ".if defined(A)\noption httplog\n.endif\n.if defined(B)\n.if defined(C)",
            "http-request deny\n.endif\n.endif",
        ];
        let rest = ".if defined(B)\n.if defined(C)";
        assert_eq!(in_http(&conditional).as_deref(), Some(rest));
        let connections = ["tcp-request connection accept\ntcp-request content accept"];
        let rest = "tcp-request content accept";
        assert_eq!(place(&connections, Mode::Tcp).as_deref(), Some(rest));
    }
}
