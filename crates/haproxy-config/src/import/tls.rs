//! Resolves the TLS settings that `bind` and `server` lines inherit from `global`.

use super::words::{are_literal, words};
use crate::text::{Section, keyword};

/// HAProxy's default minimum TLS version (Configuration Manual, section 5.1, `ssl-min-ver`).
pub(super) const DEFAULT_MIN_VERSION: &str = "TLSv1.2";

/// The bind options that disable only versions below [`DEFAULT_MIN_VERSION`]. They never have an effect, because
/// HAProxy ignores them, with a warning, as soon as another option lowers the minimum.
pub(super) const OBSOLETE_OPTIONS: [&str; 3] = ["no-sslv3", "no-tlsv10", "no-tlsv11"];

/// The node and `global` settings that are needed to convert the TLS options of a `bind` or `server` line.
#[derive(Debug, Clone)]
pub(super) struct TlsContext<'a> {
    certificate_dir: &'a str,
    /// The `ssl-default-bind-options`. `None` if they depend on a variable or a condition.
    pub(super) default_versions: Option<Versions>,
    /// The `verify` option of servers that have none. `None` if it depends on a variable or a condition.
    pub(super) default_verify: Option<String>,
}

impl<'a> TlsContext<'a> {
    pub(super) fn new(sections: &[Section<'_>], certificate_dir: &'a str) -> Self {
        let default_versions =
            global_arguments(sections, "ssl-default-bind-options").map(|words| {
                let mut versions = Versions::default();
                for (index, word) in words.iter().enumerate() {
                    versions.apply(word, words.get(index + 1).map_or("", String::as_str));
                }
                versions
            });
        let verify = global_arguments(sections, "ssl-server-verify");
        Self {
            certificate_dir: certificate_dir.trim_end_matches('/'),
            default_versions,
            default_verify: verify.map(|mut words| words.pop().unwrap_or("required".into())),
        }
    }

    /// Returns the name by which a spec refers to `file`, which must be directly in the certificate directory.
    pub(super) fn certificate_name<'f>(&self, file: &'f str) -> Result<&'f str, String> {
        let relative = file.strip_prefix(self.certificate_dir);
        let name = relative.and_then(|rest| rest.strip_prefix('/'));
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        name.ok_or_else(|| {
            let dir = self.certificate_dir;
            format!(
                "{file} is not a file in the nodes' certificate directory {dir}: upload it with \
                 `hafleet certificate put`, or select your directory with --certificate-dir"
            )
        })
    }
}

/// Returns the arguments of all `global` lines with the keyword `name`, or `None` if such a line is conditional or has
/// a variable.
fn global_arguments(sections: &[Section<'_>], name: &str) -> Option<Vec<String>> {
    let (mut arguments, mut if_depth) = (Vec::new(), 0_usize);
    let global = sections.iter().filter(|section| section.kind() == "global");
    for (_, line) in global.flat_map(|section| &section.lines) {
        match keyword(line) {
            ".if" => if_depth += 1,
            ".endif" => if_depth = if_depth.saturating_sub(1),
            word if word == name && if_depth > 0 => return None,
            word if word == name => arguments.extend(words(line).into_iter().skip(1)),
            _ => {}
        }
    }
    are_literal(&arguments).then_some(arguments)
}

/// The options that select the TLS versions of a bind. Version names, such as `TLSv1.2`, sort from oldest to newest.
#[derive(Debug, Clone, Default)]
pub(super) struct Versions {
    min: Option<String>,
    pub(super) max: Option<String>,
    disables_1_2: bool,
    disables_1_3: bool,
}

impl Versions {
    /// Applies the bind `option`. Returns `false` if the option does not select TLS versions.
    pub(super) fn apply(&mut self, option: &str, value: &str) -> bool {
        match option {
            "ssl-min-ver" => self.min = Some(value.to_owned()),
            "ssl-max-ver" => self.max = Some(value.to_owned()),
            "no-tlsv12" => self.disables_1_2 = true,
            "no-tlsv13" => self.disables_1_3 = true,
            _ if option.starts_with("force-") => {
                let version = option.replace("force-tlsv1", "TLSv1.");
                self.min = Some(version.replace("force-sslv3", "SSLv3"));
                self.max.clone_from(&self.min);
            }
            _ => return OBSOLETE_OPTIONS.contains(&option),
        }
        true
    }

    /// Returns the equivalent values of `ssl-min-ver` and `ssl-max-ver`.
    pub(super) fn range(&self) -> (&str, Option<&str>) {
        match (self.min.as_deref(), self.max.as_deref()) {
            // HAProxy ignores `no-tlsv…` if either limit is set.
            (Some(min), max) => (min, max),
            (None, Some(max)) => (max.min(DEFAULT_MIN_VERSION), Some(max)),
            (None, None) => {
                let min = self.disables_1_2.then_some("TLSv1.3");
                let max = self.disables_1_3.then_some("TLSv1.2");
                (min.unwrap_or(DEFAULT_MIN_VERSION), max)
            }
        }
    }
}
