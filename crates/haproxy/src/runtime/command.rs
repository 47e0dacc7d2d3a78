//! Commands of the Runtime API, which cannot be made to hold a second one.

use std::fmt;

use hafleet_statistics::Figures;

/// A word that would end the command or begin another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid Runtime API argument {0:?}: expected printable ASCII without spaces, ';' or '\\'"
)]
pub struct CommandError(String);

/// One command, as words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command(String);

impl Command {
    /// The command of these words.
    ///
    /// # Errors
    /// When a word has what would end the command or begin another (Management Guide, section 9.3: `;` and line ends;
    /// `\` escapes, and spaces part words; `<<` begins a payload).
    pub fn new(words: &[&str]) -> Result<Self, CommandError> {
        for word in words {
            let is_word = !word.is_empty()
                && !word.starts_with("<<")
                && word
                    .chars()
                    .all(|c| c.is_ascii_graphic() && c != ';' && c != '\\');
            if !is_word {
                return Err(CommandError(word.chars().take(80).collect()));
            }
        }
        Ok(Self(words.join(" ")))
    }

    /// The same with `values` behind, which may be anything that a line can hold: what means something is escaped.
    ///
    /// # Errors
    /// When one of them is nothing, has a control character, or begins as what HAProxy takes for the address of an entry does (`#0x`).
    pub(crate) fn with_values(words: &[&str], values: &[&str]) -> Result<Self, CommandError> {
        let mut command = Self::new(words)?;
        for value in values {
            let is_unspeakable = |c: char| c.is_control() && c != '\t';
            if value.is_empty() || value.starts_with("#0x") || value.contains(is_unspeakable) {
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

    /// `commands` as one, which HAProxy carries out in turn.
    pub(crate) fn in_turn(commands: &[Self]) -> Self {
        let commands: Vec<_> = commands.iter().map(|command| command.0.as_str()).collect();
        Self(commands.join(";"))
    }

    /// Its length, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// A command without values.
    pub(crate) fn fixed(text: &'static str) -> Self {
        Self(text.to_owned())
    }

    /// `show stat` of some kinds of rows of all proxies.
    pub(crate) fn masked(text: &'static str, mask: u8) -> Self {
        Self(format!("{text} {mask} -1"))
    }

    /// `show stat` of what [`Figures`] are read from.
    pub(crate) fn figures() -> Self {
        let mask = Figures::KINDS.iter().map(|kind| kind.mask()).sum();
        Self::masked("show stat -1", mask)
    }
}

impl Command {
    /// `show stat` of the servers of the backend that HAProxy has under the number `id` (`iid`).
    pub(crate) fn servers_of(id: u64) -> Self {
        Self(format!("show stat {id} 4 -1"))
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
    fn a_word_cannot_begin_another_command() {
        assert_eq!(
            Command::new(&["show", "info"]).unwrap().to_string(),
            "show info"
        );
        for word in ["", "a b", "a;b", "a\nb", "a\\b", "ü", "<<", "\0"] {
            assert!(Command::new(&["set", word]).is_err(), "{word:?}");
        }
    }

    #[test]
    fn a_value_is_one_word_whatever_it_has() {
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
