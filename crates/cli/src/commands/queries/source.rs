//! Parses `--stats [NAME=]URL`, the location of a standalone HAProxy's statistics.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::failure::Failure;

/// A load balancer that no agent manages.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StatsSource {
    /// The name shown in results. It never contains a password.
    pub(crate) name: String,
    pub(crate) location: StatsLocation,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum StatsLocation {
    Http(StatsPageUrl),
    Unix(PathBuf),
    /// A stats socket over TCP, as `HOST:PORT`.
    Tcp(String),
    /// A saved statistics page.
    File(PathBuf),
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StatsPageUrl {
    pub(crate) is_tls: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The path, including the `;csv` suffix that selects CSV output.
    pub(crate) path: String,
    /// The user and password from the URL.
    pub(crate) credentials: Option<(String, String)>,
}

/// Shows only the name, because the location may contain a password.
impl fmt::Debug for StatsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StatsSource").field(&self.name).finish()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceError(String);

impl std::error::Error for SourceError {}

impl fmt::Display for SourceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}; expected http://HOST:PORT/PATH;csv, https://…, unix:/PATH, tcp://HOST:PORT, or the \
             path of a file or socket",
            self.0
        )
    }
}

/// A `--stats` argument. A parse error is stored here instead of being returned to clap, because clap would print the
/// whole argument, including any password.
#[derive(Debug, Clone)]
pub(crate) struct StatsArg(Result<StatsSource, SourceError>);

impl StatsArg {
    /// Returns the parsed source.
    ///
    /// # Errors
    /// Fails if the argument is invalid.
    pub(crate) fn source(&self) -> Result<&StatsSource, Failure> {
        let source = self.0.as_ref();
        source.map_err(|error| Failure::invalid(format_args!("--stats: {error}")))
    }
}

impl FromStr for StatsArg {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.parse()))
    }
}

impl FromStr for StatsSource {
    type Err = SourceError;

    fn from_str(text: &str) -> Result<Self, SourceError> {
        let (name, url) = match text.split_once('=') {
            Some((name, url)) if is_name(name) => (Some(name), url),
            _ => (None, text),
        };
        let location = parse_location(url)?;
        let default_name = match &location {
            StatsLocation::Http(page) => url
                .split_once("://")
                .and_then(|(_, rest)| mask_ambiguous_url(rest, &page.path))
                .unwrap_or_else(|| format!("{}:{}", bracketed(&page.host), page.port)),
            StatsLocation::Unix(path) | StatsLocation::File(path) => path.display().to_string(),
            StatsLocation::Tcp(address) => address.clone(),
        };
        Ok(Self {
            name: name.map_or(default_name, str::to_owned),
            location,
        })
    }
}

/// Returns whether `text` can be the NAME in `NAME=URL`, as opposed to the start of a URL that contains `=`.
fn is_name(text: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    !text.is_empty() && text.chars().all(is_name_char)
}

