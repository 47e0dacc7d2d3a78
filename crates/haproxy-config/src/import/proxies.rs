//! Converts `frontend` and `backend` sections to spec fields. A line that no field can express "stays raw": it is
//! copied into the section's `raw` list. *Structured* servers are those that become entries of the `servers` field.

use hafleet_model::spec::Backend;
use serde_json::{Map, Value, json};

use super::http_check;
use super::raw::RawLines;
use super::server::{ParsedServer, SECONDS, parse_duration};
use super::{
    TlsContext, as_strs, bind, depends_on_server_order, enables_consistent_hashing,
    global_defaults, split_literal,
};
use crate::render::algorithm;
use crate::render::is_capture_line;
use crate::text::Section;

/// The settings that affect a proxy's conversion and that can be inherited from `defaults`.
///
/// In this file, a variable named `inherited` holds the values of the `defaults` section. A variable named `settings`
/// holds the values of the proxy itself.
#[derive(Debug, Clone, Default)]
pub(super) struct InheritedSettings {
    /// `None` means HAProxy's default, `tcp`.
    mode: Option<String>,
    balance: Option<Vec<String>>,
    /// The options of all `default-server` lines.
    default_server: Vec<String>,
    /// The whole `cookie` line.
    cookie: Option<String>,
    has_http_check: bool,
    uses_consistent_hashing: bool,
}

impl InheritedSettings {
    pub(super) fn new<'t>(lines: impl Iterator<Item = &'t str>) -> Self {
        let mut inherited = Self::default();
        for line in lines {
            inherited.apply_line(line, &split_literal(line));
        }
        inherited
    }

    fn apply_line(&mut self, line: &str, words: &[String]) {
        let (keyword, values) = words
            .split_first()
            .map_or(("", words), |(first, rest)| (first.as_str(), rest));
        match keyword {
            "mode" => self.mode = values.first().cloned(),
            "balance" => self.balance = Some(values.to_vec()),
            "default-server" => self.default_server.extend(values.iter().cloned()),
            "cookie" => self.cookie = Some(line.trim().to_owned()),
            "http-check" => self.has_http_check = true,
            "hash-type" => self.uses_consistent_hashing = enables_consistent_hashing(words),
            "option" if values.first().is_some_and(|name| name == "httpchk") => {
                self.has_http_check = true;
            }
            _ => {}
        }
    }

    fn mode(&self) -> &str {
        self.mode.as_deref().unwrap_or("tcp")
    }
}

fn split_lines<'t>(section: &Section<'t>) -> Vec<(&'t str, Vec<String>)> {
    let lines = section.lines.iter();
    lines
        .map(|(_, line)| (*line, split_literal(line)))
        .collect()
}

/// Converts a frontend. Returns its spec fields and an optional note for the user. The note reports binds that stay
/// raw, and bind names that are dropped.
///
/// If the whole section must stay raw, returns the reason as the error.
pub(super) fn convert_frontend(
    section: &Section<'_>,
    inherited: &InheritedSettings,
    tls: &TlsContext<'_>,
) -> Result<(Value, Option<String>), String> {
    let mut settings = InheritedSettings {
        mode: inherited.mode.clone(),
        ..InheritedSettings::default()
    };
    let mut fields = initial_fields(section);
    let mut raw = RawLines::default();
    let mut timeouts = Map::new();
    let lines = split_lines(section);
    for (line, words) in &lines {
        settings.apply_line(line, words);
    }
    set_mode(&settings, &mut fields)?;

    // Fields are written in insertion order. This placeholder puts `binds` before the fields that the loop inserts.
    fields.insert("binds".into(), Value::Null);
    let mut binds = Vec::new();
    let mut bind_names = Vec::new();
    let mut note = None;
    for (line, owned_words) in &lines {
        let words = as_strs(owned_words);
        let is_converted = match words.as_slice() {
            ["mode", _] => true,
            // Drop traffic capture rules, because hafleet generates them.
            _ if is_capture_line(line) => true,
            ["bind", addresses, ..] => {
                match bind::to_spec(&owned_words[1..], settings.mode() == "http", tls) {
                    Ok(converted) => {
                        binds.extend(converted);
                        let (_, bind_name) = bind::split_name(&owned_words[2..]);
                        bind_names.extend(bind_name);
                        true
                    }
                    Err(reason) => {
                        note.get_or_insert(format!(
                            "`bind {addresses}` is kept as a raw line: {reason}"
                        ));
                        false
                    }
                }
            }
            ["maxconn", number] => global_defaults::try_set_maxconn(number, &mut fields),
            ["timeout", name, duration] => {
                global_defaults::try_set_timeout(name, duration, &mut timeouts)
            }
            ["default_backend", name] => {
                fields.insert("default_backend".into(), json!(name));
                true
            }
            _ => false,
        };
        if is_converted {
            raw.discard_comments();
        } else {
            raw.keep(line);
        }
    }

    if binds.is_empty() {
        return Err(
            note.unwrap_or_else(|| "it has no `bind`, so no client can reach it".to_owned())
        );
    }
    if raw.is_empty() && !fields.contains_key("default_backend") {
        return Err(
            "it has no rules or backend to serve clients: add a `default_backend`".to_owned(),
        );
    }
    fields["binds"] = Value::Array(binds);
    if !bind_names.is_empty() {
        let bind_names = bind_names.join(", ");
        let dropped_names = format!(
            "bind names are dropped ({bind_names}); this affects `option socket-stats`, but not clients"
        );
        note = Some(note.map_or(dropped_names.clone(), |note| {
            format!("{note}; {dropped_names}")
        }));
    }
    Ok((finish_section(fields, timeouts, raw), note))
}

