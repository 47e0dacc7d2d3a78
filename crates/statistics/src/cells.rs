//! The values of a table in one text. Ten thousand rows have two million of them, and most are empty.

use csv::StringRecord;

/// Values, one after the other. They have at most [`Self::MAX_BYTES`] in all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cells {
    text: String,
    /// Where in the text each ends.
    ends: Vec<u32>,
}

impl Cells {
    pub(crate) const MAX_BYTES: usize = u32::MAX as usize;

    /// Adds `value`.
    pub(crate) fn push(&mut self, value: &str) {
        self.text.push_str(value);
        self.ends.push(short(self.text.len()));
    }

    /// Adds all values of `record`.
    pub(crate) fn extend(&mut self, record: &StringRecord) {
        let begin = self.text.len();
        self.text.push_str(record.as_slice());
        let ranges = (0..record.len()).map(|place| record.range(place).unwrap_or_default());
        self.ends
            .extend(ranges.map(|range| short(begin + range.end)));
    }

    /// The value that was added as the one at `place`, from 0.
    pub(crate) fn get(&self, place: usize) -> Option<&str> {
        let begin = match place.checked_sub(1) {
            Some(before) => *self.ends.get(before)?,
            None => 0,
        };
        let end = *self.ends.get(place)?;
        self.text.get(begin as usize..end as usize)
    }
}

fn short(end: usize) -> u32 {
    u32::try_from(end).unwrap_or(u32::MAX)
}
