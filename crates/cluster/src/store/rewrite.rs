//! Rewrites the store so that no erased data remains in its file.
//!
//! Freed pages in redb keep their contents until they are reused. The live data is therefore copied to a new file,
//! which replaces the old one.

use std::fs::File;
use std::path::{Path, PathBuf};

use hafleet_kit::file;
use redb::{
    Database, Key, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    TableHandle as _, Value, WriteTransaction,
};

use super::documents::{BODIES, CONFLICTS, HISTORY};
use super::members::MEMBERS;
use super::texts::{ATTACHMENTS, is_attachments_table};
use super::{META, META_TEXT, OpenMode, Store, StoreError, TransactionError, open_database};

impl Store {
    /// Copies the store to a new file and atomically replaces the old file, which is safe against `kill -9`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written. The stored data is then unchanged.
    pub(crate) fn rewrite(&self) -> Result<(), StoreError> {
        let temp_path = temp_path_for(&self.path);
        let file_error = |source| StoreError::File {
            path: temp_path.clone(),
            source,
        };
        // Remove a temporary file left by a killed agent.
        if let Err(error) = file::remove(&temp_path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(file_error(error));
        }
        // The write lock blocks all other access during the copy.
        let mut database = self.database.write();
        // `None` means that a disk error has closed the database. There is then nothing to copy from.
        let Some(old_database) = database.as_ref() else {
            return Ok(());
        };
        let new_database = open_database(&temp_path, OpenMode::CreateIfMissing)?;
        let copied =
            copy(old_database, &new_database).map_err(|failure| failure.with_path(&self.path));
        let replaced =
            copied.and_then(|()| file::rename(&temp_path, &self.path).map_err(file_error));
        if let Err(error) = replaced {
            drop(new_database);
            let _ = file::remove(&temp_path);
            return Err(error);
        }
        // Switch to the new file before syncing the directory, because the old file is gone even if the sync fails.
        *database = Some(new_database);
        let synced = File::open(file::parent_directory(&self.path));
        let synced = synced.and_then(|directory| directory.sync_all());
        synced.map_err(file_error)
    }
}

fn temp_path_for(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.new"))
}

fn copy(from: &Database, to: &Database) -> Result<(), TransactionError> {
    let (read, write) = (from.begin_read()?, to.begin_write()?);
    let mut copied_tables = vec![
        copy_table(&read, &write, META)?,
        copy_table(&read, &write, META_TEXT)?,
        copy_table(&read, &write, HISTORY)?,
        copy_table(&read, &write, BODIES)?,
        copy_table(&read, &write, CONFLICTS)?,
        copy_table(&read, &write, MEMBERS)?,
    ];
    if read
        .list_tables()?
        .any(|table| is_attachments_table(&table))
    {
        copied_tables.push(copy_table(&read, &write, ATTACHMENTS)?);
    }
    // Fail if the store has a table that is missing from the list above, because the rewrite would lose that table.
    let mut tables = read.list_tables()?;
    if let Some(uncopied) =
        tables.find(|table| !copied_tables.iter().any(|name| name == table.name()))
    {
        let reason = format!("rewriting the store would lose table {}", uncopied.name());
        return Err(TransactionError::Disk(reason));
    }
    drop(tables);
    write.commit()?;
    Ok(())
}

/// Copies a table and returns its name.
fn copy_table<K: Key + 'static, V: Value + 'static>(
    from: &ReadTransaction,
    to: &WriteTransaction,
    definition: TableDefinition<'_, K, V>,
) -> Result<String, TransactionError> {
    let source = from.open_table(definition)?;
    let mut target = to.open_table(definition)?;
    for entry in source.iter()? {
        let (key, value) = entry?;
        target.insert(key.value(), value.value())?;
    }
    Ok(definition.name().to_owned())
}
