//! Backend templates, from which a running HAProxy creates backends (`add backend`, Management Guide, section 9.3).
//!
//! `add backend` needs a named `defaults` section that existed when the process started. The file therefore ends with
//! one such section for each distinct combination of backend settings. Each holds the spec's defaults, followed by the
//! backend's lines except its servers. Nothing else refers to these sections, so they do not affect the rest of the
//! configuration.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use hafleet_model::Digest;

use super::lines::{Excerpt, Lines, Mark};
use crate::text::plain_words;

/// The keywords that a template may inherit from `defaults.raw`. Some other keywords make `add backend` crash HAProxy.
const SAFE_KEYWORDS: [&str; 10] = [
    "backlog",
    "errorfile",
    "fullconn",
    "http-reuse",
    "log",
    "maxconn",
    "mode",
    "retries",
    "retry-on",
    "timeout",
];
/// The `option` names that are safe in a backend template.
const SAFE_OPTIONS: [&str; 10] = [
    "abortonclose",
    "dontlognull",
    "forwardfor",
    "http-server-close",
    "httplog",
    "idle-close-on-response",
    "log-health-checks",
    "redispatch",
    "srvtcpka",
    "tcplog",
];

#[derive(Debug, Default)]
pub(super) struct BackendTemplates {
    /// The lines of the `defaults` section, or `None` if backends cannot be added at runtime.
    inherited: Option<Excerpt>,
    by_name: BTreeMap<Arc<str>, Excerpt>,
    /// Maps a backend's lines to its template's name. This saves computing the same digest for many similar backends.
    names: HashMap<String, Arc<str>>,
}

impl BackendTemplates {
    /// Creates an empty set of templates. Each template will inherit the lines written since the mark `defaults`.
    /// `raw` is the spec's `defaults.raw`. If a line of `raw` is unsafe in a template, no template is ever created.
    pub(super) fn inheriting(lines: &Lines, defaults: Mark, raw: &[String]) -> Self {
        let mut raw = raw.iter().flat_map(|text| text.lines());
        Self {
            inherited: raw.all(is_safe_in_template).then(|| lines.since(defaults)),
            ..Self::default()
        }
    }

    /// Returns the name of the template for the backend lines written since `section`. Creates the template if needed.
    pub(super) fn get_or_insert(&mut self, lines: &Lines, section: Mark) -> Option<Arc<str>> {
        let inherited = self.inherited.as_ref()?;
        let backend_lines = lines.since(section);
        if let Some(name) = self.names.get(backend_lines.text()) {
            return Some(Arc::clone(name));
        }
        let text = [inherited.text(), backend_lines.text()].concat();
        let digest = Digest::of(text.as_bytes()).to_string();
        let name: Arc<str> = format!("hafleet-{}", &digest[..16]).into();
        self.names
            .insert(backend_lines.text().to_owned(), Arc::clone(&name));
        self.by_name.insert(Arc::clone(&name), backend_lines);
        Some(name)
    }

    /// Writes the templates. They must come last, because a section without `from` inherits from the preceding
    /// `defaults`.
    pub(super) fn write(self, lines: &mut Lines) {
        let Some(inherited) = self.inherited else {
            return;
        };
        for (name, backend_lines) in self.by_name {
            lines.backend_template(&format!("defaults {name}"), [&inherited, &backend_lines]);
        }
    }
}

fn is_safe_in_template(line: &str) -> bool {
    match plain_words(line).as_slice() {
        [] => true,
        ["no", "option", option, ..] | ["option", option, ..] => SAFE_OPTIONS.contains(option),
        [keyword, ..] => SAFE_KEYWORDS.contains(keyword),
    }
}