/// Encloses an IPv6 address in brackets, so that a port can follow it.
fn bracketed(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

fn parse_location(url: &str) -> Result<StatsLocation, SourceError> {
    for (scheme, is_tls) in [("http://", false), ("https://", true)] {
        if let Some(rest) = url.strip_prefix(scheme) {
            return parse_page_url(rest, is_tls).map(StatsLocation::Http);
        }
    }
    if let Some(rest) = url.strip_prefix("tcp:") {
        let address = rest.trim_start_matches('/').to_owned();
        if address.contains('@') {
            return Err(SourceError(
                "a stats socket accepts no user or password".to_owned(),
            ));
        }
        let port = address
            .rsplit_once(':')
            .map(|(_, port)| port.parse::<u16>());
        return match port {
            Some(Ok(_)) => Ok(StatsLocation::Tcp(address)),
            _ => Err(SourceError(format!("{address:?} has no port"))),
        };
    }
    if let Some(path) = url.strip_prefix("unix:") {
        let path = path.strip_prefix("//").unwrap_or(path);
        return Ok(StatsLocation::Unix(path.into()));
    }
    let path = url.strip_prefix("file:").unwrap_or(url);
    let path = path.strip_prefix("//").unwrap_or(path);
    if path.is_empty() || path.contains("://") {
        // Report only the scheme, because the rest may contain a password.
        let scheme = path.split(':').next().unwrap_or_default();
        return Err(SourceError(format!("unsupported scheme {scheme:?}")));
    }
    if let Some(masked) = mask_password(path)
        && !Path::new(path).exists()
    {
        return Err(SourceError(format!(
            "{masked:?} is neither a URL nor an existing file"
        )));
    }
    Ok(if is_socket(Path::new(path)) {
        StatsLocation::Unix(path.into())
    } else {
        StatsLocation::File(path.into())
    })
}

/// Masks the password in `USER:PASSWORD@REST`, up to the last `@`. Returns `None` if `text` does not have that form.
fn mask_password(text: &str) -> Option<String> {
    let (userinfo, rest) = text.rsplit_once('@')?;
    let (user, _) = userinfo.split_once(':')?;
    (!user.contains(['/', '['])).then(|| format!("{user}:***@{rest}"))
}

/// Returns the text to show for an ambiguous URL, which is `url` with its password masked. Returns `None` if the parsed
/// host and port are safe to show instead.
///
/// A URL is ambiguous if its parsed `path` contains `@`. For example, `ada:12/34@lb1/stats` parses as host `ada` and
/// port 12, but the user may have meant the password `12/34`. Showing `ada:12` would reveal the start of that password.
fn mask_ambiguous_url(url: &str, path: &str) -> Option<String> {
    if !path.contains('@') {
        return None;
    }
    mask_password(url)
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Parses `[USER:PASSWORD@]HOST[:PORT][/PATH]`, the part of an HTTP URL after the scheme.
fn parse_page_url(url: &str, is_tls: bool) -> Result<StatsPageUrl, SourceError> {
    let search_start = path_search_start(url);
    let (authority, path) = match url[search_start..].find('/') {
        Some(index) => url.split_at(search_start + index),
        None => (url, "/"),
    };
    let (userinfo, address) = match authority.rsplit_once('@') {
        Some((userinfo, address)) => (Some(userinfo), address),
        None => (None, authority),
    };
    let credentials = userinfo.map(|userinfo| {
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        (percent_decode(user), percent_decode(password))
    });
    let default_port = if is_tls { 443 } else { 80 };
    let shown = mask_ambiguous_url(url, path).unwrap_or_else(|| address.to_owned());
    let invalid = || SourceError(format!("invalid address {shown:?}"));
    let (host, port) = split_host_and_port(address);
    let port = match port {
        Some(port) => port.parse::<u16>().map_err(|_| invalid())?,
        None => default_port,
    };
    if host.is_empty() || !path.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(invalid());
    }
    let path = if path.contains(";csv") {
        path.to_owned()
    } else {
        format!("{path};csv")
    };
    Ok(StatsPageUrl {
        is_tls,
        host: host.to_owned(),
        port,
        path,
        credentials,
    })
}

fn split_host_and_port(address: &str) -> (&str, Option<&str>) {
    if let Some(rest) = address.strip_prefix('[')
        && let Some((ipv6_host, after_host)) = rest.split_once(']')
    {
        return (ipv6_host, after_host.strip_prefix(':'));
    }
    match address.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (address, None),
    }
}

/// Returns the offset from which to search for the `/` that starts the path. This is normally 0.
///
/// Users often do not percent-encode passwords, so a password may contain `/`, as in `ada:s3/cret@lb1/stats`. This case
/// is recognised by the text before the first `/`: `ada:s3` is not a valid `HOST:PORT`. The search then starts after
/// the last `@`.
fn path_search_start(url: &str) -> usize {
    let before_slash = url.split('/').next().unwrap_or_default();
    let port = before_slash.rsplit_once(':').map(|(_, port)| port);
    let is_address = port.is_none_or(|port| port.parse::<u16>().is_ok());
    let slash_is_in_password = !before_slash.contains('@') && !is_address;
    match url.rfind('@') {
        Some(index) if slash_is_in_password => index + 1,
        _ => 0,
    }
}

