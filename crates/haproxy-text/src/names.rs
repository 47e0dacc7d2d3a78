//! Validation of HAProxy identifiers and host names.

/// Returns whether `text` is a valid name for a proxy, server or cookie (Configuration Manual, section 4, "Proxies").
pub fn is_name(text: &str) -> bool {
    is_alphanumeric_or(text, "-_.:")
}

pub fn is_host_name(text: &str) -> bool {
    const MAX_DNS_NAME_LENGTH: usize = 253;
    text.len() <= MAX_DNS_NAME_LENGTH && is_alphanumeric_or(text, "-_.")
}

fn is_alphanumeric_or(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}
