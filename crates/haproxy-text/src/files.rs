//! Finds the file references in a configuration.

use std::ops::Range;

use super::tokenizer;

/// A reference to a file, which may be a whole word or part of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedFile<'t> {
    /// The one-based line number.
    pub line: usize,
    /// The byte range of the name in the whole text, excluding quotes.
    pub range: Range<usize>,
    /// The name as written, with variables and escapes unresolved.
    pub name: &'t str,
    pub kind: FileKind,
}

/// The purpose for which HAProxy loads a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Map,
    /// A list of ACL patterns.
    List,
    Lua,
    /// An HTTP response or response body.
    Page,
    /// A response body in log format (`lf-file`), whose expressions HAProxy evaluates.
    FormatPage,
    /// CA certificates, revocation lists or public keys used for verification. It may be a directory.
    Authority,
    /// A certificate, its private key or a related file. It may be a directory.
    Certificate,
    CertificateList,
    /// Any other file that HAProxy reads at startup, such as TLS ticket keys or a filter's configuration.
    Other,
}

impl FileKind {
    /// Returns whether a spec may include files of this kind. Kinds that can contain secrets are not allowed.
    pub fn is_allowed_in_spec(self) -> bool {
        matches!(self, Authority | FormatPage | List | Lua | Map | Page)
    }
}

use FileKind::{Authority, Certificate, CertificateList, FormatPage, List, Lua, Map, Other, Page};

/// `(keyword, index of the word that names the file, kind)` for each keyword that takes a file.
const FILE_KEYWORDS: [(&str, usize, FileKind); 9] = [
    ("51degrees-data-file", 1, Other),
    ("deviceatlas-json-file", 1, Other),
    ("errorfile", 2, Page),
    ("h1-case-adjust-file", 1, Other),
    ("httpclient.ssl.ca-file", 1, Authority),
    ("lua-load", 1, Lua),
    ("lua-load-per-thread", 1, Lua),
    ("ssl-dh-param-file", 1, Other),
    ("wurfl-data-file", 1, Other),
];

/// `(keyword, index of the word at which options start)` for each keyword whose options can name files.
const KEYWORDS_WITH_OPTIONS: [(&str, usize); 8] = [
    ("bind", 2),
    ("default-bind", 1),
    ("default-server", 1),
    ("filter", 2),
    ("load", 1),
    ("server", 3),
    ("server-template", 4),
    ("ssl-f-use", 1),
];

/// The options that take a file as their value, on lines that start with one of [`KEYWORDS_WITH_OPTIONS`].
const FILE_OPTIONS: [(&str, FileKind); 12] = [
    ("ca-file", Authority),
    ("ca-sign-file", Certificate),
    ("ca-verify-file", Authority),
    ("config", Other),
    ("crl-file", Authority),
    ("crt", Certificate),
    ("crt-list", CertificateList),
    ("issuer", Certificate),
    ("key", Certificate),
    ("ocsp", Certificate),
    ("sctl", Certificate),
    ("tls-ticket-keys", Other),
];

/// Returns the file references in `text`, in order.
///
/// Skips *virtual names*, which do not refer to a file on disk, such as `@system-ca` and `virt@hosts`. Strips the
/// prefixes `opt@` and `file@`, so `opt@hosts.map` refers to `hosts.map`.
pub fn named_files(text: &str) -> Vec<NamedFile<'_>> {
    let mut files = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words: Vec<_> = tokenizer::raw_words(line).collect();
        let first_file_of_line = files.len();
        let mut emit = |kind, word: &'_ str| {
            // Every word is a subslice of `text`, so its address gives its offset.
            let start = word.as_ptr().addr() - text.as_ptr().addr();
            let range = start..start + word.len();
            let name = text.get(range.clone()).unwrap_or_default();
            files.push(NamedFile {
                line: index + 1,
                range,
                name,
                kind,
            });
        };
        scan_keywords(&words, &mut emit);
        scan_acls(&words, &mut emit);
        for word in &words {
            scan_arguments(word, &mut emit);
        }
        // The three scans above emit files out of order, so sort this line's files by position.
        if let Some(line_files) = files.get_mut(first_file_of_line..) {
            line_files.sort_by_key(|file| file.range.start);
        }
    }
    files
}

/// Strips quotes and prefixes from `word`, and passes the file name to `emit` unless it is a virtual name.
fn emit_file<'t>(kind: FileKind, word: &'t str, emit: &mut impl FnMut(FileKind, &'t str)) {
    let is_quoting = |c: char| "\"'\\".contains(c);
    let word = word.trim().trim_matches(is_quoting);
    let name = match word.split_once('@') {
        Some(("opt" | "file", name)) => name,
        Some(("" | "virt", _)) => return,
        _ => word,
    };
    if !name.is_empty() {
        emit(kind, name);
    }
}

