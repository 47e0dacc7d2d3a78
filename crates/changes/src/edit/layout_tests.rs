//! A property test: an edit has the same result in every YAML layout of a spec, and keeps the unrelated comments.

use std::collections::BTreeMap;

use hafleet_model::Digest;
use hafleet_model::spec::{MAX_SPEC_VALUES, load, parse_yaml};
use proptest::prelude::*;

use super::files::{with_digests, with_entry, without_entry};
use super::tests::edit;
use super::*;

/// Returns a spec with repeated values, so that [`Writer`] can use aliases and merge keys.
fn spec() -> Value {
    let server = |name: &str| json!({"name": name, "address": "10.0.0.1", "port": 80, "weight": 5});
    let check = json!({"type": "http", "path": "/health"});
    let listener = |port: u16| json!({"port": port, "protocol": "http", "instance_port": 80});
    json!({
        "version": 1,
        "vars": {"note": "# Not a comment.\n", "état": "süß", "servers": [server("a"), server("b")], "files": {"x.lst": "x\n"}},
        "files": {"a.lst": "# Not a comment.\n", "b.map": {"from": "b"}, "c.map": {"from": "b"}, "d.txt": "  d\n\n"},
        "backends": [
            {"name": "app", "health_check": check, "servers": [server("a"), server("b")]},
            {"name": "twin", "health_check": check, "servers": [server("a"), server("b")]},
            {"name": "api", "balance": "leastconn", "servers": [server("a"), server("c"), server("d")]},
            {"name": "one", "servers": [server("c")], "health_check": null},
            {"name": "none", "servers": []},
            {"name": "bare"},
        ],
        "load_balancers": [{"name": "shop", "listeners": [listener(8080)]}],
        "raw": "# Not a comment.\n\n",
    })
}

/// Writes a value as YAML, in a layout that a seed selects.
///
/// The writer adds random comments, such as `# /backends/app/servers/a/ 17.`. Each comment has the path of the entry
/// that it belongs to, and its own byte offset in the text. The offset makes the comment unique.
struct Writer {
    /// The state of the pseudo-random number generator.
    random: u64,
    /// The number of random choices that are left. Once it is 0, every choice selects the simplest layout. Proptest
    /// can therefore shrink a failure by lowering this number.
    remaining_choices: usize,
    text: String,
    /// The anchored values, by anchor name. A later anchor may reuse a name, which replaces the earlier value.
    anchors: BTreeMap<String, Value>,
}

/// An entry of a collection, as `(key, value, path)`. A list item has no key.
type Child = (Option<String>, Value, String);

impl Writer {
    /// Returns `value` as a YAML document. Only the first `random_choices` layout decisions are random.
    fn write(value: &Value, seed: u64, random_choices: usize) -> String {
        let mut writer = Self {
            random: seed,
            remaining_choices: random_choices,
            text: String::new(),
            anchors: BTreeMap::new(),
        };
        writer.push_one_of(&["", "---\n", "%YAML 1.2\n--- # /start/\n", "\u{feff}"]);
        let children = writer.children(value, "/");
        // The root is usually an unindented block, but sometimes in flow style or indented.
        match writer.choose(8) {
            7 => {
                let is_mapping = true;
                writer.flow_collection(&children, is_mapping, 0);
                writer.end_line("/");
            }
            6 => writer.block_collection(&children, 2),
            _ => writer.block_collection(&children, 0),
        }
        writer.push_one_of(&["", "# /end/\n", "...\n"]);
        // Sometimes omit the final line break. A trailing empty line stays, because it may belong to a block scalar.
        if !writer.text.ends_with("\n\n") && writer.one_in(4) {
            writer.text.truncate(writer.text.trim_end().len());
        }
        match writer.one_in(4) {
            true => writer.text.replace('\n', "\r\n"),
            false => writer.text,
        }
    }

