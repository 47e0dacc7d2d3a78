//! The store's ID, which ties a node's vote to its data.
//!
//! The ID is valid only while `store_id_generation` equals `generation`. 0.5.0 raises only the latter, so running that
//! release invalidates the ID until it is assigned again.

use hafleet_model::voters::StoreId;
use redb::{ReadableTable, Table};

use super::{GENERATION, META, Store, StoreError, TransactionError};

const STORE_ID: &str = "store_id";
const STORE_ID_GENERATION: &str = "store_id_generation";

fn read(
    meta: &impl ReadableTable<&'static str, u64>,
    key: &str,
) -> Result<Option<u64>, TransactionError> {
    Ok(meta.get(key)?.map(|number| number.value()))
}

/// Stores `generation`. A valid ID stays valid, and a new store gets an ID.
pub(super) fn set_generation(
    meta: &mut Table<'_, &'static str, u64>,
    generation: u64,
) -> Result<(), TransactionError> {
    let previous = read(meta, GENERATION)?;
    if previous.is_none() {
        meta.insert(STORE_ID, generation)?;
    }
    if previous == read(meta, STORE_ID_GENERATION)? {
        meta.insert(STORE_ID_GENERATION, generation)?;
    }
    meta.insert(GENERATION, generation)?;
    Ok(())
}

impl Store {
    pub(crate) fn store_id(&self) -> Result<Option<StoreId>, StoreError> {
        self.read(|transaction| {
            let meta = transaction.open_table(META)?;
            let is_valid = read(&meta, GENERATION)? == read(&meta, STORE_ID_GENERATION)?;
            Ok(read(&meta, STORE_ID)?.filter(|_| is_valid).map(StoreId))
        })
    }

    pub(crate) fn assign_store_id(&self) -> Result<StoreId, StoreError> {
        self.write(|transaction, _| {
            let mut meta = transaction.open_table(META)?;
            let generation = read(&meta, GENERATION)?.unwrap_or_default();
            let id = read(&meta, STORE_ID)?.unwrap_or(generation);
            meta.insert(STORE_ID, id)?;
            meta.insert(STORE_ID_GENERATION, generation)?;
            Ok(StoreId(id))
        })
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::NodeId;

    use super::*;

    #[test]
    fn id_survives_restarts_and_is_suspended_by_an_old_release() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().join("state.redb")).unwrap();
        let node = NodeId::new("lb1").unwrap();
        store.begin_generation(&node, 10).unwrap();
        store.raise_generation(15).unwrap();
        store.begin_generation(&node, 20).unwrap();
        assert_eq!(store.store_id().unwrap(), Some(StoreId(10)));

        let old_run = store.write(|transaction, _| {
            transaction.open_table(META)?.insert(GENERATION, 30)?;
            Ok(())
        });
        old_run.unwrap();
        store.begin_generation(&node, 40).unwrap();
        assert_eq!(store.store_id().unwrap(), None);

        store.assign_store_id().unwrap();
        store.begin_generation(&node, 50).unwrap();
        assert_eq!(store.store_id().unwrap(), Some(StoreId(10)));
    }
}
