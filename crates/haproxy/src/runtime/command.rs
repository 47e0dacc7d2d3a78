//! Runtime API commands, validated to prevent command injection.

use std::fmt;

use hafleet_statistics::TrafficTotals;

/// An argument that could terminate the command or start another one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid Runtime API argument {0:?}: expected printable ASCII without spaces, ';' or '\\'")]
pub struct CommandError(String);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command(String);

impl Command {
    /// Joins `args` into a command.
    ///
    /// # Errors
    /// Fails if an argument is empty or contains syntax of the Runtime API (Management Guide, section 9.3): `;` and
    /// newlines end a command, `\` escapes, spaces separate arguments, and `<<` starts a payload.
    pub fn new(args: &[&str]) -> Result<Self, CommandError> {
        for arg in args {
            let is_valid = !arg.is_empty()
                && !arg.starts_with("<<")
                && arg
                    .chars()
                    .all(|c| c.is_ascii_graphic() && c != ';' && c != '\\');
            if !is_valid {
                return Err(CommandError(arg.chars().take(80).collect()));
            }
        }
        Ok(Self(args.join(" ")))
    }

    /// Like [`Self::new`], but appends `values` with their special characters escaped.
    ///
    /// # Errors
    /// Fails if a value is empty, contains a control character other than a tab, or starts with `#0x`, which HAProxy
    /// interprets as the ID of a map or ACL entry.
    pub(crate) fn with_values(args: &[&str], values: &[&str]) -> Result<Self, CommandError> {
        let mut command = Self::new(args)?;
        for value in values {
            let is_forbidden = |c: char| c.is_control() && c != '\t';
            if value.is_empty() || value.starts_with("#0x") || value.contains(is_forbidden) {
                return Err(CommandError(value.chars().take(80).collect()));
            }
            command.0.push(' ');
            for c in value.chars() {
                if " \t;\\<".contains(c) {
                    command.0.push('\\');
                }
                command.0.push(c);
            }
        }
        Ok(command)
    }

    /// Joins `commands` into one line, which HAProxy executes in order.
    pub(crate) fn batch(commands: &[Self]) -> Self {
        let commands: Vec<_> = commands.iter().map(|command| command.0.as_str()).collect();
        Self(commands.join(";"))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether this is an `ssl` command, such as `show ssl cert`.
    pub(super) fn is_ssl(&self) -> bool {
        self.0.split(' ').nth(1) == Some("ssl")
    }

    /// Creates a command from trusted static text, without validating it.
    pub(crate) fn from_static(text: &'static str) -> Self {
        Self(text.to_owned())
    }

    /// Completes a `show stat PROXY TYPE_MASK SERVER` command that starts with `text`, such as `show stat -1`. As a
    /// proxy or server ID, -1 means all.
    pub(crate) fn with_type_mask(text: &'static str, mask: u8) -> Self {
        Self(format!("{text} {mask} -1"))
    }

    /// Creates the `show stat` command for the rows from which [`TrafficTotals`] are computed.
    pub(crate) fn show_traffic() -> Self {
        let mask = TrafficTotals::KINDS.iter().map(|kind| kind.mask()).sum();
        Self::with_type_mask("show stat -1", mask)
    }

    /// Creates the `show stat` command for one or all servers (type mask 4) of a backend, by `iid` and `sid`.
    pub(crate) fn show_server_stat(backend: u64, server: Option<u64>) -> Self {
        let server = server.map_or(-1, i128::from);
        Self(format!("show stat {backend} 4 {server}"))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_cannot_inject_commands() {
        assert_eq!(
            Command::new(&["show", "info"]).unwrap().to_string(),
            "show info"
        );
        for arg in ["", "a b", "a;b", "a\nb", "a\\b", "ü", "<<", "\0"] {
            assert!(Command::new(&["set", arg]).is_err(), "{arg:?}");
        }
    }

    #[test]
    fn values_are_escaped_as_one_argument() {
        let command = Command::with_values(&["add", "acl", "#1"], &[r"a b;c\ü<<"]).unwrap();
        assert_eq!(command.to_string(), r"add acl #1 a\ b\;c\\ü\<\<");
        for value in ["", "a\nb", "#0x1", "\0"] {
            assert!(
                Command::with_values(&["del"], &[value]).is_err(),
                "{value:?}"
            );
        }
    }
}
