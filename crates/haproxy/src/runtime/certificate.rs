//! Certificates of a running process: which one it serves from a file, another one in its place, and more or fewer at a bind.

use std::collections::BTreeMap;

use hafleet_model::secrets::Confidential;

use super::{Command, CommandError, RuntimeError, RuntimeSocket, one_line};

/// A certificate that a process serves from a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedCertificate {
    /// The file, as the configuration names it.
    pub file: String,
    /// Since when it is valid, as HAProxy writes it: `Sep 12 21:20:13 2027 GMT`; none where HAProxy does not say.
    pub not_before: Option<String>,
    /// Until when, likewise.
    pub not_after: Option<String>,
    /// The host names that it is good for: its alternative names, or else its common name.
    pub names: Vec<String>,
}

impl RuntimeSocket {
    /// All certificates that the process serves (`show ssl cert`).
    ///
    /// # Errors
    /// When there is no answer.
    pub async fn served_certificates(&self) -> Result<Vec<ServedCertificate>, RuntimeError> {
        let reply = self.ask(&Command::fixed("show ssl cert")).await?;
        let mut session = self.session().await?;
        let mut served = Vec::new();
        for file in loaded(&reply) {
            let Ok(command) = command(&["show", "ssl", "cert", file]) else {
                continue;
            };
            let reply = session.ask(&command).await?;
            served.push(ServedCertificate {
                file: file.to_owned(),
                not_before: value(&reply, "notBefore:"),
                not_after: value(&reply, "notAfter:"),
                names: names(&reply),
            });
        }
        Ok(served)
    }

    /// The SHA-1, in hexadecimal, of the certificate that the process serves from each of the files `paths` (`show ssl cert`,
    /// Management Guide, section 9.3); none for a file that it has not loaded. Paths that cannot stand in a command are left out.
    ///
    /// # Errors
    /// When there is no answer.
    pub async fn certificates(
        &self,
        paths: &[&str],
    ) -> Result<BTreeMap<String, Option<String>>, RuntimeError> {
        let mut served = BTreeMap::new();
        if paths.is_empty() {
            return Ok(served);
        }
        let mut session = self.session().await?;
        for path in paths {
            if let Ok(command) = command(&["show", "ssl", "cert", path]) {
                let reply = session.ask(&command).await?;
                served.insert((*path).to_owned(), value(&reply, "SHA1 FingerPrint:"));
            }
        }
        Ok(served)
    }

    /// The files of authorities that the process has read (`show ssl ca-file`).
    ///
    /// # Errors
    /// When there is no answer.
    pub(crate) async fn authorities(&self) -> Result<Vec<String>, RuntimeError> {
        let reply = self.ask(&Command::fixed("show ssl ca-file")).await?;
        let lines =
            loaded(&reply).map(|line| line.rsplit_once(" - ").map_or(line, |(path, _)| path));
        Ok(lines.map(str::to_owned).collect())
    }

    /// Has the process serve `pem` from now on instead of what it loaded from the file `path` (`set ssl cert`, `commit
    /// ssl cert`). Connections that are there go on. Either it is replaced whole or not at all.
    ///
    /// # Errors
    /// When there is no answer, or HAProxy refuses; one that is longer than its `tune.bufsize` cannot be sent this way.
    /// No error has a part of `pem` in it.
    pub async fn replace_certificate(
        &self,
        path: &str,
        pem: &Confidential,
    ) -> Result<(), RuntimeError> {
        let set = command(&["set", "ssl", "cert", path])?;
        let commit = command(&["commit", "ssl", "cert", path])?;
        let replaced = match self.answered(&set, Some(pem.expose().trim_end())).await {
            Ok(reply) if reply.contains("Transaction ") => self.expect(&commit, "Success!").await,
            Ok(reply) => Err(refused(&set, &reply)),
            Err(error) => Err(error),
        };
        if replaced.is_err() {
            // What was begun would stand in the way of the next. That there is nothing to abort is no fault.
            let abort = command(&["abort", "ssl", "cert", path])?;
            let _ = self.ask(&abort).await;
        }
        replaced
    }

    /// The lists of certificates that the process has read (`show ssl crt-list`).
    ///
    /// # Errors
    /// When there is no answer.
    pub(crate) async fn certificate_lists(&self) -> Result<Vec<String>, RuntimeError> {
        let reply = self.ask(&Command::fixed("show ssl crt-list")).await?;
        Ok(listed(&reply))
    }

    /// The files of the certificates in `list`; none where that cannot stand in a command.
    ///
    /// # Errors
    /// When there is no answer.
    pub(crate) async fn certificates_in(
        &self,
        list: &str,
    ) -> Result<Option<Vec<String>>, RuntimeError> {
        let Ok(show) = command(&["show", "ssl", "crt-list", list]) else {
            return Ok(None);
        };
        Ok(Some(listed(&self.ask(&show).await?)))
    }