/// Like [`convert_frontend`], but for a backend. The note reports servers that stay raw.
pub(super) fn convert_backend(
    section: &Section<'_>,
    inherited: &InheritedSettings,
    tls: &TlsContext<'_>,
) -> Result<(Value, Option<String>), String> {
    // Do not copy `balance`, `cookie` or `has_http_check` from `inherited`. The code below must know whether the
    // backend sets them itself.
    let mut settings = InheritedSettings {
        default_server: inherited.default_server.clone(),
        mode: inherited.mode.clone(),
        uses_consistent_hashing: inherited.uses_consistent_hashing,
        ..InheritedSettings::default()
    };
    let lines = split_lines(section);
    let mut servers = Vec::new();
    for (line, words) in &lines {
        if words.first().is_some_and(|word| word == "server") {
            servers.push(
                ParsedServer::new(&settings.default_server, &words[1..])
                    .ok_or("a `server` has no address")?,
            );
        } else {
            settings.apply_line(line, words);
        }
    }
    let mut fields = initial_fields(section);
    set_mode(&settings, &mut fields)?;
    let balance = effective_balance(&settings, inherited)?;

    // Convert the servers first, because the result decides which of the other lines become fields.
    let mut server_fields = ServerFields {
        always_write_weights: settings.uses_consistent_hashing,
        check: None,
        cookie: None,
        servers: Vec::new(),
    };
    let cookie = settings.cookie.as_ref().or(inherited.cookie.as_ref());
    let servers_error = server_fields.convert(&servers, &balance, cookie, tls).err();
    let has_structured_servers = servers_error.is_none() && !servers.is_empty();
    let note = servers_error.map(|reason| format!("servers are kept as raw lines: {reason}"));
    let can_convert_http_check =
        has_structured_servers && server_fields.check.is_some() && !inherited.has_http_check;
    let http_check_fields = if can_convert_http_check {
        http_check::to_spec(lines.iter().map(|(_, words)| words.as_slice()))
    } else {
        None
    };

    if balance != "roundrobin" {
        fields.insert("balance".into(), json!(balance));
    }
    let mut raw = RawLines::default();
    let mut timeouts = Map::new();
    // If an inherited `cookie` line could not become a field, copy it into this backend's raw lines.
    if settings.cookie.is_none() && server_fields.cookie.is_none() && has_structured_servers {
        inherited.cookie.iter().for_each(|line| raw.keep(line));
    }
    for (line, words) in &lines {
        let words = as_strs(words);
        let is_converted = match words.as_slice() {
            ["mode", _] | ["balance", ..] => true,
            ["server" | "default-server", ..] => has_structured_servers,
            ["cookie", ..] => server_fields.cookie.is_some(),
            ["http-check", ..] | ["option", "httpchk", ..] => http_check_fields.is_some(),
            ["timeout", name, duration] => {
                global_defaults::try_set_timeout(name, duration, &mut timeouts)
            }
            _ => false,
        };
        if is_converted {
            raw.discard_comments();
        } else {
            raw.keep(line);
        }
    }

    // The health check and the cookie become fields only together with the servers.
    if has_structured_servers {
        if let Some(check) = server_fields.check {
            let check = health_check_field(http_check_fields, check);
            fields.insert("health_check".into(), check);
        }
        if let Some(cookie) = server_fields.cookie {
            fields.insert("cookie".into(), cookie);
        }
        fields.insert("servers".into(), Value::Array(server_fields.servers));
    }
    Ok((finish_section(fields, timeouts, raw), note))
}

/// Returns the backend's own or inherited `balance` setting. Fails if the spec does not support its algorithm.
fn effective_balance(
    settings: &InheritedSettings,
    inherited: &InheritedSettings,
) -> Result<String, String> {
    let words = settings.balance.as_ref().or(inherited.balance.as_ref());
    let balance = words.map_or_else(|| "roundrobin".to_owned(), |words| words.join(" "));
    if !Backend::ALGORITHMS.contains(&algorithm(&balance)) {
        return Err(format!("`balance {balance}` has no spec field"));
    }
    Ok(balance)
}

