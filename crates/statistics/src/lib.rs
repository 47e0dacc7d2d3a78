//! HAProxy's statistics page as comma-separated values (Management Guide, section 9.1): one row for each frontend,
//! backend, server and listener.
//!
//! The page is kept as HAProxy wrote it and read by the names of its columns, so that every column of every version is
//! there. Less of it, by rows and by columns, is a page again: that is how a part of it goes over the wire.

mod cells;
mod figures;

use std::collections::{BTreeMap, BTreeSet};

use csv::{ReaderBuilder, StringRecord, Writer};

use cells::Cells;
pub use figures::{Figures, RESPONSES, errors};

/// What a row is about (`type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKind {
    /// A whole frontend.
    Frontend,
    /// A whole backend.
    Backend,
    /// A server.
    Server,
    /// One bind of a frontend (only with `option socket-stats`).
    Listener,
}

impl RowKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Frontend, Self::Backend, Self::Server, Self::Listener];

    fn read(text: &str) -> Option<Self> {
        match text {
            "0" => Some(Self::Frontend),
            "1" => Some(Self::Backend),
            "2" => Some(Self::Server),
            "3" => Some(Self::Listener),
            _ => None,
        }
    }

    /// The bit that asks HAProxy for rows of this kind (Management Guide, section 9.3, `show stat`).
    pub fn mask(self) -> u8 {
        match self {
            Self::Frontend => 1,
            Self::Backend => 2,
            Self::Server => 4,
            Self::Listener => 8,
        }
    }
}

/// Why a text is not a statistics page.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StatisticsError {
    /// It begins otherwise.
    #[error(
        "expected HAProxy's statistics header `# pxname,svname,`, but found {0:?}"
    )]
    NoHeader(String),
    /// A column that is always there is not.
    #[error("missing column {0}")]
    NoColumn(&'static str),
    /// A row ends too early: the page was cut off.
    #[error("row {row} has {found} of {wanted} columns; the page is truncated")]
    CutOff {
        /// Which, from 1, without the header.
        row: usize,
        /// How many it has.
        found: usize,
        /// How many the header has.
        wanted: usize,
    },
    /// A row is of no kind that the manual knows.
    #[error("row {row} has type {found:?}; expected 0 to 3")]
    UnknownKind {
        /// Which, from 1, without the header.
        row: usize,
        /// What it says.
        found: String,
    },
    /// It is not comma-separated values.
    #[error("invalid CSV: {0}")]
    Garbled(String),
}

/// Which part of a page is wanted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selection {
    /// Rows of these kinds.
    pub kinds: BTreeSet<RowKind>,
    /// These columns; `pxname`, `svname` and `type` are always there.
    pub columns: Columns,
    /// Only rows of these frontends and backends; none for all.
    pub proxies: Option<BTreeSet<String>>,
}

/// Which columns are wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Columns {
    /// Those, by HAProxy's names.
    Some(BTreeSet<String>),
    /// All that there are.
    All,
}

impl Default for Columns {
    fn default() -> Self {
        Self::Some(BTreeSet::new())
    }
}

impl Columns {
    /// Adds `name`.
    pub fn want(&mut self, name: &str) {
        if let Self::Some(names) = self {
            names.insert(name.to_owned());
        }
    }

    /// Whether `name` is wanted.
    pub fn has(&self, name: &str) -> bool {
        match self {
            Self::Some(names) => names.contains(name),
            Self::All => true,
        }
    }
}

/// Whether a `check_status` is that of a server whose first check is still to come, or under way, which HAProxy marks by a star.
pub fn is_untested(check_status: &str) -> bool {
    check_status.trim_start_matches("* ") == "INI"
}

const KEYS: [&str; 3] = ["pxname", "svname", "type"];

/// The place of each name in `header`; of one that stands twice, the first.
fn columns(header: &StringRecord) -> BTreeMap<Box<str>, usize> {
    let mut columns = BTreeMap::new();
    for (place, name) in header.iter().enumerate() {
        columns.entry(name.into()).or_insert(place);
    }
    columns
}

/// A statistics page, or a part of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statistics {
    header: StringRecord,
    /// The place of each column: HAProxy has some two hundred.
    columns: BTreeMap<Box<str>, usize>,
    places: [usize; 3],
    /// What each row is about.
    kinds: Vec<RowKind>,
    /// For each row as many as the header has.
    cells: Cells,
}

/// One row of a page.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    page: &'a Statistics,
    kind: RowKind,
    /// The place of its first value among the page's.
    first: usize,
}

impl<'a> Row<'a> {
    /// What it is about.
    pub fn kind(self) -> RowKind {
        self.kind
    }

