//! The store's format version and its migrations.
//!
//! A store is migrated one version at a time, in a single transaction. A released migration step must never change.

use std::path::Path;

use redb::{ReadableTable as _, WriteTransaction};

use super::documents::{BODIES, CONFLICTS, HISTORY};
use super::members::MEMBERS;
use super::{META, META_TEXT, StoreError, TransactionError};

pub(super) const CURRENT_FORMAT: u64 = 1;
const FORMAT_KEY: &str = "format";

pub(super) fn migrate(transaction: &WriteTransaction, path: &Path) -> Result<(), TransactionError> {
    let mut metadata = transaction.open_table(META)?;
    let stored_format = metadata.get(FORMAT_KEY)?.map_or(0, |format| format.value());
    if stored_format > CURRENT_FORMAT {
        return Err(TransactionError::Rejected(StoreError::TooNew {
            path: path.to_owned(),
            found: stored_format,
            known: CURRENT_FORMAT,
        }));
    }
    for format in stored_format..CURRENT_FORMAT {
        // Each iteration migrates from `format` to `format + 1`. Format 0 is a new store without tables.
        if format == 0 {
            create_tables(transaction)?;
        }
    }
    if stored_format < CURRENT_FORMAT {
        metadata.insert(FORMAT_KEY, CURRENT_FORMAT)?;
    }
    Ok(())
}

fn create_tables(transaction: &WriteTransaction) -> Result<(), TransactionError> {
    transaction.open_table(META_TEXT)?;
    transaction.open_table(HISTORY)?;
    transaction.open_table(BODIES)?;
    transaction.open_table(CONFLICTS)?;
    transaction.open_table(MEMBERS)?;
    Ok(())
}

/// Overwrites the format version, to simulate a store written by a newer release.
#[cfg(test)]
pub(super) fn set_format(
    transaction: &WriteTransaction,
    format: u64,
) -> Result<(), TransactionError> {
    transaction.open_table(META)?.insert(FORMAT_KEY, format)?;
    Ok(())
}
