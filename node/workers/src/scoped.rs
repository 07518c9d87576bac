//! A worker's access to one namespace.

use std::sync::Arc;

use rialto_protocol::view::View;

use crate::http::error::Problem;
use crate::{Context, Host};

/// The context, for work in one namespace. It checks no user's rights.
#[derive(Clone)]
pub struct Scoped {
    context: Arc<Context>,
    namespace: String,
}

impl Scoped {
    pub fn new(context: &Arc<Context>, namespace: &str) -> Self {
        Self { context: context.clone(), namespace: namespace.into() }
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn host(&self) -> Result<Arc<dyn Host>, Problem> {
        self.context.host.upgrade().ok_or_else(Problem::going_down)
    }

    /// Reads the brain's current view of the namespace.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let namespace = self.namespace.clone();
        self.context.read(move |view| read(view.in_namespace(&namespace))).await.map_err(|_| Problem::going_down())
    }
}

impl std::ops::Deref for Scoped {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}