    /// Returns a random number below `count`, or 0 once the random choices are used up.
    fn choose(&mut self, count: usize) -> usize {
        let Some(remaining) = self.remaining_choices.checked_sub(1) else {
            return 0;
        };
        self.remaining_choices = remaining;
        // Knuth's linear congruential generator, whose high bits are the most random.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1);
        usize::from(self.random.to_be_bytes()[0]) % count
    }

    /// Returns true with a probability of `1 / count`, and false once the random choices are used up.
    fn one_in(&mut self, count: usize) -> bool {
        self.choose(count) == count - 1
    }

    fn push_one_of(&mut self, options: &[&str]) {
        let index = self.choose(options.len());
        self.text += options[index];
    }

    fn indent(&mut self, column: usize) {
        self.text += &" ".repeat(column);
    }

    fn comment(&mut self, path: &str) {
        self.text += &format!("# {path} {}.", self.text.len());
    }

    /// Ends the current line, sometimes with a comment for `path`.
    fn end_line(&mut self, path: &str) {
        if self.one_in(4) {
            self.push_one_of(&[" ", "   ", "\t"]);
            self.comment(path);
        }
        self.text += "\n";
    }

    /// Returns the entries of a collection. The entries of a mapping are rotated by a random amount.
    ///
    /// A mapping sometimes gets a merge key (`<<`), which imports the entries of an anchored mapping, the *base*.
    /// Entries that have the same value in the base are then omitted.
    fn children(&mut self, value: &Value, path: &str) -> Vec<Child> {
        let Value::Object(fields) = value else {
            let items = value.as_array().into_iter().flatten();
            let name = |item: &Value| item["name"].as_str().unwrap_or("item").to_owned();
            let child = |item: &Value| (None, item.clone(), format!("{path}{}/", name(item)));
            return items.map(child).collect();
        };
        let is_base = |base: &&Value| {
            let base = base.as_object();
            base.is_some_and(|base| base.keys().all(|key| fields.contains_key(key)))
        };
        let base = self.anchors.values().find(is_base).cloned();
        let base = base.filter(|_| self.one_in(2));
        let is_own = |(key, value): &(&String, &Value)| {
            base.as_ref().and_then(|base| base.get(*key)) != Some(*value)
        };
        let own = fields.iter().filter(is_own);
        let own =
            own.map(|(key, value)| (Some(key.clone()), value.clone(), format!("{path}{key}/")));
        let mut children: Vec<_> = own.collect();
        children.extend(base.map(|base| (Some("<<".to_owned()), base, format!("{path}<</"))));
        let rotation = self.choose(children.len().max(1));
        children.rotate_left(rotation);
        children
    }

    /// Writes `key`, sometimes in quotes. The merge key is never quoted, because quotes would make it an ordinary key.
    fn key(&mut self, key: &str) {
        let quote = match key {
            "<<" => "",
            _ => ["", "", "\"", "'"][self.choose(4)],
        };
        self.text += &format!("{quote}{key}{quote}");
    }

    /// Sometimes writes an alias, if an equal value has been written with an anchor. Returns whether it wrote an alias.
    fn try_write_alias(&mut self, value: &Value) -> bool {
        let anchor = self.anchors.iter().find(|(_, anchored)| *anchored == value);
        let Some((name, _)) = anchor else {
            return false;
        };
        let alias = format!(" *{name}");
        let uses_alias = self.choose(4) > 0;
        if uses_alias {
            self.text += &alias;
        }
        uses_alias
    }

    /// Sometimes writes an anchor or a tag, which YAML calls *properties*. Then calls `write_content` to write `value`.
    /// The closure's boolean argument is true if a property was written.
    fn with_properties(&mut self, value: &Value, write_content: impl FnOnce(&mut Self, bool)) {
        let length = self.text.len();
        let placeholder = json!(format!("unfinished value at {length}"));
        let name = self.one_in(3).then(|| format!("n{}", self.choose(24)));
        if let Some(name) = &name {
            self.text += &format!(" &{name}");
            // In YAML, an anchor name refers to its latest definition, which may be nested inside `value`. Store a
            // placeholder for now. Below, `value` replaces the placeholder only if no nested anchor has taken the name.
            self.anchors.insert(name.clone(), placeholder.clone());
        }
        match value {
            Value::String(_) if self.one_in(8) => self.text += " !!str",
            Value::Array(_) if self.one_in(8) => self.text += " !!seq",
            _ => {}
        }
        let has_properties = self.text.len() > length;
        write_content(self, has_properties);
        if let Some(name) = name.filter(|name| self.anchors[name] == placeholder) {
            self.anchors.insert(name, value.clone());
        }
    }