    /// The frontend's or backend's name (`pxname`).
    pub fn proxy(self) -> &'a str {
        self.at(self.page.places[0]).unwrap_or_default()
    }

    /// The server's or listener's name, or `FRONTEND` or `BACKEND` (`svname`).
    pub fn service(self) -> &'a str {
        self.at(self.page.places[1]).unwrap_or_default()
    }

    /// The value of a column; none where HAProxy leaves it empty, and where it has no such column.
    pub fn field(self, name: &str) -> Option<&'a str> {
        self.at(self.page.column(name)?)
    }

    /// The value at the place of a column, as [`Statistics::column`] gives it; none where it is empty.
    pub fn at(self, place: usize) -> Option<&'a str> {
        let place = (place < self.page.header.len()).then(|| self.first + place)?;
        self.page.cells.get(place).filter(|value| !value.is_empty())
    }

    /// The values of all columns, empty ones too.
    fn values(self) -> impl Iterator<Item = &'a str> {
        (0..self.page.header.len()).map(move |place| self.at(place).unwrap_or_default())
    }

    /// The value of a column that counts.
    pub fn number(self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    /// Such as `OPEN`, `UP`, `DOWN`, `MAINT`, `UP 1/3`, `no check` (`status`).
    pub fn status(self) -> &'a str {
        self.field("status").unwrap_or_default()
    }

    /// Whether the first health check of a server is still to come (`check_status` is `INI`): HAProxy says whether it sends it
    /// traffic, and nobody knows whether it works.
    pub fn is_untested(self) -> bool {
        self.field("check_status").is_some_and(is_untested)
    }

    /// All columns that are not empty, with their values.
    pub fn fields(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let columns = self.page.header.iter().zip(self.values());
        columns.filter(|(name, value)| !name.is_empty() && *name != "-" && !value.is_empty())
    }
}

impl Statistics {
    /// Reads a whole page, strictly: a page that was cut off is an error and never a short page.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(page: &str) -> Result<Self, StatisticsError> {
        let table = page
            .strip_prefix("# ")
            .ok_or_else(|| StatisticsError::NoHeader(page.chars().take(40).collect()))?;
        if table.len() > Cells::MAX_BYTES {
            return Err(StatisticsError::Garbled("the page exceeds 4 GiB".to_owned()));
        }
        let garbled = |error: csv::Error| StatisticsError::Garbled(error.to_string());
        let mut reader = ReaderBuilder::new()
            .flexible(true)
            .from_reader(table.as_bytes());
        let header = reader.headers().map_err(garbled)?.clone();
        let place = |name: &'static str| {
            let place = header.iter().position(|column| column == name);
            place.ok_or(StatisticsError::NoColumn(name))
        };
        let places = [place(KEYS[0])?, place(KEYS[1])?, place(KEYS[2])?];
        let (mut kinds, mut cells) = (Vec::new(), Cells::default());
        let mut record = StringRecord::new();
        while reader.read_record(&mut record).map_err(garbled)? {
            let row = kinds.len() + 1;
            if record.len() < header.len() {
                return Err(StatisticsError::CutOff {
                    row,
                    found: record.len(),
                    wanted: header.len(),
                });
            }
            // What stands behind the last column that has a name means nothing.
            record.truncate(header.len());
            let found = record.get(places[2]).unwrap_or_default();
            let kind = RowKind::read(found).ok_or_else(|| StatisticsError::UnknownKind {
                row,
                found: found.chars().take(40).collect(),
            })?;
            kinds.push(kind);
            cells.extend(&record);
        }
        Ok(Self {
            columns: columns(&header),
            header,
            places,
            kinds,
            cells,
        })
    }

    /// The names of its columns, in their order.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.header.iter()
    }

    /// The place of a column, for those who read it of many rows.
    pub fn column(&self, name: &str) -> Option<usize> {
        self.columns.get(name).copied()
    }

    /// How many rows it has.
    pub fn len(&self) -> usize {
        self.kinds.len()
    }

    /// Whether it has no row.
    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Its rows, in HAProxy's order.
    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.kinds.iter().enumerate().map(|(row, kind)| Row {
            page: self,
            kind: *kind,
            first: row * self.header.len(),
        })
    }

    /// Its rows of one kind.
    pub fn of(&self, kind: RowKind) -> impl Iterator<Item = Row<'_>> {
        self.rows().filter(move |row| row.kind == kind)
    }

    /// The backend of that name.
    pub fn backend(&self, name: &str) -> Option<Row<'_>> {
        self.of(RowKind::Backend).find(|row| row.proxy() == name)
    }

    /// The server `name` of `backend`.
    pub fn server(&self, backend: &str, name: &str) -> Option<Row<'_>> {
        self.of(RowKind::Server)
            .find(|row| row.proxy() == backend && row.service() == name)
    }

    /// The part that is wanted, as a page.
    #[must_use]
    pub fn select(&self, selection: &Selection) -> Self {
        let is_wanted =
            |name: &str| KEYS.contains(&name) || (name != "-" && selection.columns.has(name));
        let kept: Vec<usize> = (0..self.header.len())
            .filter(|place| self.header.get(*place).is_some_and(is_wanted))
            .collect();
        let header = kept.iter().filter_map(|place| self.header.get(*place));
        let header: StringRecord = header.collect();
        let place = |name: &str| header.iter().position(|column| column == name);
        let places = KEYS.map(|name| place(name).unwrap_or_default());
        let rows = self.rows().filter(|row| {
            let proxies = selection.proxies.as_ref();
            selection.kinds.contains(&row.kind)
                && proxies.is_none_or(|proxies| proxies.contains(row.proxy()))
        });
        let (mut kinds, mut cells) = (Vec::new(), Cells::default());
        for row in rows {
            kinds.push(row.kind);
            for place in &kept {
                cells.push(row.at(*place).unwrap_or_default());
            }
        }
        Self {
            columns: columns(&header),
            header,
            places,
            kinds,
            cells,
        }
    }

    /// The page as text, as [`Self::parse`] reads it.
    pub fn to_csv(&self) -> String {
        let mut writer = Writer::from_writer(b"# ".to_vec());
        // Writing to memory does not fail.
        let _ = writer.write_record(&self.header);
        for row in self.rows() {
            let _ = writer.write_record(row.values());
        }
        let bytes = writer.into_inner().unwrap_or_default();
        String::from_utf8(bytes).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
