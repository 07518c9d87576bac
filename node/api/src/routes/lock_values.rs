//! The part of the route table for the values that programs keep in the lock store.

use super::route::{Section, delete, get, post};
use super::table::{DEPLOYER, VIEWER};
use crate::locks::values;

pub fn section() -> Section {
    let introduction = "The [values](programs/locks.md#values) of the request's namespace. Reads are linearizable. If \
        the condition of a change does not hold, the code is `conflict`, and `where` is `token` for the fence and \
        `key` for a comparison. After the code `timed_out`, the outcome of a change is unknown.";
    let routes = vec![
        get("/v1/locks/values", VIEWER, values::list).at_voter().about("List values."),
        get("/v1/locks/values/{key}", VIEWER, values::read)
            .at_voter()
            .about("Read a value. A key without a value is not an error."),
        // Clients and proxies repeat a `PUT`, and the repetition could undo another client's write.
        post("/v1/locks/values/{key}", DEPLOYER, values::write).at_voter().about("Write a value."),
        delete("/v1/locks/values/{key}", DEPLOYER, values::delete).at_voter().about("Delete a value."),
    ];
    Section { name: "Values", introduction, routes }
}
