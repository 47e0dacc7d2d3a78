//! Reads the credentials of a statistics page from a netrc file (`~/.netrc` or `$NETRC`), as curl does.

#[derive(Default)]
struct Entry {
    user: Option<String>,
    password: Option<String>,
}

/// The kind of entry that the parser is reading.
#[derive(Clone, Copy)]
enum Section {
    Host,
    Default,
    Ignored,
}

/// Returns the user and password from the first entry for `host` in `text`, or otherwise from the default entry.
pub(super) fn login(text: &str, host: &str) -> Option<(String, String)> {
    let mut tokens = text.split_whitespace();
    let mut host_entry: Option<Entry> = None;
    let mut default_entry: Option<Entry> = None;
    let mut section = Section::Ignored;
    while let Some(token) = tokens.next() {
        match token {
            "machine" => {
                if tokens.next() == Some(host) && host_entry.is_none() {
                    section = Section::Host;
                    host_entry = Some(Entry::default());
                } else {
                    section = Section::Ignored;
                }
            }
            "default" => {
                section = Section::Default;
                default_entry = Some(Entry::default());
            }
            "login" | "password" | "account" => {
                let value = tokens.next().map(str::to_owned);
                let entry = match section {
                    Section::Host => host_entry.as_mut(),
                    Section::Default => default_entry.as_mut(),
                    Section::Ignored => None,
                };
                match (entry, token) {
                    (Some(entry), "login") => entry.user = value,
                    (Some(entry), "password") => entry.password = value,
                    _ => {}
                }
            }
            _ => {}
        }
    }
    let entry = host_entry.or(default_entry)?;
    Some((entry.user?, entry.password.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_entry_takes_precedence_over_default() {
        let text = "machine a login u1 password p1\nmachine b\n  login u2\n  password p2\ndefault login u3 password p3\n";
        let lookup = |host: &str| login(text, host);
        assert_eq!(lookup("a"), Some(("u1".into(), "p1".into())));
        assert_eq!(lookup("b"), Some(("u2".into(), "p2".into())));
        assert_eq!(lookup("c"), Some(("u3".into(), "p3".into())));
        assert_eq!(login("machine a login u password p", "c"), None);
        assert_eq!(login("machine", "a"), None);
    }
}
