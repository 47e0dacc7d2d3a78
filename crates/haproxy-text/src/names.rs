//! Validation of HAProxy identifiers and host names.

/// Returns whether `text` is a valid name for a proxy, server or cookie (Configuration Manual, section 4, "Proxies").
pub fn is_name(text: &str) -> bool {
    is_made_of(text, "-_.:")
}

/// Returns whether `text` is a valid host name for a server.
pub fn is_host_name(text: &str) -> bool {
    text.len() <= 253 && is_made_of(text, "-_.")
}

fn is_made_of(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}
