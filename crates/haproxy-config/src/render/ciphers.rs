//! Selects the cipher list of a bind, so that its `min_version` takes effect.

use hafleet_model::Spec;
use hafleet_model::spec::{Bind, BindTls, TlsVersion};

use crate::text::plain_words;

/// The cipher list suffix that allows TLS 1.0 and 1.1. OpenSSL 3 rejects those versions at any higher security level.
pub(crate) const LEGACY_SECURITY_LEVEL: &str = "@SECLEVEL=0";

/// Returns the cipher list that raw lines set for all binds.
pub(super) fn raw_default(spec: &Spec) -> Option<&str> {
    let texts = spec.global.raw.iter().chain(&spec.raw);
    last_argument(texts, "ssl-default-bind-ciphers")
}

/// Returns the value of the `ciphers` option of `bind`. `default` is the result of [`raw_default`].
pub(super) fn for_bind(bind: &Bind, tls: &BindTls, default: Option<&str>) -> Option<String> {
    let raw = last_argument(bind.raw.iter(), "ciphers").or(default);
    let ciphers = tls.ciphers.as_deref().or(raw).unwrap_or("DEFAULT");
    // Keep a level that the user has chosen. A raw list with a variable may contain one, and cannot be quoted.
    let may_set_level = ciphers.contains("@SECLEVEL") || ciphers.contains('$');
    match tls.min_version < TlsVersion::V1_2 && !may_set_level {
        true => Some(format!("{ciphers}:{LEGACY_SECURITY_LEVEL}")),
        false => tls.ciphers.clone(),
    }
}

/// Returns the word after the last `keyword` in the raw `texts`.
fn last_argument<'t>(texts: impl Iterator<Item = &'t String>, keyword: &str) -> Option<&'t str> {
    let lines = texts.flat_map(|text| text.lines());
    let words: Vec<_> = (lines.filter(|line| line.contains(keyword)))
        .flat_map(plain_words)
        .collect();
    let position = words.iter().rposition(|word| *word == keyword)?;
    words.get(position + 1).copied()
}
