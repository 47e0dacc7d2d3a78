//! Avoids a reload after an agent died between adding servers to HAProxy and recording them in the applied state.
//!
//! The *applied state* (`applied.json`) is the agent's record of what HAProxy runs. If a running server is not in it,
//! the planner normally reloads, because HAProxy does not report all of that server's options. However, the interrupted
//! apply wrote the options to `haproxy.cfg` before it added the server. If they match the desired options, the planner
//! can keep (*reuse*) the server.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{ApplyError, Proxy};
use crate::render::RenderedConfig;
use crate::text::{plain_words, sections};

impl Proxy {
    /// Marks the new servers of `rendered` as reusable if the interrupted apply wrote the same lines for them.
    pub(super) fn recognize_unrecorded_servers(
        &self,
        rendered: &RenderedConfig,
    ) -> Result<(), ApplyError> {
        // `interrupted_config` is the `haproxy.cfg` of the interrupted apply. It is outdated after the first new apply.
        let is_first_apply = self.inspector.shared.last_applied.lock().is_none();
        let interrupted_text = self.interrupted_config.as_ref().filter(|_| is_first_apply);
        let Some(interrupted_text) = interrupted_text else {
            return Ok(());
        };
        let Some(mut current) = self.current.borrow().clone() else {
            return Ok(());
        };

        let desired_text = self.config_text(rendered, &current.socket)?;
        let (interrupted, desired) = (server_lines(interrupted_text), server_lines(&desired_text));
        let servers_with_same_line = rendered.servers().filter(|server| {
            let key = (&*server.backend, &*server.name);
            let line = interrupted.get(&key);
            line.is_some() && line == desired.get(&key)
        });
        if let Some(applied) = &mut current.applied {
            Arc::make_mut(applied).allow_reuse(servers_with_same_line);
        }
        self.current.send_replace(Some(current));
        Ok(())
    }
}

/// Returns the `server` lines of a configuration, by section name and server name.
fn server_lines(text: &str) -> BTreeMap<(&str, &str), &str> {
    let mut lines = BTreeMap::new();
    for section in sections(text) {
        for (_, line) in &section.lines {
            if let (Some(backend), ["server", name, ..]) = (section.name(), &plain_words(line)[..])
            {
                lines.insert((backend, *name), *line);
            }
        }
    }
    lines
}
