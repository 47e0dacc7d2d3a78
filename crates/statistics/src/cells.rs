//! Compact storage for table cells. A table with 10,000 rows has two million cells, most of them empty.

use csv::StringRecord;

/// A list of strings stored in one buffer of at most [`Self::MAX_BYTES`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cells {
    text: String,
    /// The end offset of each value in `text`.
    ends: Vec<u32>,
}

impl Cells {
    pub(crate) const MAX_BYTES: usize = u32::MAX as usize;

    pub(crate) fn push(&mut self, value: &str) {
        self.text.push_str(value);
        self.ends.push(saturating_u32(self.text.len()));
    }

    pub(crate) fn extend(&mut self, record: &StringRecord) {
        let start = self.text.len();
        self.text.push_str(record.as_slice());
        let ranges = (0..record.len()).map(|index| record.range(index).unwrap_or_default());
        self.ends
            .extend(ranges.map(|range| saturating_u32(start + range.end)));
    }

    pub(crate) fn get(&self, index: usize) -> Option<&str> {
        let start = match index.checked_sub(1) {
            Some(previous) => *self.ends.get(previous)?,
            None => 0,
        };
        let end = *self.ends.get(index)?;
        self.text.get(start as usize..end as usize)
    }
}

fn saturating_u32(end: usize) -> u32 {
    u32::try_from(end).unwrap_or(u32::MAX)
}
