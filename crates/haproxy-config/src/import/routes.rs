//! Converts a frontend's raw `use_backend` rules to routes.
//!
//! Raw rules precede routes, so only the last rules can be converted, and only if each has an exact equivalent. Any
//! other rule that resembles a route gets a comment that suggests the route.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::Network;
use serde_json::{Map, Value, json};

use super::words::{are_literal, as_strs, words};
use crate::text::{is_name, keyword, plain_words};

/// The most routes that replace one rule. Alternatives multiply, because a route has no "or".
const MAX_ROUTES_PER_RULE: usize = 20;

const HOST_DIFFERENCE: &str =
    "`host` matches whole names, ignoring the port, case and a trailing dot";
const PREFIX_DIFFERENCE: &str =
    "`path_prefix` matches whole segments, with or without a final slash";
const CASE_DIFFERENCE: &str = "the route is case-sensitive";
const SNI_DIFFERENCE: &str = "`sni` ignores case, and waits up to 5s for the ClientHello";

/// The definitions of each named ACL: the words after its name. An ACL matches if any definition does.
type Acls = BTreeMap<String, Vec<Vec<String>>>;

/// The conditions of one route.
#[derive(Debug, Clone, Default)]
struct Candidate {
    fields: Map<String, Value>,
    /// How the route differs from the rule. Empty if they are equivalent.
    differences: BTreeSet<&'static str>,
}

impl Candidate {
    fn new(field: &str, value: Value, differences: &[Option<&'static str>]) -> Self {
        Self {
            fields: Map::from_iter([(field.to_owned(), value)]),
            differences: differences.iter().flatten().copied().collect(),
        }
    }

    /// Returns the conditions of both candidates, or `None` if they need the same field.
    fn and(&self, other: &Self) -> Option<Self> {
        let mut both = self.clone();
        both.fields.extend(other.fields.clone());
        both.differences.extend(&other.differences);
        (both.fields.len() == self.fields.len() + other.fields.len()).then_some(both)
    }
}

/// Returns `frontend` with routes and suggestions, or `None` if no rule resembles a route.
pub(super) fn convert(frontend: &Value) -> Option<Value> {
    let mut fields = frontend.as_object()?.clone();
    let lines = frontend.get("raw")?.as_array()?;
    let lines: Vec<_> = lines.iter().filter_map(Value::as_str).collect();
    let mut acls = Acls::new();
    for line in &lines {
        if let [keyword, name, definition @ ..] = words(line).as_slice()
            && keyword == "acl"
        {
            let definitions = acls.entry(name.clone()).or_default();
            definitions.push(definition.to_vec());
        }
    }

    // Go backwards, because a rule can become a route only if all later rules do. `None` marks a removed line.
    let mut raw: Vec<Option<String>> = Vec::new();
    let (mut routes, mut converted_rules, mut is_trailing) = (Vec::new(), Vec::new(), true);
    for line in lines.iter().rev() {
        let mut candidates = Vec::new();
        if keyword(line) == "use_backend" {
            candidates = convert_rule(&as_strs(&words(line)), &acls).unwrap_or_default();
            let is_exact = |candidate: &Candidate| candidate.differences.is_empty();
            is_trailing &= !candidates.is_empty() && candidates.iter().all(is_exact);
        }
        if is_trailing && !candidates.is_empty() {
            routes.splice(..0, candidates.into_iter().map(|route| route.fields));
            converted_rules.push(*line);
            raw.push(None);
        } else {
            raw.push(Some((*line).to_owned()));
            raw.extend(suggest(&candidates).map(Some));
        }
    }
    if routes.is_empty() && raw.len() == lines.len() {
        return None;
    }

    fields.shift_remove("raw");
    if !routes.is_empty() {
        fields.insert("routes".into(), json!(routes));
    }
    let raw = remaining_lines(&raw, &converted_rules);
    if !raw.is_empty() {
        fields.insert("raw".into(), json!(raw));
    }
    Some(Value::Object(fields))
}

/// Returns the `reversed` lines in their original order. Omits the ACLs that only `converted_rules` used, and the
/// comments above removed lines.
fn remaining_lines<'l>(reversed: &'l [Option<String>], converted_rules: &[&str]) -> Vec<&'l str> {
    let converted = BTreeSet::from_iter(converted_rules.iter().flat_map(|line| acl_uses(line)));
    let used = BTreeSet::from_iter(reversed.iter().flatten().flat_map(|line| acl_uses(line)));
    let (mut lines, mut is_kept) = (Vec::new(), true);
    for line in reversed {
        is_kept = match line.as_deref().map(plain_words).as_deref() {
            None => false,
            Some([]) => is_kept,
            Some(["acl", name, ..]) => used.contains(name) || !converted.contains(name),
            Some(_) => true,
        };
        lines.extend(line.as_deref().filter(|_| is_kept));
    }
    lines.reverse();
    lines
}