    /// Writes the entries of a block collection. If the current line ends with `- `, the first entry goes on that line.
    fn block_collection(&mut self, children: &[Child], column: usize) {
        for (key, value, path) in children {
            if !self.text.ends_with("- ") {
                self.comments_between_entries(path, column);
                self.indent(column);
            }
            match key {
                // YAML's explicit key syntax: `? key`, with the `:` on the next line.
                Some(key) if self.one_in(16) => {
                    self.text += "? ";
                    self.key(key);
                    self.text += &format!("\n{}:", " ".repeat(column));
                }
                Some(key) => {
                    self.key(key);
                    self.push_one_of(&[":", ":", ":", " :"]);
                }
                None => self.text += "-",
            }
            if self.try_write_alias(value) {
                self.end_line(path);
                continue;
            }
            self.with_properties(value, |writer, has_properties| {
                let can_be_compact = key.is_none() && !has_properties;
                writer.block_value(value, path, column, (key.is_some(), can_be_compact));
            });
        }
    }

    /// Sometimes writes two comment lines, each of which may be followed by a blank line.
    fn comments_between_entries(&mut self, path: &str, column: usize) {
        // The first comment is not indented, so that it ends any preceding block scalar. Otherwise the blank lines and
        // the second comment would become part of that scalar.
        if self.one_in(5) {
            self.comment(path);
            self.push_one_of(&["\n", "\n\n"]);
            let depth = self.choose(8);
            self.indent(column + depth);
            self.comment(path);
            self.push_one_of(&["\n", "\n\n"]);
        }
    }

    /// Writes the value of an entry in a block collection. If `can_be_compact` is set, a nested collection may start on
    /// the same line as the list item's dash, as in `- a: 1`.
    fn block_value(
        &mut self,
        value: &Value,
        path: &str,
        column: usize,
        (has_key, can_be_compact): (bool, bool),
    ) {
        let children = self.children(value, path);
        if !children.is_empty() && !self.one_in(4) {
            if can_be_compact && !self.one_in(4) {
                self.text += " ";
                return self.block_collection(&children, column + 2);
            }
            self.end_line(path);
            // An indentation of 0 is valid only for a list below a key.
            let can_be_unindented = has_key && value.is_array();
            let depths = [2, 4, 1, 0];
            let depth = depths[self.choose(3 + usize::from(can_be_unindented))];
            return self.block_collection(&children, column + depth);
        }
        match value {
            Value::String(text) if !self.one_in(2) && (text.contains('\n') || self.one_in(8)) => {
                return self.block_scalar(text, path, column);
            }
            Value::Null if self.one_in(2) => return self.end_line(path),
            // Start the value on the next line.
            _ if self.one_in(8) => {
                self.end_line(path);
                self.indent(column + 1);
            }
            _ => {}
        }
        self.text += " ";
        self.flow_value(value, &children, column + 2);
        self.end_line(path);
    }

    fn block_scalar(&mut self, text: &str, path: &str, column: usize) {
        self.push_one_of(&[" |", " >"]);
        let trailing_line_breaks = text.len() - text.trim_end_matches('\n').len();
        // Write the chomping indicator (strip, clip or keep) for 0, 1 or 2 trailing line breaks. A text that starts
        // with a space also needs an indentation indicator.
        self.text += ["-", "", "+"][trailing_line_breaks];
        self.text += if text.starts_with(' ') { "2" } else { "" };
        self.end_line(path);
        for line in text.lines() {
            self.indent(if line.is_empty() { 0 } else { column + 2 });
            self.text += &format!("{line}\n");
        }
    }

