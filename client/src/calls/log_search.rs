//! The search of logs.

use rialto_operations::logs::SearchLine;

use super::{Part, Query, escaped};
use crate::transport::Call;
use crate::{Client, Error, Lines};

impl Client {
    /// Streams the lines of all attempts of a task, a service or an app from all machines, including archived ones
    /// (`GET /v1/logs/{name}/search`). `grep` is a regular expression. `part.tail` applies on each machine.
    pub async fn search_logs(
        &self,
        name: &str,
        grep: Option<&str>,
        ignores_case: bool,
        part: Part,
    ) -> Result<Lines<SearchLine>, Error> {
        let mut query = Query::new(format!("/v1/logs/{}/search", escaped(name)));
        query.add("grep", grep);
        query.add("ignore_case", ignores_case.then_some("true"));
        for (key, value) in [("tail", part.tail.map(u64::from)), ("since", part.since), ("until", part.until)] {
            query.add(key, value.map(|value| value.to_string()).as_deref());
        }
        self.follow(Call::get(query.0)).await
    }
}
