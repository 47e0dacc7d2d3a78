//! Kinds of backends, for those that come while HAProxy runs (`add backend`, Management Guide, section 9.3).
//!
//! Such a backend is made of a `defaults` section that has a name and was there when the process started. So the file ends with one
//! for each kind of backend that it has: what the defaults say, and then what the backends of this kind say besides their servers.
//! Nothing else reads these sections, and all other lines are as they would be without them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use hafleet_model::Digest;

use super::lines::{Excerpt, Lines, Mark};
use crate::text::plain_words;

/// What may stand in such a section of the words that people write into the defaults. HAProxy has ended itself at `add backend` where
/// certain others did.
const KEYWORDS: [&str; 10] = [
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
/// The same of options.
const OPTIONS: [&str; 10] = [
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

/// The kinds of a configuration under construction.
#[derive(Debug, Default)]
pub(super) struct Kinds {
    /// What the defaults say; none where no backend can come.
    inherited: Option<Excerpt>,
    all: BTreeMap<Arc<str>, Excerpt>,
    /// Their names by what they say. A thousand backends are of a few kinds.
    names: HashMap<String, Arc<str>>,
}

impl Kinds {
    /// None yet, of backends that inherit what was written since `defaults`.
    pub(super) fn inheriting(lines: &Lines, defaults: Mark, raw: &[String]) -> Self {
        let mut raw = raw.iter().flat_map(|text| text.lines());
        Self {
            inherited: raw.all(is_harmless).then(|| lines.since(defaults)),
            ..Self::default()
        }
    }

    /// The name of the kind of a backend that says what was written since `section`.
    pub(super) fn of(&mut self, lines: &Lines, section: Mark) -> Option<Arc<str>> {
        let inherited = self.inherited.as_ref()?;
        let own = lines.since(section);
        if let Some(name) = self.names.get(own.text()) {
            return Some(Arc::clone(name));
        }
        let text = [inherited.text(), own.text()].concat();
        let digest = Digest::of(text.as_bytes()).to_string();
        let name: Arc<str> = format!("hafleet-{}", &digest[..16]).into();
        self.names.insert(own.text().to_owned(), Arc::clone(&name));
        self.all.insert(Arc::clone(&name), own);
        Some(name)
    }

    /// Writes them, which has to come after all else: a section without `from` takes the last `defaults` before it.
    pub(super) fn write(self, lines: &mut Lines) {
        let Some(inherited) = self.inherited else {
            return;
        };
        for (name, own) in self.all {
            lines.aside(&format!("defaults {name}"), [&inherited, &own]);
        }
    }
}

fn is_harmless(line: &str) -> bool {
    match plain_words(line).as_slice() {
        [] => true,
        ["no", "option", option, ..] | ["option", option, ..] => OPTIONS.contains(option),
        [keyword, ..] => KEYWORDS.contains(keyword),
    }
}
