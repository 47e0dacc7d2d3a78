//! What of a spec, of HAProxy's own text and of an agent's file may leave the fleet.
//!
//! What is known to be no secret is kept, and all else is left out: a line that nobody thought of here tells its first word. What
//! was left out at places that are made for secrets is then taken out of all other texts too, since HAProxy repeats words that it
//! refuses.

use std::collections::BTreeSet;

use aho_corasick::{AhoCorasick, MatchKind};
use hafleet_haproxy::text::{begins_section, split};
use hafleet_model::spec;
use serde_json::Value;
use toml_edit::{DocumentMut, Item, TableLike};

/// What stands in the place of something.
const LEFT_OUT: &str = "(redacted)";

/// Mappings of a spec with texts of somebody's choice: passwords, headers, variables.
const CHOSEN: [&str; 9] = [
    "users",
    "set",
    "add",
    "headers",
    "query",
    "response_headers",
    "error_pages",
    "files",
    "vars",
];

/// Keys of a spec whose text is HAProxy's.
const HAPROXY: [&str; 3] = ["raw", "template", "haproxy_cfg"];

/// Lines of HAProxy that say nothing secret, by their first word.
const PLAIN: [&str; 34] = [
    "accepted_payload_size",
    "backlog",
    "balance",
    "bind",
    "capture",
    "chroot",
    "close-spread-time",
    "compression",
    "cpu-map",
    "daemon",
    "default_backend",
    "disabled",
    "enabled",
    "fullconn",
    "grace",
    "group",
    "hard-stop-after",
    "hash-type",
    "hold",
    "log",
    "master-worker",
    "maxconn",
    "mode",
    "nameserver",
    "nbthread",
    "parse-resolv-conf",
    "peer",
    "resolve_retries",
    "retries",
    "retry-on",
    "server-state-base",
    "source",
    "stick-table",
    "timeout",
];

/// Lines of which the second word says what they do, or names something.
const NAMED: [&str; 21] = [
    "acl",
    "cookie",
    "errorfile",
    "filter",
    "http-after-response",
    "http-check",
    "http-error",
    "http-request",
    "http-response",
    "monitor",
    "no",
    "option",
    "redirect",
    "stats",
    "stick",
    "tcp-check",
    "tcp-request",
    "tcp-response",
    "use-server",
    "use_backend",
    "user",
];

/// Lines that name a server and its address.
const SERVERS: [&str; 2] = ["server", "server-template"];

/// Words of HAProxy behind which secrets stand.
const BEFORE_SECRETS: [&str; 14] = [
    "add-header",
    "auth",
    "body",
    "cluster-secret",
    "dynamic-cookie-key",
    "hdr",
    "insecure-password",
    "password",
    "presetenv",
    "replace-header",
    "send",
    "set-header",
    "setenv",
    "str",
];

/// Behind these HAProxy repeats what it refuses, which may be in no spec. What follows in the line is left out.
const BEFORE_REPEATED: [&str; 9] = [
    "unmatched quote",
    "(in the line `",
    "found '",
    "got '",
    "near '",
    "-header ",
    "password ",
    "auth ",
    "str(",
];

/// Shorter words are in too many others.
const SHORTEST: usize = 6;

/// What was left out, and is looked for elsewhere.
#[derive(Debug, Default)]
pub(super) struct Secrets(BTreeSet<String>);

impl Secrets {
    /// A spec as YAML, without comments.
    ///
    /// # Errors
    /// When it is none.
    pub(super) fn spec(&mut self, text: &str) -> Result<String, String> {
        let loaded = spec::load(text).map_err(|_| "this version of hafleet cannot parse the spec".to_owned())?;
        let mut value = serde_json::to_value(&loaded.spec).map_err(|error| error.to_string())?;
        self.clear(&mut value);
        serde_saphyr::to_string(&value).map_err(|error| error.to_string())
    }

