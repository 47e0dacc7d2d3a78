//! Reads the credentials of a statistics page from a netrc file (`~/.netrc` or `$NETRC`), as curl does.

/// Returns the user and password from the first entry for `host` in `text`, or otherwise from the default entry.
pub(super) fn login(text: &str, host: &str) -> Option<(String, String)> {
    let mut tokens = text.split_whitespace().peekable();
    let mut host_entry: Option<(Option<String>, Option<String>)> = None;
    let mut default_entry: Option<(Option<String>, Option<String>)> = None;
    let mut in_host_entry: Option<bool> = None;
    while let Some(token) = tokens.next() {
        let mut entry = match in_host_entry {
            Some(true) => host_entry.as_mut(),
            Some(false) => default_entry.as_mut(),
            None => None,
        };
        match token {
            "machine" => {
                let is_match = tokens.next() == Some(host) && host_entry.is_none();
                in_host_entry = is_match.then_some(true);
                if is_match {
                    host_entry = Some((None, None));
                }
            }
            "default" => {
                in_host_entry = Some(false);
                default_entry = Some((None, None));
            }
            "login" => {
                let value = tokens.next().map(str::to_owned);
                if let Some(entry) = &mut entry {
                    entry.0 = value;
                }
            }
            "password" => {
                let value = tokens.next().map(str::to_owned);
                if let Some(entry) = &mut entry {
                    entry.1 = value;
                }
            }
            "account" => {
                tokens.next();
            }
            _ => {}
        }
    }
    let (user, password) = host_entry.or(default_entry)?;
    Some((user?, password.unwrap_or_default()))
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
