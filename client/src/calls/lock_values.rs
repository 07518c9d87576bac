//! The calls for the values that programs keep in the lock store.

use hyper::Method;
use rialto_protocol::api::{
    Envelope, LockValue, LockValueBody, LockValueDeleted, LockValueDeletion, LockValueWritten, LockValues,
};

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

fn path_of(key: &str) -> String {
    format!("/v1/locks/values/{}", escaped(key))
}

impl Client {
    /// Reads a value, with every write that ended before the call (`GET /v1/locks/values/{key}`).
    pub async fn lock_value(&self, key: &str) -> Result<Envelope<LockValue>, Error> {
        self.call_json(Call::get(path_of(key))).await
    }

    /// Returns a page of the values whose keys start with `prefix` and sort after `after` (`GET /v1/locks/values`).
    pub async fn lock_values(&self, prefix: &str, after: Option<&str>) -> Result<Envelope<LockValues>, Error> {
        let mut query = Query::new("/v1/locks/values");
        query.add("prefix", Some(prefix));
        query.add("after", after);
        self.call_json(Call::get(query.0)).await
    }

    /// Writes a value (`POST /v1/locks/values/{key}`).
    ///
    /// # Errors
    ///
    /// The code `conflict` if a condition does not hold. The outcome is unknown after the code `timed_out`,
    /// [`Error::BrokeOff`], [`Error::Silent`] and [`Error::Unreadable`]. The client does not send the request again.
    pub async fn set_lock_value(&self, key: &str, body: &LockValueBody) -> Result<Envelope<LockValueWritten>, Error> {
        self.call_json(Call::with(Method::POST, path_of(key), body)).await
    }

    /// Deletes a value (`DELETE /v1/locks/values/{key}`).
    ///
    /// # Errors
    ///
    /// The same as for [`Client::set_lock_value`].
    pub async fn delete_lock_value(
        &self,
        key: &str,
        conditions: &LockValueDeletion,
    ) -> Result<Envelope<LockValueDeleted>, Error> {
        let mut query = Query::new(path_of(key));
        query.add("lock", conditions.lock.as_deref());
        query.add("token", conditions.token.map(|token| token.to_string()).as_deref());
        query.add("if_revision", conditions.if_revision.map(|revision| revision.to_string()).as_deref());
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }
}
