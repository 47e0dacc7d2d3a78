//! The two forms of an entry in `servers`: a mapping, or the string `ADDRESS:PORT`, which is also the server's name.

use std::borrow::Cow;
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use hafleet_haproxy_text::is_host_name;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};

use super::Server;

/// Returns the mapping for which the server string `text` stands, or `None` if `text` is not `ADDRESS:PORT`.
pub fn server_mapping(text: &str) -> Option<Value> {
    let (address, port) = text.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    // A numeric address is an IPv4 address, possibly mistyped, and never a host name.
    let is_numeric = address.chars().all(|c| c.is_ascii_digit() || c == '.');
    let is_valid = match is_numeric {
        true => address.parse::<Ipv4Addr>().is_ok(),
        false => is_host_name(address),
    };
    is_valid.then(|| json!({"name": text, "address": address, "port": port}))
}

/// Returns the entries of all `servers` lists in an untyped spec or part.
pub fn server_entries(root: &mut Value) -> impl Iterator<Item = &mut Value> {
    let backends = root.get_mut("backends").and_then(Value::as_array_mut);
    let backends = backends.into_iter().flatten();
    backends
        .filter_map(|backend| backend.get_mut("servers")?.as_array_mut())
        .flatten()
}

/// Replaces each server string in an untyped spec or part with its mapping. Returns the replaced strings.
pub fn expand_server_strings(root: &mut Value) -> Vec<String> {
    let replaced = server_entries(root).filter_map(|entry| {
        let text = entry.as_str()?.to_owned();
        *entry = server_mapping(&text)?;
        Some(text)
    });
    replaced.collect()
}

/// Deserializes a `servers` list.
pub(super) fn deserialize_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Arc<Server>>, D::Error> {
    let entries = Vec::<ServerEntry>::deserialize(deserializer)?;
    Ok(entries.into_iter().map(|entry| entry.0).collect())
}

pub(super) struct ServerEntry(Arc<Server>);

impl JsonSchema for ServerEntry {
    fn schema_name() -> Cow<'static, str> {
        "ServerEntry".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let string = json!({
            "description": "ADDRESS:PORT, with an IPv4 address or a hostname. The string is also the server's name.",
            "type": "string",
            "pattern": "^[A-Za-z0-9._-]+:[0-9]+$",
        });
        json_schema!({"anyOf": [generator.subschema_for::<Server>(), string]})
    }
}

impl<'de> Deserialize<'de> for ServerEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let server = deserializer.deserialize_any(EntryVisitor)?;
        Ok(Self(Arc::new(server)))
    }
}

struct EntryVisitor;

impl<'de> Visitor<'de> for EntryVisitor {
    type Value = Server;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ADDRESS:PORT, or a mapping with `name`, `address` and `port`")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Server, E> {
        let mapping = server_mapping(text).ok_or_else(|| {
            E::custom(format!(
                "{text:?} is not a server: use ADDRESS:PORT, such as 10.0.1.11:3000. An IPv6 address or a UNIX \
                 socket needs a mapping with `name` and `address`"
            ))
        })?;
        Server::deserialize(mapping).map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Server, A::Error> {
        Server::deserialize(MapAccessDeserializer::new(map))
    }

    /// serde also reads a struct from the list of its values, so a stored spec may have this form.
    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Server, A::Error> {
        Server::deserialize(SeqAccessDeserializer::new(seq))
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::{load, load_incremental, load_part};

    fn spec(servers: &str) -> String {
        format!("version: 1\nbackends:\n- name: app\n  servers:{servers}\n")
    }

    #[test]
    fn string_is_the_name_address_and_port() {
        let short = load(&spec(" [10.0.1.11:3000, db.internal:5432]")).unwrap();
        let long = " [{name: '10.0.1.11:3000', address: 10.0.1.11, port: 3000}, \
                    {name: 'db.internal:5432', address: db.internal, port: 5432}]";
        assert_eq!(short.spec, load(&spec(long)).unwrap().spec);

        let part = "version: 1\npart: a/b\nbackends: [{name: a.b, servers: [10.0.1.11:3000]}]";
        let servers = &load_part(part).unwrap().part.backends[0].servers;
        assert_eq!(servers[0], short.spec.backends[0].servers[0]);
    }

    #[test]
    fn invalid_string_is_reported_at_its_line() {
        for (server, expected) in [
            ("10.0.1.11", "use ADDRESS:PORT"),
            ("10.0.1.11:70000", "use ADDRESS:PORT"),
            ("192.0.2.256:3000", "use ADDRESS:PORT"),
            ("http://app:80", "use ADDRESS:PORT"),
            ("'a b:80'", "use ADDRESS:PORT"),
            ("'[2001:db8::1]:80'", "needs a mapping"),
            ("/run/app.sock", "needs a mapping"),
            ("3000", "expected ADDRESS:PORT, or a mapping"),
            ("10.0.1.11:0", "set a TCP port"),
            ("10.0.1.10:80", "already the name of servers[0]"),
        ] {
            let errors = load(&spec(&format!("\n  - 10.0.1.10:80\n  - {server}"))).unwrap_err();
            let text = errors.to_string();
            assert_eq!(errors.0.len(), 1, "{text}");
            assert!(text.starts_with("6:") && text.contains(expected), "{text}");
        }
    }

    #[test]
    fn incremental_load_reads_strings() {
        let previous = load(&spec("\n  - a:1\n  - b:2")).unwrap();
        let text = spec("\n  - a:1\n  - c:3");
        let loaded = load_incremental(&text, &previous).unwrap();
        assert_eq!(loaded.spec, load(&text).unwrap().spec);
        // Only the fast path shares the unchanged server.
        let [old, new] = [&previous, &loaded].map(|loaded| &loaded.spec.backends[0].servers[0]);
        assert!(std::sync::Arc::ptr_eq(old, new));
    }
}
