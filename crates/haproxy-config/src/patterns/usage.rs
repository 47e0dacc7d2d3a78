//! Infers how a configuration uses a *pattern file*: an ACL list or a map. The usage determines which changes are
//! possible at runtime, and which content HAProxy would reject.

use hafleet_model::spec::Network;

use super::entries;

/// The type that HAProxy expects for a key or value. The variants are ordered from easiest to hardest to validate, and
/// [`PatternUsage::merge`] keeps the harder one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PatternType {
    #[default]
    Text,
    /// IP addresses and CIDRs.
    Networks,
    /// A type that only HAProxy can validate.
    Other,
}

/// How the order of a file's entries affects lookups. Each variant is stricter than the previous one, and
/// [`PatternUsage::merge`] keeps the stricter one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryOrder {
    /// The best match wins. Order matters only among entries with identical keys.
    #[default]
    SameKey,
    /// The best match wins, but different keys can denote one network, such as `192.0.2.1` and `192.0.2.1/32`. Order
    /// matters among these keys. A key that is not a CIDR, such as a netmask or a host name, may compete with any key.
    SameNetwork,
    /// The first match wins, so order matters among all entries.
    All,
}

/// The combined requirements of all lines that reference a pattern file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PatternUsage {
    /// Whether the file is a map, with a key and a value per line.
    pub has_values: bool,
    pub order: EntryOrder,
    /// Whether a rule such as `set-map`, or a Lua script, may change entries. If so, HAProxy's entries may legitimately
    /// differ from the file.
    pub is_written_by_traffic: bool,
    pub keys: PatternType,
    pub values: PatternType,
}

impl PatternUsage {
    /// Infers the usage from the text that precedes the file name on a configuration line, such as `path,map_beg(`.
    pub fn from_line_prefix(prefix: &str) -> Self {
        let prefix = prefix.trim_end_matches(|c: char| c.is_whitespace() || "\"'\\".contains(c));

        // `opt@` only tells HAProxy that the file may be missing.
        let prefix = prefix.strip_suffix("opt@").unwrap_or(prefix);
        match prefix.strip_suffix('(') {
            Some(converter_call) => {
                let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
                let name_start = converter_call.trim_end_matches(is_name_char).len();
                Self::for_converter(converter_call.get(name_start..).unwrap_or_default())
            }
            None => Self::for_acl(prefix),
        }
    }

    pub fn merge(self, other: Self) -> Self {
        Self {
            has_values: self.has_values || other.has_values,
            order: self.order.max(other.order),
            is_written_by_traffic: self.is_written_by_traffic || other.is_written_by_traffic,
            keys: self.keys.max(other.keys),
            values: self.values.max(other.values),
        }
    }

    /// Infers the usage from the `name` before the opening parenthesis. A name that starts with `map` is a converter,
    /// such as `map_dom_int` (Configuration Manual, section 7.3.1). Any other name is treated as an action, such as
    /// `set-map`. An action changes the entries at runtime and imposes no types.
    fn for_converter(name: &str) -> Self {
        let Some(type_names) = name.strip_prefix("map") else {
            return Self {
                has_values: name.ends_with("-map"),
                is_written_by_traffic: true,
                ..Self::default()
            };
        };

        // The name is `map_MATCH_OUTPUT`: the match method for keys, then the type of values. Both are optional.
        let mut type_names = type_names.split('_').skip(1);
        let (keys, order) = match type_names.next().unwrap_or("str") {
            "str" | "beg" => (PatternType::Text, EntryOrder::SameKey),
            "ip" => (PatternType::Networks, EntryOrder::SameNetwork),
            "sub" | "dir" | "dom" | "end" => (PatternType::Text, EntryOrder::All),
            _ => (PatternType::Other, EntryOrder::All),
        };
        let values = match type_names.next() {
            None | Some("str" | "key") => PatternType::Text,
            Some(_) => PatternType::Other,
        };
        Self {
            has_values: true,
            order,
            is_written_by_traffic: false,
            keys,
            values,
        }
    }

