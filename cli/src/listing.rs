//! Lists the objects of the selected namespace, or with `--all-namespaces` those of every namespace.

use futures::{StreamExt, TryStreamExt, stream};
use rialto_client::{Client, Error};
use rialto_protocol::api::ErrorCode;
use serde::Serialize;

use crate::exit::Failure;
use crate::output::{Output, report};
use crate::table;

/// The number of namespaces that are queried at once. Some queries reach every machine.
const QUERIES_MAX: usize = 4;

/// Runs `ask` in each namespace to list. An answer comes with its namespace only if `all_namespaces` is set.
pub async fn query<T>(
    client: &Client,
    all_namespaces: bool,
    ask: impl AsyncFn(&Client) -> Result<T, Error>,
) -> Result<Vec<(Option<String>, T)>, Error> {
    if !all_namespaces {
        return Ok(vec![(None, ask(client).await?)]);
    }
    let ask = &ask;
    let queries = namespaces(client).await?.into_iter().map(|name| async move {
        match ask(&client.clone().with_namespace(&name)).await {
            Ok(answer) => Ok(Some((Some(name), answer))),
            // The namespace may have been removed in the meantime. If it still exists, the peer lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) && !namespaces(client).await?.contains(&name) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    });
    let answers: Vec<_> = stream::iter(queries).buffered(QUERIES_MAX).try_collect().await?;
    Ok(answers.into_iter().flatten().collect())
}

async fn namespaces(client: &Client) -> Result<Vec<String>, Error> {
    Ok(client.namespaces().await?.data.namespaces.into_iter().map(|namespace| namespace.name).collect())
}

/// The rows of a list. As JSON, it is an array of the objects.
#[derive(Serialize)]
#[serde(transparent)]
pub struct Listing<T> {
    entries: Vec<Entry<T>>,
}

#[derive(Serialize)]
struct Entry<T> {
    #[serde(flatten)]
    object: T,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(skip)]
    cells: Vec<String>,
}

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Self { entries: Vec::new() }
    }
}

impl<T: Serialize> Listing<T> {
    /// Adds the objects of one answer of [`query`].
    pub fn add(&mut self, namespace: Option<&str>, objects: Vec<T>, cells: impl Fn(&T) -> Vec<String>) {
        for object in objects {
            self.entries.push(Entry { cells: cells(&object), object, namespace: namespace.map(String::from) });
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Formats the table, after a column of namespaces if the rows have any. Without rows, it is empty.
    pub fn table(&self, header: &[&str], optional: &[&str]) -> String {
        if self.is_empty() {
            return String::new();
        }
        let row = |entry: &Entry<T>| [&[entry.namespace.clone().unwrap_or_default()], &entry.cells[..]].concat();
        let rows: Vec<Vec<String>> = self.entries.iter().map(row).collect();
        table::table(&[&["NAMESPACE"], header].concat(), &[&["NAMESPACE"], optional].concat(), &rows)
    }

    /// Prints the table or the JSON, and reports `if_empty` if there are no rows.
    pub fn print(&self, out: Output, header: &[&str], optional: &[&str], if_empty: &str) -> Result<(), Failure> {
        if self.is_empty() {
            report(if_empty);
        }
        out.data(self, || self.table(header, optional))
    }
}