/// The spec fields that are derived from a backend's `server` lines.
struct ServerFields {
    /// Whether to write weights even if all are equal. Consistent hashing needs this, because it depends on absolute
    /// weights, and the spec's default weight differs from HAProxy's.
    always_write_weights: bool,
    /// The `health_check` fields that come from server options, or `None` if the servers have no `check`.
    check: Option<Map<String, Value>>,
    /// `None` if the `cookie` line is kept as raw text.
    cookie: Option<Value>,
    servers: Vec<Value>,
}

impl ServerFields {
    /// Fills in the fields from `servers`. If the servers must stay raw, returns the reason as the error.
    fn convert(
        &mut self,
        servers: &[ParsedServer],
        balance: &str,
        cookie: Option<&String>,
        tls: &TlsContext<'_>,
    ) -> Result<(), String> {
        let Some(first) = servers.first() else {
            return Ok(());
        };
        // Structured servers are rendered in name order.
        if depends_on_server_order(balance) && !servers.is_sorted_by_key(|server| &server.name) {
            return Err(format!(
                "`balance {balance}` depends on server order, and structured servers are sorted by \
                 name, so clients would move to other servers"
            ));
        }
        if first.is_checked() {
            self.check = Some(first.check_fields());
        }
        for server in servers {
            if server.is_checked().then(|| server.check_fields()) != self.check {
                return Err("their health checks differ or some have none, but structured servers share one check per backend".to_owned());
            }
            let server_cookie = server.options.get("cookie");
            // The spec has no field for a server's cookie value. If the backend has a `cookie` line, the value must be
            // the server's name. Otherwise the server must have no cookie value.
            if server_cookie != cookie.map(|_| &server.name) {
                return Err(format!(
                    "the `cookie` of server {} differs from its name, so its sticky sessions would be lost",
                    server.name
                ));
            }
        }
        self.cookie = cookie.and_then(|line| cookie_field(&split_literal(line)));
        // If all servers have the same weight, omit the weights. A weight of 0 is always written, because it stops
        // traffic.
        let write_weights = self.always_write_weights
            || first.weight() == 0
            || servers
                .iter()
                .any(|server| server.weight() != first.weight());
        let values = servers
            .iter()
            .map(|server| server.to_spec(write_weights, tls));
        self.servers = values.collect::<Result<_, _>>()?;
        Ok(())
    }
}

fn health_check_field(
    http_fields: Option<Map<String, Value>>,
    mut server_option_fields: Map<String, Value>,
) -> Value {
    let kind = if http_fields.is_some() { "http" } else { "tcp" };
    let mut fields = Map::from_iter([("type".to_owned(), json!(kind))]);
    fields.extend(http_fields.unwrap_or_default());
    fields.append(&mut server_option_fields);
    Value::Object(fields)
}

/// Converts a `cookie` line, or returns `None` if the spec's field cannot express it.
fn cookie_field(words: &[String]) -> Option<Value> {
    let [_, name, options @ ..] = words else {
        return None;
    };
    let mut fields = Map::from_iter([("name".to_owned(), json!(name))]);
    // The spec's `cookie` field always renders these options, so only a line that has all of them can be converted.
    let mut unseen_required_options = vec!["insert", "indirect", "nocache"];
    let mut is_httponly = false;
    let mut options = options.iter().map(String::as_str);
    while let Some(word) = options.next() {
        match word {
            "httponly" => is_httponly = true,
            "secure" => {
                fields.insert("secure".into(), json!(true));
            }
            "maxidle" | "maxlife" => {
                let duration = parse_duration(options.next()?, SECONDS)?;
                fields.insert(word.into(), json!(duration));
            }
            word => {
                let index = unseen_required_options
                    .iter()
                    .position(|option| *option == word)?;
                unseen_required_options.remove(index);
            }
        }
    }
    if !is_httponly {
        fields.insert("httponly".into(), json!(false));
    }
    unseen_required_options
        .is_empty()
        .then_some(Value::Object(fields))
}

fn initial_fields(section: &Section<'_>) -> Map<String, Value> {
    Map::from_iter([("name".to_owned(), json!(section.name().unwrap_or_default()))])
}

/// Sets the `mode` field, unless the mode is `http`, the spec's default.
fn set_mode(settings: &InheritedSettings, fields: &mut Map<String, Value>) -> Result<(), String> {
    match settings.mode() {
        "http" => {}
        "tcp" => {
            fields.insert("mode".into(), json!("tcp"));
        }
        other => return Err(format!("`mode {other}` has no spec field")),
    }
    Ok(())
}

fn finish_section(
    mut fields: Map<String, Value>,
    timeouts: Map<String, Value>,
    raw: RawLines,
) -> Value {
    if !timeouts.is_empty() {
        fields.insert("timeouts".into(), Value::Object(timeouts));
    }
    raw.insert_into(&mut fields);
    Value::Object(fields)
}
