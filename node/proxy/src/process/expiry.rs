//! Withdraws the backends from a table that no daemon confirms any more. The cluster gives the address of an ended task to
//! another namespace after some time, and that namespace must not get the requests.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use crate::table::Table;

/// It must stay below the time for which a machine withholds such an address.
pub(super) const TABLE_LIFE: Duration = Duration::from_secs(600);

pub(super) struct Expiry {
    apply: Arc<dyn Fn(&Table) + Send + Sync>,
    life: Duration,
    /// The table of the current session.
    table: Option<Arc<Table>>,
    timer: Option<AbortOnDropHandle<()>>,
}

impl Expiry {
    pub fn new(life: Duration, apply: impl Fn(&Table) + Send + Sync + 'static) -> Self {
        Self { apply: Arc::new(apply), life, table: None, timer: None }
    }

    pub fn set(&mut self, table: Arc<Table>) {
        (self.table, self.timer) = (Some(table), None);
        self.confirm();
    }

    /// Records that the daemon which has sent the table still runs.
    pub fn confirm(&mut self) {
        let Some(table) = self.table.clone() else { return };
        if self.timer.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            (self.apply)(&table);
        }
        let (apply, life) = (self.apply.clone(), self.life);
        self.timer = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(life).await;
            tracing::warn!("the peer has been away for too long; answering 503 until it is back");
            let mut table = Table::clone(&table);
            for route in &mut table.routes {
                (route.backends, route.hold) = (Vec::new(), false);
                route.forward_auth.iter_mut().for_each(|auth| auth.backends.clear());
            }
            apply(&table);
        })));
    }

    /// The next daemon confirms only a table of its own.
    pub fn end_session(&mut self) {
        self.table = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Backend, Route};

    #[tokio::test]
    async fn only_the_daemon_that_has_sent_a_table_keeps_its_backends_in_use() {
        let (sender, mut applied) = tokio::sync::mpsc::unbounded_channel();
        let apply = move |table: &Table| sender.send((table.routes[0].backends.len(), table.routes[0].hold)).unwrap();
        let mut expiry = Expiry::new(Duration::from_millis(1), apply);
        let route = Route { backends: vec![Backend::default()], hold: true, ..Route::default() };
        expiry.set(Arc::new(Table { routes: vec![route], ..Table::default() }));
        // The first confirmation renews the table, and the second restores it.
        for _ in 0..2 {
            expiry.confirm();
            assert_eq!([applied.recv().await, applied.recv().await], [Some((1, true)), Some((0, false))]);
        }
        expiry.end_session();
        expiry.confirm();
        assert!(applied.is_empty());
    }
}
