//! An in-memory copy of the keys under a prefix.

use std::collections::BTreeMap;

/// A complete, sorted snapshot of keys and values. Both are arbitrary bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keys {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The latest etcd revision that the snapshot reflects.
    revision: i64,
}

impl Keys {
    pub(super) fn new(values: BTreeMap<Vec<u8>, Vec<u8>>, revision: i64) -> Self {
        Self { values, revision }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Applies a change at `revision`. A `value` of `None` deletes the key.
    pub(super) fn apply(&mut self, key: &[u8], value: Option<&[u8]>, revision: i64) {
        match value {
            Some(value) => self.values.insert(key.to_vec(), value.to_vec()),
            None => self.values.remove(key),
        };
        self.revision = self.revision.max(revision);
    }

    /// Iterates over the keys that start with `prefix` and their values, with the prefix removed.
    pub(crate) fn under_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.values.iter().filter_map(|(key, value)| {
            let rest = key.strip_prefix(prefix.as_bytes())?;
            Some((rest, value.as_slice()))
        })
    }
}

/// Builds a snapshot at revision 1 for tests.
#[cfg(test)]
impl<K: Into<Vec<u8>>, V: Into<Vec<u8>>> FromIterator<(K, V)> for Keys {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let values = pairs
            .into_iter()
            .map(|(key, value)| (key.into(), value.into()));
        Self::new(values.collect(), 1)
    }
}