    /// Infers the usage from the start of an ACL, such as `{ src -f`. Order is irrelevant in an ACL, because all
    /// matches give the same result.
    fn for_acl(prefix: &str) -> Self {
        let words: Vec<_> = prefix.split_whitespace().collect();
        let last_brace = words.iter().rposition(|word| word.ends_with('{'));
        // The sample fetch, such as `src`, follows the last `{` of an inline ACL, or the two words `acl NAME`.
        let sample_start = last_brace.map_or(2, |brace| brace + 1);
        let sample = words.get(sample_start..).unwrap_or_default();
        let match_flag = sample.windows(2).find(|pair| pair[0] == "-m");
        let keys = match (match_flag.map(|pair| pair[1]), sample.first()) {
            (Some("str" | "beg" | "sub" | "dir" | "dom" | "end"), _) => PatternType::Text,
            (Some("ip"), _) | (None, Some(&"src" | &"dst")) => PatternType::Networks,
            (None, Some(&"path" | &"url" | &"base" | &"path_beg" | &"path_end")) => {
                PatternType::Text
            }
            (None, Some(&"hdr(host)" | &"req.hdr(host)" | &"hdr_dom(host)")) => PatternType::Text,
            _ => PatternType::Other,
        };
        Self {
            // `-M` loads the file as a map.
            has_values: sample.contains(&"-M"),
            keys,
            ..Self::default()
        }
    }

    /// Returns whether HAProxy is certain to accept `text`. `false` means that HAProxy must check it.
    pub fn is_known_valid(self, text: &str) -> bool {
        match (self.keys, self.values) {
            (PatternType::Text, PatternType::Text) => true,
            (PatternType::Networks, PatternType::Text) => {
                let mut entries = entries(text, self.has_values);
                entries.all(|(key, _)| key.trim_end() == key && key.parse::<Network>().is_ok())
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_inferred_from_the_line_prefix() {
        use EntryOrder::{All, SameKey, SameNetwork};
        use PatternType::{Networks, Other, Text};
        // Each row is a line prefix and the expected `(has_values, order, keys, values)`.
        let cases = [
            ("use_backend %[path,map(", (true, SameKey, Text, Text)),
            ("\"hdr(host),lower,map_dom('", (true, All, Text, Text)),
            ("src,map_ip_int(\"", (true, SameNetwork, Networks, Other)),
            ("path,map_reg(opt@", (true, All, Other, Text)),
            ("http-request set-map(", (true, SameKey, Text, Text)),
            ("http-request del-acl(", (false, SameKey, Text, Text)),
            (
                "http-request deny if !{ src -f ",
                (false, SameKey, Networks, Text),
            ),
            ("acl a path -i -m sub -f \"", (false, SameKey, Text, Text)),
            (
                "acl a path -m reg -f a.lst -f ",
                (false, SameKey, Other, Text),
            ),
            ("acl a src -M -f ", (true, SameKey, Networks, Text)),
            ("acl a method -f ", (false, SameKey, Other, Text)),
        ];
        for (prefix, (has_values, order, keys, values)) in cases {
            let expected = PatternUsage {
                has_values,
                order,
                is_written_by_traffic: prefix.ends_with("-map(") || prefix.ends_with("-acl("),
                keys,
                values,
            };
            assert_eq!(PatternUsage::from_line_prefix(prefix), expected, "{prefix}");
        }
    }

    #[test]
    fn malformed_networks_and_regexes_need_validation_by_haproxy() {
        let networks = PatternUsage::from_line_prefix("src,map_ip(");
        assert!(networks.is_known_valid("# x\n192.0.2.1 a\n2001:db8::/32 b c\n"));
        assert!(!networks.is_known_valid("192.0.2.1 a\n192.0.2 b\n"));
        assert!(!PatternUsage::from_line_prefix("acl a path -m reg -f ").is_known_valid("^/a"));
    }
}