    /// Has the binds with `list` serve `pem` too, as if the list ended with the file `path`.
    ///
    /// # Errors
    /// As [`Self::replace_certificate`].
    pub(crate) async fn add_certificate(
        &self,
        list: &str,
        path: &str,
        pem: &Confidential,
    ) -> Result<(), RuntimeError> {
        // Another list may have it already. If it is missing after this, the next command says so.
        self.ask(&command(&["new", "ssl", "cert", path])?).await?;
        self.replace_certificate(path, pem).await?;
        let add = command(&["add", "ssl", "crt-list", list, path])?;
        self.expect(&add, "Success!").await
    }

    /// Has the binds with `list` serve the certificate of the file `path` no more.
    ///
    /// # Errors
    /// When there is no answer, or HAProxy refuses.
    pub(crate) async fn remove_certificate(
        &self,
        list: &str,
        path: &str,
    ) -> Result<(), RuntimeError> {
        let remove = command(&["del", "ssl", "crt-list", list, path])?;
        self.expect(&remove, "deleted in crtlist").await?;
        // HAProxy refuses this while another bind has it.
        let forget = command(&["del", "ssl", "cert", path])?;
        self.ask(&forget).await.map(drop)
    }

    /// Gives `command`, which has failed unless its answer has `words`.
    async fn expect(&self, command: &Command, words: &str) -> Result<(), RuntimeError> {
        let reply = self.ask(command).await?;
        match reply.contains(words) {
            true => Ok(()),
            false => Err(refused(command, &reply)),
        }
    }
}

/// What HAProxy says of a certificate behind `name`.
fn value(reply: &str, name: &str) -> Option<String> {
    let value = |line: &str| line.strip_prefix(name).map(|value| value.trim().to_owned());
    reply.lines().find_map(value)
}

/// The host names of a certificate of which HAProxy says `reply`.
fn names(reply: &str) -> Vec<String> {
    let alternative = value(reply, "Subject Alternative Name:").unwrap_or_default();
    let alternative = alternative.split(", ");
    let names = alternative.filter_map(|name| name.trim_end_matches(',').strip_prefix("DNS:"));
    let names: Vec<_> = names.map(str::to_owned).collect();
    if !names.is_empty() {
        return names;
    }
    let subject = value(reply, "Subject:").unwrap_or_default();
    let common = subject.split('/').find_map(|part| part.strip_prefix("CN="));
    common.into_iter().map(str::to_owned).collect()
}

/// The files that `reply` lists, without those of replacements that are under way.
fn loaded(reply: &str) -> impl Iterator<Item = &str> {
    let lines = reply.lines().skip_while(|line| *line != "# filename");
    lines
        .skip(1)
        .filter(|line| !line.is_empty() && !line.starts_with(['#', '*']))
}

/// The first word of each line of `reply` that is no comment.
fn listed(reply: &str) -> Vec<String> {
    let lines = reply.lines().filter(|line| !line.starts_with('#'));
    let words = lines.filter_map(|line| line.split_whitespace().next());
    words.map(str::to_owned).collect()
}

fn command(words: &[&str]) -> Result<Command, RuntimeError> {
    Command::new(words).map_err(|error: CommandError| RuntimeError::Refused {
        command: words[..words.len().min(3)].join(" "),
        words: error.to_string(),
    })
}

fn refused(command: &Command, words: &str) -> RuntimeError {
    RuntimeError::Refused {
        command: command.to_string(),
        words: one_line(words),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_is_found_and_a_file_that_is_not_loaded_has_none() {
        let reply = "Filename: /a.pem\nStatus: Used\nSerial: 36E6\nSHA1 FingerPrint: DCDD2B\nSubject: /CN=one\n";
        assert_eq!(value(reply, "SHA1 FingerPrint:").as_deref(), Some("DCDD2B"));
        assert_eq!(names(reply), ["one"]);
        let named =
            "Subject Alternative Name: DNS:a.example, DNS:*.b.example, \nSubject: /C=NL/CN=one\n";
        assert_eq!(names(named), ["a.example", "*.b.example"]);
        let none = "Can't display the certificate: Not found or the certificate is a bundle!";
        assert_eq!(value(none, "SHA1 FingerPrint:"), None);
        let list = "# transaction\n*/c.pem\n# filename\n/a.pem\n/b.pem\n\n";
        assert_eq!(loaded(list).collect::<Vec<_>>(), ["/a.pem", "/b.pem"]);
        assert_eq!(loaded("Unknown command: 'ssl'\n").count(), 0);
    }
}