    fn clear(&mut self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    match field {
                        Value::Object(_) if CHOSEN.contains(&name.as_str()) => {
                            self.leave_out(field);
                        }
                        Value::String(text) if HAPROXY.contains(&name.as_str()) => {
                            let lines = text.lines();
                            let lines = lines.map(|line| self.line(line, name == "template"));
                            *text = lines.collect::<Vec<_>>().join("\n");
                        }
                        Value::Array(lines) if HAPROXY.contains(&name.as_str()) => {
                            for line in lines {
                                *line = self.haproxy(line.as_str().unwrap_or_default()).into();
                            }
                        }
                        _ => self.clear(field),
                    }
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.clear(item)),
            Value::String(text) => *text = self.place(text),
            _ => {}
        }
    }

    /// Every value in `value`; names stay.
    fn leave_out(&mut self, value: &mut Value) {
        match value {
            Value::Object(fields) => fields.values_mut().for_each(|field| self.leave_out(field)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.leave_out(item)),
            Value::Null => {}
            other => {
                if let Value::String(text) = other {
                    self.note(text);
                }
                *other = LEFT_OUT.into();
            }
        }
    }

    /// A path or an address without what it says of its caller: `https://USER:PASSWORD@HOST/PATH?KEY=VALUE`.
    fn place(&mut self, text: &str) -> String {
        let (place, query) = text.split_once('?').unwrap_or((text, ""));
        let (scheme, rest) = place.split_once("://").unwrap_or(("", place));
        let host = rest.split('/').next().unwrap_or_default();
        let login = host.rsplit_once('@').map_or("", |(login, _)| login);
        self.note(query);
        self.note(login);
        let mut kept = place.to_owned();
        if !scheme.is_empty() && !login.is_empty() {
            kept = kept.replacen(login, LEFT_OUT, 1);
        }
        match query {
            "" => kept,
            _ => format!("{kept}?{LEFT_OUT}"),
        }
    }

    /// Lines of a configuration that HAProxy has read.
    pub(super) fn haproxy(&mut self, text: &str) -> String {
        let lines = text.lines().map(|line| self.line(line, false));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// A line. In a template it may go on with what the one before began, and then its first word is anything.
    fn line(&mut self, line: &str, is_template: bool) -> String {
        let words = split(line);
        let Some(first) = words.first().map(String::as_str) else {
            return String::new();
        };
        let is_plain =
            begins_section(first) || PLAIN.contains(&first) || first.starts_with("tune.");
        let kept = match first {
            _ if is_plain => words.len(),
            _ if SERVERS.contains(&first) => 3,
            _ if NAMED.contains(&first) => 2,
            _ => usize::from(!is_template),
        };
        let is_before = |word: &String| {
            let word = word.split('(').next().unwrap_or_default();
            // That of a check by HTTP has a path, and headers behind `hdr`.
            BEFORE_SECRETS.contains(&word) && (word != "send" || first != "http-check")
        };
        if let Some(place) = words.iter().position(is_before) {
            words
                .iter()
                .skip(place + 1)
                .for_each(|word| self.note(word));
        }
        let indent: String = line.chars().take_while(|c| c.is_whitespace()).collect();
        let mut shown: Vec<_> = words
            .iter()
            .take(kept)
            .map(|word| self.place(word))
            .collect();
        if kept < words.len() {
            shown.push(LEFT_OUT.to_owned());
        }
        format!("{indent}{}", shown.join(" "))
    }

    /// An agent's file without comments. Where `is_valid`, it has no keys but the agent's own, which name files in place of secrets;
    /// otherwise nobody knows what a value is.
    ///
    /// # Errors
    /// When it is no TOML.
    pub(super) fn agent_file(&mut self, text: &str, is_valid: bool) -> Result<String, String> {
        let file: DocumentMut = text
            .parse()
            .map_err(|_| "invalid TOML; run `hafleet agent --check` for details".to_owned())?;
        let mut lines = Vec::new();
        self.section("", file.as_table(), is_valid, &mut lines);
        Ok(lines.join("\n"))
    }

    fn section(
        &mut self,
        path: &str,
        table: &dyn TableLike,
        is_valid: bool,
        lines: &mut Vec<String>,
    ) {
        for (key, item) in table.iter() {
            let path = format!("{path}{key}");
            match item {
                Item::Value(value) => {
                    // A command may have anything in it.
                    let is_kept = is_valid && !key.ends_with("_command");
                    let mut value = plain(value);
                    match is_kept {
                        true => self.clear(&mut value),
                        false => self.leave_out(&mut value),
                    }
                    lines.push(format!("{path} = {value}"));
                }
                Item::ArrayOfTables(tables) => {
                    for (number, table) in tables.iter().enumerate() {
                        self.section(&format!("{path}[{number}]."), table, is_valid, lines);
                    }
                }
                Item::Table(table) => self.section(&format!("{path}."), table, is_valid, lines),
                Item::None => {}
            }
        }
    }

    /// The whole, and its parts, such as the password behind a user's name.
    fn note(&mut self, secret: &str) {
        let parts = secret.split([' ', ':', '&', '=']);
        let long = parts.chain([secret]).filter(|part| part.len() >= SHORTEST);
        self.0.extend(long.map(str::to_owned));
    }

    /// What takes all that was left out of other texts.
    ///
    /// # Errors
    /// When there is too much of it.
    pub(super) fn scrubber(&self) -> Result<Scrubber, String> {
        let mut search = AhoCorasick::builder();
        let search = search.match_kind(MatchKind::LeftmostLongest).build(&self.0);
        Ok(Scrubber {
            search: search.map_err(|error| error.to_string())?,
            instead: vec![LEFT_OUT; self.0.len()],
        })
    }
}

/// Takes secrets out of texts that repeat them.
#[derive(Debug)]
pub(super) struct Scrubber {
    search: AhoCorasick,
    instead: Vec<&'static str>,
}

impl Scrubber {
    /// `text` without them.
    pub(super) fn text(&self, text: &str) -> String {
        let lines = text.split('\n').map(|line| {
            let ends = BEFORE_REPEATED.iter();
            let ends = ends.filter_map(|mark| Some(line.find(mark)? + mark.len()));
            match ends.min().and_then(|end| line.get(..end)) {
                Some(kept) if kept.len() < line.len() => format!("{kept}{LEFT_OUT}"),
                _ => line.to_owned(),
            }
        });
        let text = lines.collect::<Vec<_>>().join("\n");
        self.search.replace_all(&text, &self.instead)
    }

    /// The same of every text in `value`; names of fields stay.
    pub(super) fn value(&self, value: &mut Value) {
        match value {
            Value::Object(fields) => fields.values_mut().for_each(|field| self.value(field)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.value(item)),
            Value::String(text) => *text = self.text(text),
            _ => {}
        }
    }
}

/// A value of TOML without the comments in it.
fn plain(value: &toml_edit::Value) -> Value {
    match value {
        toml_edit::Value::String(text) => text.value().clone().into(),
        toml_edit::Value::Integer(number) => (*number.value()).into(),
        toml_edit::Value::Float(number) => (*number.value()).into(),
        toml_edit::Value::Boolean(is_so) => (*is_so.value()).into(),
        toml_edit::Value::Datetime(time) => time.value().to_string().into(),
        toml_edit::Value::Array(items) => items.iter().map(plain).collect(),
        toml_edit::Value::InlineTable(fields) => fields
            .iter()
            .map(|(name, value)| (name.to_owned(), plain(value)))
            .collect(),
    }
}

#[cfg(test)]
#[path = "secrets_tests.rs"]
mod tests;