    fn flow_value(&mut self, value: &Value, children: &[Child], column: usize) {
        match value {
            Value::Object(_) | Value::Array(_) => {
                self.flow_collection(children, value.is_object(), column);
            }
            Value::String(_) if self.one_in(3) => self.text += &value.to_string(),
            _ => self.text += &format::flow(value),
        }
    }

    fn flow_collection(&mut self, children: &[Child], is_mapping: bool, column: usize) {
        let (is_multiline, has_trailing_comma) = (self.one_in(3), self.one_in(4));
        self.text += if is_mapping { "{" } else { "[" };
        for (index, child) in children.iter().enumerate() {
            if is_multiline && (index > 0 || self.one_in(2)) {
                self.text += if self.text.ends_with('\n') { "" } else { "\n" };
                self.indent(column);
            }
            self.flow_entry(child, column + 2);
            if index + 1 < children.len() || has_trailing_comma {
                self.push_one_of(&[", ", ",", " , "]);
            }
            if is_multiline && self.one_in(2) {
                let (_, _, path) = child;
                self.end_line(path);
            }
        }
        self.indent(if self.text.ends_with('\n') { column } else { 0 });
        self.text += if is_mapping { "}" } else { "]" };
    }

    fn flow_entry(&mut self, (key, value, path): &Child, column: usize) {
        let only_field = value.as_object().filter(|fields| fields.len() == 1);
        let only_field = only_field.and_then(|fields| fields.iter().next());
        match (key, only_field) {
            (Some(key), _) => {
                self.key(key);
                self.text += ":";
            }
            // A list item with one field needs no braces.
            (None, Some((key, value))) if self.one_in(2) => {
                return self.text.push_str(&format::flow_entry(key, value));
            }
            (None, _) => {}
        }
        if !self.try_write_alias(value) {
            self.with_properties(value, |writer, _| {
                let children = writer.children(value, path);
                writer.text += " ";
                writer.flow_value(value, &children, column);
            });
        }
    }
}

/// Generates edits of servers, backends, files and load balancers. Some edits name items that [`spec()`] does not have.
fn edit_strategy() -> impl Strategy<Value = v1::SpecEdit> {
    let backend = || prop::sample::select(vec!["app", "twin", "api", "one", "none", "bare", "new"]);
    let action = || prop::sample::select(vec![Action::Put, Action::Put, Action::Remove]);
    let server = prop::sample::select(vec!["a", "b", "c", "d"]);
    let server_fields = prop::sample::select(vec![
        r#"{"address": "2001:db8::1", "port": 81}"#,
        r#"{"address": "10.0.0.1", "port": 80, "weight": null}"#,
        r#"{"address": "10.0.0.1", "port": 80, "weight": 7, "backup": true}"#,
    ]);
    let backend_fields = prop::sample::select(vec![
        r#"{"balance": "source"}"#,
        r#"{"balance": null, "health_check": null}"#,
        r#"{"health_check": {"type": "tcp"}, "raw": ["http-request set-header X \"a: #b\""]}"#,
        r#"{"servers": [{"name": "true", "address": "10.0.0.2", "port": 80}]}"#,
        r#"{"servers": null}"#,
    ]);
    let file = prop::sample::select(vec!["a.lst", "b.map", "c.map", "d.txt", "1.5"]);
    let balancer = prop::sample::select(vec![("shop", 8081), ("other", 8082)]);
    prop_oneof![
        4 => (action(), backend(), server, server_fields).prop_map(|(action, backend, server, fields)| {
            edit(action, &format!("{backend}/{server}"), fields)
        }),
        3 => (action(), backend(), backend_fields).prop_map(|(action, name, fields)| edit(action, name, fields)),
        3 => (action(), file).prop_map(|(action, name)| v1::SpecEdit {
            file: name.to_owned(),
            ..edit(action, "", "")
        }),
        1 => (action(), balancer).prop_map(|(action, (name, port))| {
            let fields = json!({"listeners": [{"port": port, "protocol": "tcp", "instance_port": 80}]});
            v1::SpecEdit {
                load_balancer: name.to_owned(),
                ..edit(action, "", &fields.to_string())
            }
        }),
    ]
}

