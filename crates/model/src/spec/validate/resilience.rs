//! Validates a backend's retries, ejection, fail-open and queue limit.

use super::Validator;
use crate::spec::resilience::RawLines;
use crate::spec::{Backend, Mode, Retries, RetryOn};

/// The highest `count` and `budget` of retries in the spec.
const SPEC_LIMITS: (u8, u8) = (10, Retries::UNLIMITED_BUDGET);
/// The same for a part. Retries use connections and memory that all teams share.
const PART_LIMITS: (u8, u8) = (3, 25);

impl Validator<'_> {
    /// Rejects `resilient: true` at `path` if the spec has a template.
    pub(super) fn check_preset(&mut self, path: &str, is_set: bool) {
        if is_set && self.spec.template.is_some() {
            let message = "the preset has no effect with a `template`, which writes the backends itself: remove \
                 `resilient`";
            self.error(format!("{path}.resilient"), message);
        }
    }

    pub(super) fn check_resilience(&mut self, path: &str, backend: &Backend) {
        self.check_preset(path, backend.resilient == Some(true));
        if let Some(retries) = &backend.retries {
            self.check_retries(&format!("{path}.retries"), retries, backend);
        }
        if backend.max_queue == Some(0) {
            let message = "0 would reject every request: use at least 1, or remove `max_queue`";
            self.error(format!("{path}.max_queue"), message);
        }
        let ejects = backend.eject_after.is_some_and(|errors| errors > 0);
        let fails_open = backend.fail_open == Some(true);
        for (field, is_set) in [
            ("eject_after", ejects),
            ("fail_open", fails_open),
            ("close_when_down", backend.close_when_down),
        ] {
            if is_set && backend.health_check.is_none() {
                let message =
                    format!("`{field}` requires a `health_check`: add one, or remove `{field}`");
                return self.error(format!("{path}.{field}"), message);
            }
        }
        let raw = || RawLines::new(self.spec, backend);
        if (fails_open || ejects)
            && let Some(keyword) = raw().server_conflict()
        {
            let field = if fails_open {
                "fail_open"
            } else {
                "eject_after"
            };
            let message = format!(
                "a `raw` line uses `{keyword}`, so the agent cannot know which servers are in service: remove that \
                 line, or `{field}`"
            );
            self.error(format!("{path}.{field}"), message);
        } else if ejects && (backend.close_when_down || raw().closes_sessions()) {
            let message = "ejection would abort the server's other requests, because `close_when_down` or a `raw` \
                 `on-marked-down` closes them: remove one of the two settings";
            self.error(format!("{path}.eject_after"), message);
        }
    }

    fn check_retries(&mut self, path: &str, retries: &Retries, backend: &Backend) {
        let ((max_count, max_budget), scope) = match backend.part {
            Some(_) => (PART_LIMITS, " in a part"),
            None => (SPEC_LIMITS, ""),
        };
        for (field, value, min, max) in [
            ("count", retries.count, 0, max_count),
            ("budget", retries.budget, 1, max_budget),
        ] {
            if !(min..=max).contains(&value) {
                let message = format!("{value} is out of range{scope}: use {min} to {max}");
                self.error(format!("{path}.{field}"), message);
            }
        }
        let message = match retries.on.as_deref() {
            Some([]) => "the list is empty: add a failure, or disable retries with `count: 0`",
            Some(on) if backend.mode == Mode::Tcp && on != [RetryOn::Connect] => {
                "mode tcp can retry only failed connections: use `on: [connect]`, or mode http"
            }
            _ => return,
        };
        self.error(format!("{path}.on"), message);
    }
}
