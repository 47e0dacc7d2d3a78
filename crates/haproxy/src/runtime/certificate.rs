//! Runtime API commands that inspect, replace, add and remove certificates.

use std::collections::BTreeMap;

use hafleet_model::secrets::Confidential;

use super::{Command, CommandError, RuntimeError, RuntimeSocket, one_line};

/// A certificate that a process has loaded from a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedCertificate {
    /// The path as it appears in the configuration.
    pub file: String,
    /// The start of the validity period, if HAProxy reports it. The format is HAProxy's: `Sep 12 21:20:13 2027 GMT`.
    pub not_before: Option<String>,
    /// The end of the validity period, in the same format.
    pub not_after: Option<String>,
    /// The DNS subject alternative names, or the common name if there are none.
    pub names: Vec<String>,
}

impl RuntimeSocket {
    /// Returns all certificates that the process has loaded (`show ssl cert`). Skips a certificate if its path cannot
    /// be used in a command, for example because it contains a space.
    ///
    /// # Errors
    /// Fails if a query fails.
    pub async fn served_certificates(&self) -> Result<Vec<ServedCertificate>, RuntimeError> {
        let reply = self.query(&Command::from_static("show ssl cert")).await?;
        let mut session = self.session().await?;
        let mut served = Vec::new();
        for file in loaded_files(&reply) {
            let Ok(command) = build_command(&["show", "ssl", "cert", file]) else {
                continue;
            };
            let reply = session.query(&command).await?;
            served.push(ServedCertificate {
                file: file.to_owned(),
                not_before: field_value(&reply, "notBefore:"),
                not_after: field_value(&reply, "notAfter:"),
                names: host_names(&reply),
            });
        }
        Ok(served)
    }

    /// Returns the hexadecimal SHA-1 fingerprint of the certificate at each of `paths` (`show ssl cert`). The value is
    /// `None` if HAProxy has not loaded the file. A path that cannot be used in a command gets no entry.
    ///
    /// # Errors
    /// Fails if a query fails.
    pub async fn certificate_fingerprints(
        &self,
        paths: &[&str],
    ) -> Result<BTreeMap<String, Option<String>>, RuntimeError> {
        let mut fingerprints = BTreeMap::new();
        if paths.is_empty() {
            return Ok(fingerprints);
        }
        let mut session = self.session().await?;
        for path in paths {
            if let Ok(command) = build_command(&["show", "ssl", "cert", path]) {
                let reply = session.query(&command).await?;
                fingerprints.insert((*path).to_owned(), field_value(&reply, "SHA1 FingerPrint:"));
            }
        }
        Ok(fingerprints)
    }

    /// Returns the paths of the loaded CA files (`show ssl ca-file`).
    pub(crate) async fn ca_files(&self) -> Result<Vec<String>, RuntimeError> {
        let reply = self
            .query(&Command::from_static("show ssl ca-file"))
            .await?;
        // Each line has the form `PATH - 1 certificate(s)`.
        let paths =
            loaded_files(&reply).map(|line| line.rsplit_once(" - ").map_or(line, |(path, _)| path));
        Ok(paths.map(str::to_owned).collect())
    }

    /// Atomically replaces the certificate loaded from `path` with `pem` (`set ssl cert`, `commit ssl cert`). Existing
    /// connections are not affected.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond or rejects the certificate, for example because it exceeds `tune.bufsize`.
    /// Errors never contain any part of `pem`.
    pub async fn replace_certificate(
        &self,
        path: &str,
        pem: &Confidential,
    ) -> Result<(), RuntimeError> {
        let set = build_command(&["set", "ssl", "cert", path])?;
        let commit = build_command(&["commit", "ssl", "cert", path])?;
        let set_result = self
            .query_with_payload(&set, Some(pem.expose().trim_end()))
            .await;
        let result = match set_result {
            // HAProxy confirms with "Transaction created" or "Transaction updated".
            Ok(reply) if reply.contains("Transaction ") => {
                self.execute_expecting(&commit, "Success!").await
            }
            Ok(reply) => Err(rejected(&set, &reply)),
            Err(error) => Err(error),
        };
        if result.is_err() {
            // An open transaction would block the next replacement. If none is open, the abort fails harmlessly.
            let abort = build_command(&["abort", "ssl", "cert", path])?;
            let _ = self.query(&abort).await;
        }
        result
    }

    /// Returns the paths of the loaded certificate lists (`show ssl crt-list`).
    pub(crate) async fn certificate_lists(&self) -> Result<Vec<String>, RuntimeError> {
        let reply = self
            .query(&Command::from_static("show ssl crt-list"))
            .await?;
        Ok(listed_paths(&reply))
    }

    /// Returns the certificate files in the crt-list at the path `list`. Returns `None` if that path cannot be used in
    /// a command.
    pub(crate) async fn certificates_in(
        &self,
        list: &str,
    ) -> Result<Option<Vec<String>>, RuntimeError> {
        let Ok(show) = build_command(&["show", "ssl", "crt-list", list]) else {
            return Ok(None);
        };
        Ok(Some(listed_paths(&self.query(&show).await?)))
    }

