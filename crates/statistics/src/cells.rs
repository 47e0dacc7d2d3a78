//! Compact storage for table cells, and the CSV reader that fills it. A table with 10,000 rows has two million cells.

/// A list of strings stored in one buffer of at most [`Self::MAX_BYTES`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cells {
    /// Each value, followed by a comma. A CSV line without quotes can therefore be copied whole.
    text: String,
    /// The end offset of each value in `text`.
    ends: Vec<u32>,
}

impl Cells {
    pub(crate) const MAX_BYTES: usize = u32::MAX as usize - 1;

    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self {
            text: String::with_capacity(bytes),
            ends: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn push(&mut self, value: &str) {
        self.text.push_str(value);
        self.ends.push(saturating_u32(self.text.len()));
        self.text.push(',');
    }

    /// Appends the values of the first CSV record (RFC 4180) in `csv`, and returns the text after that record.
    pub(crate) fn push_record<'a>(&mut self, csv: &'a str) -> &'a str {
        let (line, rest) = csv.split_once('\n').unwrap_or((csv, ""));
        if line.contains('"') {
            return self.push_quoted_record(csv);
        }
        let start = self.text.len();
        self.text.push_str(line.trim_end_matches('\r'));
        self.text.push(',');
        let mut count = self.ends.len();
        self.ends.resize(count + self.text.len() - start, 0);
        // A third of the bytes are commas, so a branch on them would often be mispredicted.
        let mut offset = saturating_u32(start);
        let ends = self.ends.as_mut_slice();
        for byte in &self.text.as_bytes()[start..] {
            ends[count] = offset;
            count += usize::from(*byte == b',');
            offset = offset.wrapping_add(1);
        }
        self.ends.truncate(count);
        rest
    }

    fn push_quoted_record<'a>(&mut self, mut csv: &'a str) -> &'a str {
        loop {
            // An escaped quote ends one quoted run and starts the next.
            while let Some(quoted) = csv.strip_prefix('"') {
                let (run, rest) = quoted.split_once('"').unwrap_or((quoted, ""));
                self.text.push_str(run);
                if rest.starts_with('"') {
                    self.text.push('"');
                }
                csv = rest;
            }
            let end = csv.bytes().position(|byte| matches!(byte, b',' | b'\n'));
            let (value, rest) = csv.split_at(end.unwrap_or(csv.len()));
            let Some(rest) = rest.strip_prefix(',') else {
                self.push(value.trim_end_matches('\r'));
                return rest;
            };
            self.push(value);
            csv = rest;
        }
    }

    /// Keeps the first `count` values.
    pub(crate) fn truncate(&mut self, count: usize) {
        self.ends.truncate(count);
        let end = self.ends.last().map_or(0, |end| *end as usize + 1);
        self.text.truncate(end);
    }

    pub(crate) fn get(&self, index: usize) -> Option<&str> {
        let start = match index.checked_sub(1) {
            Some(previous) => *self.ends.get(previous)? as usize + 1,
            None => 0,
        };
        self.text.get(start..*self.ends.get(index)? as usize)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}

fn saturating_u32(end: usize) -> u32 {
    u32::try_from(end).unwrap_or(u32::MAX)
}