/// Finds files that are the argument of a keyword or option.
fn scan_keywords<'t>(words: &[&'t str], emit: &mut impl FnMut(FileKind, &'t str)) {
    let Some(first_word) = words.first() else {
        return;
    };
    let line_keyword = tokenizer::strip_redundant_quotes(first_word);
    if let Some((_, index, kind)) = FILE_KEYWORDS
        .iter()
        .find(|(keyword, ..)| *keyword == line_keyword)
    {
        if let Some(word) = words.get(*index) {
            emit_file(*kind, word, emit);
        }
    } else if let Some((_, options_start)) = KEYWORDS_WITH_OPTIONS
        .iter()
        .find(|(keyword, _)| *keyword == line_keyword)
    {
        scan_options(words.iter().skip(*options_start).copied(), emit);
    } else if let Some(arguments_start) = reply_arguments_start(line_keyword, words) {
        scan_reply(words.iter().skip(arguments_start), emit);
    }
}

fn scan_options<'t>(
    mut words: impl Iterator<Item = &'t str>,
    emit: &mut impl FnMut(FileKind, &'t str),
) {
    while let Some(option) = words.next() {
        let Some((_, kind)) = FILE_OPTIONS.iter().find(|(name, _)| *name == option) else {
            continue;
        };
        if let Some(file) = words.next() {
            emit_file(*kind, file, emit);
        }
    }
}

/// If the line makes HAProxy generate a response (a *reply*), returns the index of the reply's first argument.
fn reply_arguments_start(line_keyword: &str, words: &[&str]) -> Option<usize> {
    let has_reply_action = matches!(words, [_, "return" | "deny" | "tarpit", ..]);
    match line_keyword {
        "http-error" => Some(1),
        "http-request" | "http-response" | "http-after-response" if has_reply_action => Some(2),
        _ => None,
    }
}

fn scan_reply<'a, 't: 'a>(
    mut words: impl Iterator<Item = &'a &'t str>,
    emit: &mut impl FnMut(FileKind, &'t str),
) {
    while let Some(word) = words.next() {
        match *word {
            "if" | "unless" => return,
            "errorfile" | "file" | "lf-file" => {
                if let Some(file) = words.next() {
                    let kind = if *word == "lf-file" { FormatPage } else { Page };
                    emit_file(kind, file, emit);
                }
            }
            // Skip the value, which could look like a keyword.
            "content-type" | "deny_status" | "errorfiles" | "lf-string" | "status" | "string" => {
                words.next();
            }
            // Skip the header's name and value.
            "hdr" => drop(words.nth(1)),
            _ => {}
        }
    }
}

/// Finds the pattern files of named and anonymous ACLs (Configuration Manual, section 7.1, "ACL basics").
fn scan_acls<'t>(words: &[&'t str], emit: &mut impl FnMut(FileKind, &'t str)) {
    let is_named_acl = words.first() == Some(&"acl");
    // A named ACL's flags follow the three words `acl NAME FETCH`.
    let mut rest = words
        .iter()
        .skip(if is_named_acl { 3 } else { 0 })
        .peekable();
    // Whether the next word can be an ACL flag, such as `-f`. Flags come between the sample fetch and the patterns.
    let mut in_flags = is_named_acl;
    let mut kind = List;
    while let Some(word) = rest.next() {
        match *word {
            "{" | "!{" => {
                // An anonymous ACL starts here. Skip its sample fetch.
                rest.next();
                (in_flags, kind) = (true, List);
            }
            // With `-M`, the following files are loaded as maps.
            "-M" if in_flags => kind = Map,
            "-f" if in_flags => {
                if let Some(file) = rest.next() {
                    emit_file(kind, file, emit);
                }
            }
            // Skip the flag's value.
            "-m" | "-u" if in_flags => drop(rest.next()),
            // These flags take no value, and do not end the flag list.
            "-i" | "-n" => {}
            _ => in_flags = false,
        }
    }
}