    /// Loads `pem` under the name `path`, and appends it to the crt-list `list`.
    pub(crate) async fn add_certificate(
        &self,
        list: &str,
        path: &str,
        pem: &Confidential,
    ) -> Result<(), RuntimeError> {
        // Ignore the reply, because it is an error if another crt-list already uses this certificate. If the command
        // fails for any other reason, `replace_certificate` fails too and reports the error.
        self.query(&build_command(&["new", "ssl", "cert", path])?)
            .await?;
        self.replace_certificate(path, pem).await?;
        let add = build_command(&["add", "ssl", "crt-list", list, path])?;
        self.execute_expecting(&add, "Success!").await
    }

    /// Removes the certificate `path` from `list`, and unloads it if it is no longer used.
    pub(crate) async fn remove_certificate(
        &self,
        list: &str,
        path: &str,
    ) -> Result<(), RuntimeError> {
        let remove = build_command(&["del", "ssl", "crt-list", list, path])?;
        self.execute_expecting(&remove, "deleted in crtlist")
            .await?;
        // Ignore the reply, because it is an error if another bind still uses the certificate, which then stays loaded.
        let unload = build_command(&["del", "ssl", "cert", path])?;
        self.query(&unload).await.map(drop)
    }

    async fn execute_expecting(
        &self,
        command: &Command,
        confirmation: &str,
    ) -> Result<(), RuntimeError> {
        let reply = self.query(command).await?;
        match reply.contains(confirmation) {
            true => Ok(()),
            false => Err(rejected(command, &reply)),
        }
    }
}

fn field_value(reply: &str, label: &str) -> Option<String> {
    let value = |line: &str| {
        line.strip_prefix(label)
            .map(|value| value.trim().to_owned())
    };
    reply.lines().find_map(value)
}

/// Extracts [`ServedCertificate::names`] from `reply`, the output of `show ssl cert FILE`.
fn host_names(reply: &str) -> Vec<String> {
    let alt_names = field_value(reply, "Subject Alternative Name:").unwrap_or_default();
    let alt_names = alt_names.split(", ");
    let names = alt_names.filter_map(|name| name.trim_end_matches(',').strip_prefix("DNS:"));
    let names: Vec<_> = names.map(str::to_owned).collect();
    if !names.is_empty() {
        return names;
    }
    let subject = field_value(reply, "Subject:").unwrap_or_default();
    let common_name = subject.split('/').find_map(|part| part.strip_prefix("CN="));
    common_name.into_iter().map(str::to_owned).collect()
}

/// Returns the files that `reply` lists under `# filename`. Files of open transactions, marked with `*`, are skipped.
fn loaded_files(reply: &str) -> impl Iterator<Item = &str> {
    let lines = reply.lines().skip_while(|line| *line != "# filename");
    lines
        .skip(1)
        .filter(|line| !line.is_empty() && !line.starts_with(['#', '*']))
}

/// Returns the path at the start of each line of `reply`, the output of `show ssl crt-list`.
fn listed_paths(reply: &str) -> Vec<String> {
    let lines = reply.lines().filter(|line| !line.starts_with('#'));
    let words = lines.filter_map(|line| line.split_whitespace().next());
    words.map(str::to_owned).collect()
}

/// Builds a command. If `args` are invalid, the error shows only the first three of them, such as `set ssl cert`.
fn build_command(args: &[&str]) -> Result<Command, RuntimeError> {
    Command::new(args).map_err(|error: CommandError| RuntimeError::Rejected {
        command: args[..args.len().min(3)].join(" "),
        message: error.to_string(),
    })
}

fn rejected(command: &Command, message: &str) -> RuntimeError {
    RuntimeError::Rejected {
        command: command.to_string(),
        message: one_line(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_certificate_details() {
        let reply = "Filename: /a.pem\nStatus: Used\nSerial: 36E6\nSHA1 FingerPrint: DCDD2B\nSubject: /CN=one\n";
        assert_eq!(
            field_value(reply, "SHA1 FingerPrint:").as_deref(),
            Some("DCDD2B")
        );
        assert_eq!(host_names(reply), ["one"]);
        let with_sans =
            "Subject Alternative Name: DNS:a.example, DNS:*.b.example, \nSubject: /C=NL/CN=one\n";
        assert_eq!(host_names(with_sans), ["a.example", "*.b.example"]);
        let not_found = "Can't display the certificate: Not found or the certificate is a bundle!";
        assert_eq!(field_value(not_found, "SHA1 FingerPrint:"), None);
    }

    #[test]
    fn file_list_skips_open_transactions() {
        let list = "# transaction\n*/c.pem\n# filename\n/a.pem\n/b.pem\n\n";
        assert_eq!(loaded_files(list).collect::<Vec<_>>(), ["/a.pem", "/b.pem"]);
        assert_eq!(loaded_files("Unknown command: 'ssl'\n").count(), 0);
    }
}