/// Returns the words of `line` that may be the name of an ACL that it uses, as in `!NAME` or `acl(NAME)`.
fn acl_uses(line: &str) -> impl Iterator<Item = &str> {
    let definition_words = if keyword(line) == "acl" { 2 } else { 0 };
    let words = plain_words(line).into_iter().skip(definition_words);
    words.flat_map(|word| word.split(['!', '(', ')', ',', '"', '\'']))
}

/// Returns a comment that suggests `candidates`. JSON is valid YAML, and has no line breaks that could end the comment.
fn suggest(candidates: &[Candidate]) -> Option<String> {
    let routes = Vec::from_iter(candidates.iter().map(|candidate| &candidate.fields));
    let differences = candidates.iter().flat_map(|route| &route.differences);
    let differences = Vec::from_iter(BTreeSet::from_iter(differences.copied()));
    let caveat = match differences.as_slice() {
        [] => "raw rules precede routes, so convert the later rules first".to_owned(),
        _ => differences.join("; "),
    };
    (!routes.is_empty()).then(|| format!("# Consider routes: {}, but {caveat}", json!(routes)))
}

/// Converts a `use_backend` line to routes, of which any may match.
fn convert_rule(words: &[&str], acls: &Acls) -> Option<Vec<Candidate>> {
    let ["use_backend", backend, "if", condition @ ..] = words else {
        return None;
    };
    let destination = Candidate::new("backend", json!(backend), &[]);
    let mut routes = Vec::new();
    for terms in condition.split(|word| ["||", "or"].contains(word)) {
        let candidates = convert_terms(terms, acls)?;
        routes.extend(
            candidates
                .iter()
                .filter_map(|route| route.and(&destination)),
        );
    }
    (is_name(backend) && routes.len() <= MAX_ROUTES_PER_RULE).then_some(routes)
}

/// Converts ACL names and anonymous ACLs that must all match (Configuration Manual, section 7.2).
fn convert_terms(terms: &[&str], acls: &Acls) -> Option<Vec<Candidate>> {
    let mut routes = vec![Candidate::default()];
    let (mut words, mut is_negated) = (terms.iter().copied(), false);
    while let Some(word) = words.next() {
        let name = word.trim_start_matches('!');
        is_negated ^= (word.len() - name.len()) % 2 == 1;
        let definitions = match name {
            "" => continue,
            "{" => vec![words.by_ref().take_while(|word| *word != "}").collect()],
            _ => Vec::from_iter(acls.get(name)?.iter().map(|words| as_strs(words))),
        };
        let alternatives = definitions.iter().map(|words| convert_acl(words));
        let mut alternatives = alternatives.collect::<Option<Vec<_>>>()?.concat();
        if std::mem::take(&mut is_negated) {
            alternatives = vec![negate(&alternatives)?];
        }
        if routes.len() * alternatives.len() > MAX_ROUTES_PER_RULE {
            return None;
        }
        let pairs = routes
            .iter()
            .flat_map(|route| alternatives.iter().map(|other| route.and(other)));
        routes = pairs.collect::<Option<_>>()?;
    }
    let has_condition = routes.iter().all(|route| !route.fields.is_empty());
    has_condition.then_some(routes)
}

