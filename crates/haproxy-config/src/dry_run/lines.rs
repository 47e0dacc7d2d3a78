//! Builds the configuration for a dry run from the original `haproxy.cfg`, and records where each line came from.

use crate::text::{Section, plain_words};

#[derive(Debug, Default)]
pub(super) struct Lines {
    text: String,
    /// For each line of `text`, its 1-based number in the original, or 0 for an added line.
    origins: Vec<usize>,
}

impl Lines {
    /// Adds a line that has no counterpart in the original.
    pub(super) fn add(&mut self, line: &str) {
        self.push(0, line);
    }

    /// Appends `line`, and records that it corresponds to the 0-based `line_index` of the original.
    pub(super) fn copy(&mut self, line_index: usize, line: &str) {
        self.push(line_index + 1, line);
    }

    fn push(&mut self, origin: usize, line: &str) {
        self.text.push_str(line);
        self.text.push('\n');
        self.origins.push(origin);
    }

    /// Copies the lines of `section` that satisfy `filter`, and all conditional directives such as `.if`.
    pub(super) fn copy_matching(
        &mut self,
        section: &Section<'_>,
        filter: impl Fn(&[&str]) -> bool,
    ) {
        for (line_index, line) in &section.lines {
            let words = plain_words(line);
            let is_conditional_directive = words.first().is_some_and(|word| word.starts_with('.'));
            if is_conditional_directive || filter(&words) {
                self.copy(*line_index, line);
            }
        }
    }

    /// Copies only the conditional directives of `section`. Even a dropped section must keep them, because an `.if` and
    /// its `.endif` can be in different sections.
    pub(super) fn copy_conditionals(&mut self, section: &Section<'_>) {
        self.copy_matching(section, |_| false);
    }

    pub(super) fn finish(self) -> (String, Vec<usize>) {
        (self.text, self.origins)
    }
}

/// Returns the `options` that are listed in `flags` or `valued`, with a space before each word. The options in `valued`
/// take a value, so the word that follows them is returned too.
pub(super) fn select_options(options: &[&str], flags: &[&str], valued: &[&str]) -> String {
    let mut selected = String::new();
    let mut options = options.iter();
    while let Some(option) = options.next() {
        if flags.contains(option) {
            selected.push_str(&format!(" {option}"));
        } else if valued.contains(option)
            && let Some(value) = options.next()
        {
            selected.push_str(&format!(" {option} {value}"));
        }
    }
    selected
}
