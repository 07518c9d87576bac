//! The database tables and their row formats.

use std::sync::Arc;

use redb::{ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use rialto_protocol::base::ids::{PeerId, hex};
use rialto_protocol::ledger::record::{Kind, RecordKey, Stored};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_protocol::{Restored, wire};
use rialto_storage::database::Database;

use super::StoreError;
use super::batch::{Batch, Rows};

/// owner ‖ kind ‖ id -> envelope ‖ CBOR of [`Stored`].
const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");
/// owner -> (complete, floor).
const OWNERS: TableDefinition<&[u8; 32], (u64, u64)> = TableDefinition::new("owners");
/// The brain's local state, which is not replicated.
const LOCAL: TableDefinition<&str, &[u8]> = TableDefinition::new("local");
/// The store's metadata.
const META: TableDefinition<&str, u64> = TableDefinition::new("meta");

/// The schema version of these tables.
const SCHEMA: u64 = 1;
/// The schema version while the write-ahead log is active. A version that would miss the logged writes refuses it.
const SCHEMA_WITH_LOG: u64 = 2;
/// The key in [`META`] that exists while the log is active.
const LOG_SERIES: &str = "log series";
/// The first byte of each record row, which identifies its encoding.
pub const ENVELOPE: u8 = 1;

/// Creates missing tables, and rejects a ledger with another schema version.
pub fn prepare(database: &Database) -> Result<(), StoreError> {
    let write = |error: String| StoreError::Write(error);
    let transaction = database.begin_write().map_err(|e| write(e.to_string()))?;
    let found = {
        let mut meta = transaction.open_table(META).map_err(|e| write(e.to_string()))?;
        let found = meta.get("schema").map_err(|e| write(e.to_string()))?.map(|row| row.value());
        if found.is_none() {
            meta.insert("schema", SCHEMA).map_err(|e| write(e.to_string()))?;
        }
        transaction.open_table(RECORDS).map_err(|e| write(e.to_string()))?;
        transaction.open_table(OWNERS).map_err(|e| write(e.to_string()))?;
        transaction.open_table(LOCAL).map_err(|e| write(e.to_string()))?;
        found
    };
    match found {
        Some(SCHEMA | SCHEMA_WITH_LOG) => transaction.abort().map_err(|e| write(e.to_string())),
        Some(found) => Err(StoreError::Schema { found, known: SCHEMA_WITH_LOG }),
        None => transaction.commit().map_err(|e| write(e.to_string())),
    }
}

/// Reads all tables.
pub fn read(database: &Database) -> Result<Restored, StoreError> {
    let failed = |error: String| StoreError::Read(error);
    let transaction = database.begin_read().map_err(|e| failed(e.to_string()))?;
    let mut restored = Restored::default();

    let records = transaction.open_table(RECORDS).map_err(|e| failed(e.to_string()))?;
    for row in records.iter().map_err(|e| failed(e.to_string()))? {
        let (key, value) = row.map_err(|e| failed(e.to_string()))?;
        restored.records.push(Arc::new(record(key.value(), value.value())?));
    }
    let owners = transaction.open_table(OWNERS).map_err(|e| failed(e.to_string()))?;
    for row in owners.iter().map_err(|e| failed(e.to_string()))? {
        let (owner, numbers) = row.map_err(|e| failed(e.to_string()))?;
        let (complete, floor) = numbers.value();
        restored.owners.push((PeerId(*owner.value()), complete, floor));
    }
    let local = transaction.open_table(LOCAL).map_err(|e| failed(e.to_string()))?;
    for row in local.iter().map_err(|e| failed(e.to_string()))? {
        let (key, value) = row.map_err(|e| failed(e.to_string()))?;
        restored.local.push((key.value().to_owned(), value.value().to_owned()));
    }
    Ok(restored)
}

/// The series of the write-ahead log, if the log is active.
pub fn log_series(database: &Database) -> Result<Option<u64>, StoreError> {
    let read = || -> Result<_, redb::Error> {
        Ok(database.begin_read()?.open_table(META)?.get(LOG_SERIES)?.map(|row| row.value()))
    };
    read().map_err(|error| StoreError::Read(error.to_string()))
}

/// Writes the contents of a new ledger.
pub fn fill(database: &Database, contents: &Restored) -> Result<(), redb::Error> {
    let mut batch = Batch::default();
    contents.records.iter().for_each(|stored| batch.put(stored));
    for &(owner, complete, floor) in &contents.owners {
        batch.apply(&StoreOp::Owner { owner, complete, floor });
    }
    for (key, value) in &contents.local {
        batch.local(&Local { key: key.clone(), value: Some(value.clone()) });
    }
    write(database, [&batch], None)
}

/// Writes batches in one durable transaction. It also records the series of the log that takes the next batches.
pub fn write<'a>(
    database: &Database,
    batches: impl IntoIterator<Item = &'a Batch>,
    log_series: Option<u64>,
) -> Result<(), redb::Error> {
    let mut rows = Rows::default();
    let added = batches.into_iter().try_for_each(|batch| rows.add(batch));
    added.ok_or_else(|| redb::Error::Corrupted("a logged batch is malformed".into()))?;
    let transaction = database.begin_write()?;
    write_rows(&transaction, rows)?;
    {
        let mut meta = transaction.open_table(META)?;
        let was_active = match log_series {
            Some(series) => meta.insert(LOG_SERIES, series)?.is_some(),
            None => meta.remove(LOG_SERIES)?.is_some(),
        };
        if was_active != log_series.is_some() {
            meta.insert("schema", if was_active { SCHEMA } else { SCHEMA_WITH_LOG })?;
        }
    }
    database.commit(transaction)
}

