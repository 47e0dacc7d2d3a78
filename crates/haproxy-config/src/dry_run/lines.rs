//! A builder for the dry-run configuration that records the original number of each line.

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

    /// Adds `line` in place of the original's 0-based line `number`.
    pub(super) fn copy(&mut self, number: usize, line: &str) {
        self.push(number + 1, line);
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
        for (number, line) in &section.lines {
            let words = plain_words(line);
            let is_conditional_directive = words.first().is_some_and(|word| word.starts_with('.'));
            if is_conditional_directive || filter(&words) {
                self.copy(*number, line);
            }
        }
    }

    /// Copies only directives such as `.if` and `.endif`, because their counterparts may be in another section.
    pub(super) fn copy_conditionals(&mut self, section: &Section<'_>) {
        self.copy_matching(section, |_| false);
    }

    pub(super) fn finish(self) -> (String, Vec<usize>) {
        (self.text, self.origins)
    }
}
