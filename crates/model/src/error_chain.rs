//! Single-line formatting of an error and its sources, for logs, status and RPC responses.

use std::error::Error;

/// Joins the messages of `error` and its sources with colons. Skips a message that an earlier message already quotes.
pub fn with_causes(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !message.contains(&text) {
            message = format!("{message}: {text}");
        }
        cause = error.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<Layer>>);

    #[test]
    fn repeated_cause_is_skipped() {
        let errno = Layer("errno 28", None);
        let cause = Layer("disk full", Some(Box::new(errno)));
        let error = Layer("cannot write: disk full", Some(Box::new(cause)));
        assert_eq!(with_causes(&error), "cannot write: disk full: errno 28");
    }
}