/// Finds the files of converters and actions in `word`, such as `map_dom(/etc/haproxy/hosts.map,none)`.
fn scan_arguments<'t>(word: &'t str, emit: &mut impl FnMut(FileKind, &'t str)) {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    for (open, _) in word.match_indices('(') {
        let (before, after) = word.split_at(open);
        let name_start = before.trim_end_matches(is_name_char).len();
        let mut arguments = after.trim_start_matches('(').split([',', ')']);
        let (_, function_name) = before.split_at(name_start);
        let (kind, argument) = match function_name {
            "map" | "set-map" | "add-map" | "del-map" => (Map, arguments.next()),
            name if name.starts_with("map_") => (Map, arguments.next()),
            "add-acl" | "del-acl" => (List, arguments.next()),
            // The second argument is the JWT key. A `.pem` name is a file; anything else is a secret or a variable.
            "jwt_verify" => {
                let key = arguments.nth(1);
                (Authority, key.filter(|key| key.contains(".pem")))
            }
            _ => continue,
        };
        if let Some(argument) = argument {
            emit_file(kind, argument, emit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kind and name of each file in `text`, and asserts that its range points at that name.
    fn files(text: &str) -> Vec<(FileKind, &str)> {
        let files = named_files(text).into_iter();
        let files = files.inspect(|file| assert_eq!(&text[file.range.clone()], file.name));
        files.map(|file| (file.kind, file.name)).collect()
    }

    #[test]
    fn finds_only_file_references() {
        let cases: [(&str, &[(FileKind, &str)]); 36] = [
            ("lua-load /etc/a.lua 10 b.lua", &[(Lua, "/etc/a.lua")]),
            (" \"lua-load-per-thread\" 'a.lua'", &[(Lua, "a.lua")]),
            ("lua-prepend-path /etc/?.lua", &[]),
            (
                "errorfile 503 \"/my pages/503.http\"",
                &[(Page, "/my pages/503.http")],
            ),
            ("errorfile 503 # /503.http", &[]),
            ("#errorfile 503 /503.http", &[]),
            ("errorfiles pages 503", &[]),
            ("errorloc 503 /503.http", &[]),
            (
                "http-error status 503 content-type text/html lf-file 503.html hdr file x",
                &[(FormatPage, "503.html")],
            ),
            (
                "http-error status 503 errorfile 503.http",
                &[(Page, "503.http")],
            ),
            (
                "http-request return string file hdr errorfile lf-file file a.txt if { path file /b }",
                &[(Page, "a.txt")],
            ),
            (
                "http-request deny deny_status 429 errorfile 429.http if !{ src -f ok.lst }",
                &[(Page, "429.http"), (List, "ok.lst")],
            ),
            ("http-after-response set-header file a.txt", &[]),
            (
                "acl a src -f a.lst -f b.lst 192.0.2.1",
                &[(List, "a.lst"), (List, "b.lst")],
            ),
            (
                "acl a hdr(host) -i -m dom -M -f hosts.map",
                &[(Map, "hosts.map")],
            ),
            ("acl -f path -u 7 -n -f a.lst", &[(List, "a.lst")]),
            ("acl a path -m -f b.lst", &[]),
            ("acl a path -- -f b.lst", &[]),
            ("acl a path x -f b.lst", &[]),
            (
                "use_backend a if { src -M -f a.map } or { path -f b.lst } -f c.lst",
                &[(Map, "a.map"), (List, "b.lst")],
            ),
            (
                "use_backend %[req.hdr(host),lower,map_dom(/etc/hosts.map,none)]",
                &[(Map, "/etc/hosts.map")],
            ),
            (
                "use_backend %[path,map(a.map)]-%[src,map_ip_str(b.map,map)]",
                &[(Map, "a.map"), (Map, "b.map")],
            ),
            (
                "http-request set-var(txn.a) src,map_ip(\"a b.map\",x)",
                &[(Map, "a b.map")],
            ),
            (
                "http-request set-header X \"%[path,map( \\\"a.map\\\" )]\"",
                &[(Map, "a.map")],
            ),
            (
                "http-request set-map(a.map) %[src] %[path,lua.map(b.map)]",
                &[(Map, "a.map")],
            ),
            (
                "http-request del-acl(a.lst) %[src] if { path,map_beg(b.map) -m found }",
                &[(List, "a.lst"), (Map, "b.map")],
            ),
            (
                "acl a path,map(opt@a.map),map(virt@b.map),map(file@/c.map) -f virt@d",
                &[(Map, "a.map"), (Map, "/c.map")],
            ),
            (
                "acl a path,map_str(\"${DIR}/a.map\") -m found",
                &[(Map, "${DIR}/a.map")],
            ),
            (
                "acl a http_auth_bearer,jwt_verify(txn.alg,\"/jwt.pem\") 1",
                &[(Authority, "/jwt.pem")],
            ),
            ("acl a http_auth_bearer,jwt_verify(txn.alg,txn.key) 1", &[]),
            (
                "bind :443 ssl crt a.pem crt-list b.txt ca-file c.pem crl-file d.pem tls-ticket-keys e",
                &[
                    (Certificate, "a.pem"),
                    (CertificateList, "b.txt"),
                    (Authority, "c.pem"),
                    (Authority, "d.pem"),
                    (Other, "e"),
                ],
            ),
            (
                "server crt crt ssl ca-file @system-ca crt a.pem crt",
                &[(Certificate, "a.pem")],
            ),
            ("default-server ssl ca-file a.pem", &[(Authority, "a.pem")]),
            (
                "load crt a.crt key a.key alias b",
                &[(Certificate, "a.crt"), (Certificate, "a.key")],
            ),
            (
                "filter spoe engine waf config /etc/spoe.conf",
                &[(Other, "/etc/spoe.conf")],
            ),
            ("command exporter -f a.yaml crt b.pem", &[]),
        ];
        for (line, expected) in cases {
            assert_eq!(files(line), expected, "{line}");
        }
    }

    #[test]
    fn line_numbers_handle_crlf_conditionals_and_unicode() {
        let text = "global\r\n\tlua-load a.lua\r\n.if defined(X)\n acl ä path,map(b.map) -f c.lst\n.endif\n\nerrorfile 503 d.http";
        let files = named_files(text);
        let files: Vec<_> = files.iter().map(|file| (file.line, file.name)).collect();
        let expected = [(2, "a.lua"), (4, "b.map"), (4, "c.lst"), (7, "d.http")];
        assert_eq!(files, expected);
        assert_eq!(named_files(""), []);
    }
}