/// Decodes percent-encoding (RFC 3986, section 2.1). Invalid escapes are left unchanged.
fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        let hex_digits = tail
            .get(..2)
            .and_then(|digits| std::str::from_utf8(digits).ok());
        let escaped_byte = hex_digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match (first, escaped_byte) {
            (b'%', Some(byte)) => {
                bytes.push(byte);
                rest = tail.get(2..).unwrap_or_default();
            }
            _ => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> StatsSource {
        text.parse().unwrap()
    }

    #[test]
    fn each_location_kind_is_parsed() {
        let StatsLocation::Http(page) = parse("http://ada:p%40ss@lb1:8404/stats").location else {
            panic!("expected an HTTP location");
        };
        assert_eq!(
            (page.host.as_str(), page.port, page.path.as_str()),
            ("lb1", 8404, "/stats;csv")
        );
        assert_eq!(page.credentials, Some(("ada".into(), "p@ss".into())));
        let StatsLocation::Http(page) =
            parse("https://[2001:db8::1]/haproxy?stats;csv;norefresh").location
        else {
            panic!("expected an HTTP location");
        };
        assert_eq!(
            (page.host.as_str(), page.port, page.is_tls),
            ("2001:db8::1", 443, true)
        );
        assert_eq!(page.path, "/haproxy?stats;csv;norefresh");
        assert!(parse("unix:/run/h.sock").location == StatsLocation::Unix("/run/h.sock".into()));
        assert!(
            parse("tcp://127.0.0.1:9999").location == StatsLocation::Tcp("127.0.0.1:9999".into())
        );
        assert!(
            parse("/tmp/no-such-file.csv").location
                == StatsLocation::File("/tmp/no-such-file.csv".into())
        );
    }

    #[test]
    fn password_may_contain_unencoded_slash_and_at_sign() {
        let StatsLocation::Http(page) = parse("http://ada:s3/cr@t@lb1:8404/stats").location else {
            panic!("expected an HTTP location");
        };
        assert_eq!(
            page.credentials,
            Some(("ada".to_owned(), "s3/cr@t".to_owned()))
        );
    }

    #[test]
    fn names_and_errors_omit_passwords() {
        assert_eq!(parse("http://ada:secret@lb1:8404/stats").name, "lb1:8404");
        let arg = "http://ada:s3cret@lb1:port/stats"
            .parse::<StatsArg>()
            .unwrap();
        let error = arg.source().unwrap_err().to_string();
        assert!(!error.contains("s3cret"), "{error}");
        assert_eq!(parse("edge=http://ada:secret@lb1/stats").name, "edge");
        assert!(!format!("{:?}", parse("http://ada:secret@lb1/")).contains("secret"));
        for text in [
            "ftp://ada:secret@lb1/x",
            "http://ada:secret@lb1:x/",
            "http://ada:secret@/",
        ] {
            let error = text.parse::<StatsSource>().unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn invalid_locations_are_rejected() {
        for text in ["", "tcp://host", "http://:80/", "x://y"] {
            assert!(text.parse::<StatsSource>().is_err(), "{text}");
        }
    }

    #[test]
    fn malformed_and_ambiguous_urls_do_not_reveal_passwords() {
        // Every fragment of these passwords is either `4711` or `secret`. `is_leak` searches for both strings, so it
        // also detects the leak of only part of a password.
        let urls = [
            "http://ada:4711/secret@lb1/stats",
            "http://ada:secret@secret/secret@lb1/stats",
            "http://ada:secret:4711/secret@lb1/stats",
            "http://ada:secret@secret:secret/secret@lb1/stats",
            "http:/ada:secret@lb1/stats",
            "tcp://ada:secret@lb1",
            "tcp://ada:secret@lb1:9999",
            "ada:secret@lb1:8404/stats",
            "ada:4711/secret@lb1/stats",
            "ada:secret://secret@lb1/stats",
        ];
        let shown = urls.map(|url| match url.parse::<StatsSource>() {
            Ok(source) => source.name,
            Err(error) => error.to_string(),
        });
        let is_leak = |text: &&String| text.contains("secret") || text.contains("4711");
        assert_eq!(shown.iter().filter(is_leak).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn path_may_contain_at_sign() {
        let StatsLocation::Http(page) = parse("http://lb1:8404/st@ts").location else {
            panic!("expected an HTTP location");
        };
        assert_eq!(
            (page.host.as_str(), page.port, page.path.as_str()),
            ("lb1", 8404, "/st@ts;csv")
        );
        assert_eq!(parse("/tmp/10:00@lb1.csv").name, "/tmp/10:00@lb1.csv");
    }
}