fn write_rows(transaction: &WriteTransaction, rows: Rows<'_>) -> Result<(), redb::Error> {
    let mut records = transaction.open_table(RECORDS)?;
    for (key, value) in rows.records {
        match value {
            Some(value) => records.insert(key, value)?,
            None => records.remove(key)?,
        };
    }
    let mut owners = transaction.open_table(OWNERS)?;
    for (owner, (complete, floor)) in rows.owners {
        let stored_floor = owners.get(owner)?.map_or(0, |row| row.value().1);
        owners.insert(owner, (complete, floor.unwrap_or(stored_floor)))?;
    }
    let mut local = transaction.open_table(LOCAL)?;
    for (key, value) in rows.local {
        match value {
            Some(value) => local.insert(key, value)?,
            None => local.remove(key)?,
        };
    }
    Ok(())
}

pub fn row_key(owner: &PeerId, key: &RecordKey) -> Vec<u8> {
    let mut row = Vec::with_capacity(33 + key.id.len());
    row.extend_from_slice(&owner.0);
    row.push(key.kind.0);
    row.extend_from_slice(key.id.as_bytes());
    row
}

/// Decodes a record row and checks that it matches its key.
fn record(key: &[u8], value: &[u8]) -> Result<Stored, StoreError> {
    let corrupt = |reason: String| StoreError::Corrupt { table: "records", key: name(key), reason };
    let (envelope, body) = value.split_first().ok_or_else(|| corrupt("the row is empty".into()))?;
    if *envelope != ENVELOPE {
        return Err(corrupt(format!("unknown envelope {envelope}")));
    }
    let stored: Stored = wire::decode(body).map_err(|error| corrupt(error.to_string()))?;
    if row_key(&stored.record.owner, &stored.record.key) != key {
        return Err(corrupt("the record does not match its key".into()));
    }
    Ok(stored)
}

/// Formats a row key for messages: `owner/kind/id`.
fn name(key: &[u8]) -> String {
    match key.split_at_checked(32) {
        Some((owner, [kind, id @ ..])) => {
            format!("{}/{}/{}", hex(&owner[..6]), Kind(*kind).name(), String::from_utf8_lossy(id))
        }
        _ => hex(key),
    }
}