/// Returns the result of applying `edit` to `text`. Edits of the spec's `files` section use the functions of the
/// `files` module, because `apply_edits` ignores such edits.
fn apply(text: &str, edit: &v1::SpecEdit) -> Result<String, Failure> {
    let file = edit.file.as_str();
    if file.is_empty() {
        let (spec, edits) = (load(text).unwrap().spec, std::slice::from_ref(edit));
        let edited = apply_edits(text, &spec, edits, |text| load(text).map(Arc::new))?;
        return Ok(edited.unwrap_or_else(|| text.to_owned()));
    }
    match edit.action() {
        Action::Put => with_digests(&with_entry(text, file)?, &[(file, Digest::of(b"new"))]),
        _ => without_entry(text, file),
    }
}

/// Returns the comments of `text` that `edit` must keep. An edit may drop only the comments of:
///
/// - the edited item
/// - a merge key that may provide the item
/// - the collection that contains the item, which the edit may replace
fn unrelated_comments<'t>(text: &'t str, edit: &v1::SpecEdit) -> Vec<&'t str> {
    let (parent, name) = match (&*edit.file, &*edit.load_balancer, &*edit.server) {
        ("", "", "") => ("/backends/".to_owned(), &edit.backend),
        ("", "", _) => (format!("/backends/{}/servers/", edit.backend), &edit.server),
        ("", ..) => ("/load_balancers/".to_owned(), &edit.load_balancer),
        _ => ("/files/".to_owned(), &edit.file),
    };
    let related = [
        format!("# {parent}{name}/"),
        format!("# {parent}<</"),
        format!("# {parent} "),
    ];
    let comments = text
        .lines()
        .filter_map(|line| Some(&line[line.find("# /")?..]));
    let is_related = |comment: &&str| related.iter().any(|prefix| comment.starts_with(prefix));
    comments.filter(|comment| !is_related(comment)).collect()
}

fn parse(text: &str) -> Value {
    parse_yaml(text, MAX_SPEC_VALUES).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn edits_work_in_every_layout(
        seed in any::<u64>().no_shrink(),
        random_choices in 0..3000_usize,
        edits in prop::collection::vec(edit_strategy(), 1..6),
    ) {
        // The same spec in JSON is the test oracle. Edits to JSON work on parsed values, and bypass the YAML editor.
        let (mut json, mut yaml) = (spec().to_string(), Writer::write(&spec(), seed, random_choices));
        prop_assert_eq!(parse(&yaml), spec(), "the writer changed the spec:\n{}", yaml);
        for edit in &edits {
            let expected = match apply(&json, edit) {
                // The edit names a server of a backend that does not exist.
                Err(Failure::InvalidArgument { field: "backend", .. }) => continue,
                expected => expected.unwrap(),
            };
            let edited = apply(&yaml, edit);
            prop_assert!(edited.is_ok(), "{:?} of {:?} in\n{}", edited, edit, yaml);
            let edited = edited.unwrap();
            prop_assert_eq!(parse(&edited), parse(&expected), "{:?} of\n{}\ngave\n{}", edit, yaml, edited);
            for comment in unrelated_comments(&yaml, edit) {
                prop_assert!(edited.contains(comment), "{:?} lost {:?} of\n{}\nin\n{}", edit, comment, yaml, edited);
            }
            let has_bare_line_feed = |text: &str| text.replace("\r\n", "").contains('\n');
            prop_assert!(!yaml.contains('\r') || !has_bare_line_feed(&edited), "mixed line endings in {:?}", edited);
            (json, yaml) = (expected, edited);
        }
    }
}