fn negate(alternatives: &[Candidate]) -> Option<Candidate> {
    let [candidate] = alternatives else {
        return None;
    };
    let (field, value) = candidate.fields.iter().next()?;
    let (field, value) = match field.as_str() {
        "networks" | "headers" => (format!("except_{field}"), value.clone()),
        "host" => ("except_hosts".to_owned(), json!([value])),
        "path_prefix" => ("except_paths".to_owned(), json!([value])),
        _ => return None,
    };
    Some(Candidate {
        fields: Map::from_iter([(field, value)]),
        ..candidate.clone()
    })
}

/// Converts a sample fetch with its flags and patterns (Configuration Manual, section 7.1) to one or more alternatives.
fn convert_acl(words: &[&str]) -> Option<Vec<Candidate>> {
    let (fetch, mut patterns) = words.split_first().filter(|_| are_literal(words))?;
    let (fetch, name) = match fetch.split_once('(') {
        Some((fetch, rest)) => (fetch, rest.strip_suffix(')').filter(|name| is_name(name))?),
        None => (*fetch, ""),
    };
    let (fetch, mut method) = match fetch.rsplit_once('_') {
        Some((fetch, method @ ("beg" | "end" | "sub" | "reg" | "dom"))) => (fetch, method),
        _ => (fetch, ""),
    };
    let mut ignores_case = false;
    loop {
        match patterns {
            ["-i", rest @ ..] => (ignores_case, patterns) = (true, rest),
            // HAProxy versions disagree on whether `-m` overrides a suffix such as `_beg`.
            ["-m", explicit, rest @ ..] if ["", explicit].contains(&method) => {
                (method, patterns) = (explicit, rest);
            }
            [flag, ..] if flag.starts_with('-') => return None,
            _ => break,
        }
    }
    if patterns.is_empty() != (method == "found") {
        return None;
    }

    let case = ignores_case.then_some(CASE_DIFFERENCE);
    let one = |field, value, difference| Some(vec![Candidate::new(field, value, &[difference])]);
    let each = |field, to_value: &dyn Fn(&str) -> Value, differences: &[_]| {
        let values = patterns.iter().map(|pattern| to_value(pattern));
        Some(Vec::from_iter(
            values.map(|value| Candidate::new(field, value, differences)),
        ))
    };
    let text = |pattern: &str| json!(pattern);
    let host = |pattern: &str| match pattern.starts_with('.') {
        true => json!(format!("*{pattern}")),
        false => json!(pattern),
    };
    let has_comma = patterns.iter().any(|pattern| pattern.contains(','));
    let fetch = fetch.strip_prefix("req.").unwrap_or(fetch);
    let named_field = if fetch == "cook" {
        "cookies"
    } else {
        "headers"
    };
    match (fetch, method) {
        ("path", "" | "str") => each("path", &text, &[case]),
        ("path", "beg") => each("path_prefix", &text, &[Some(PREFIX_DIFFERENCE), case]),
        ("path", "reg") => each("path_regex", &text, &[case]),
        ("path", "end") => one("path_suffix", json!(patterns), case),
        ("method", "") if !ignores_case => one("methods", json!(patterns), None),
        ("src", "") if patterns.iter().all(|text| text.parse::<Network>().is_ok()) => {
            one("networks", json!(patterns), None)
        }
        ("ssl_sni" | "req_ssl_sni", "" | "str" | "end") => {
            each("sni", &host, &[Some(SNI_DIFFERENCE)])
        }
        ("hdr", "" | "str" | "end" | "dom") if name.eq_ignore_ascii_case("host") => {
            each("host", &host, &[Some(HOST_DIFFERENCE)])
        }
        _ if name.is_empty() => None,
        ("url_param", "found") => one("query", json!({name: null}), None),
        ("hdr" | "cook", "found") => one(named_field, json!({name: null}), None),
        // `hdr` splits the header at commas, but a route matches a value with a comma against the whole header.
        ("hdr" | "cook", "" | "str") if !has_comma => {
            each(named_field, &|value| json!({name: value}), &[case])
        }
        ("fhdr", "sub") if ignores_case => {
            one("headers", json!({name: {"contains": patterns}}), None)
        }
        _ => None,
    }
}
