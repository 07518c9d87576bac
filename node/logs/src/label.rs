//! The namespace and the task to which a log belongs.

use rialto_data::model::app::NAMESPACE;
use rialto_data::model::namespace::namespace_fault;
use rialto_node_task::dir::Plan;

/// One incarnation of a namespace. A later namespace of the same name cannot read its logs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    pub namespace: String,
    pub incarnation: u32,
}

impl Scope {
    /// The name of the scope's directory in the archive.
    pub(crate) fn directory(&self) -> String {
        format!("{}.{}", self.namespace, self.incarnation)
    }

    pub(crate) fn of_directory(name: &str) -> Option<Self> {
        let (namespace, incarnation) = name.split_once('.')?;
        Some(Self { namespace: namespace.into(), incarnation: incarnation.parse().ok()? })
    }
}

/// What the archive needs to know about a task.
pub(crate) struct Label {
    pub scope: Scope,
    /// `APP.SERVICE.SLOT`.
    pub task: String,
    /// The most output that the service wants kept.
    pub bytes_max: Option<u64>,
    /// Whether a peer runs the task for its own work. Such output is not archived.
    pub is_internal: bool,
}

impl Label {
    /// Reads the variables that the machine has set, which the plans of all releases have.
    pub fn of(plan: &Plan) -> Option<Self> {
        let namespace = plan.environment.get("RIALTO_NAMESPACE").map_or(NAMESPACE, String::as_str);
        let (task, options) = (plan.environment.get("RIALTO_TASK")?, plan.container.options());
        namespace_fault(namespace).is_none().then(|| Self {
            scope: Scope { namespace: namespace.into(), incarnation: options.namespace_incarnation },
            task: task.clone(),
            bytes_max: options.log_bytes_max,
            is_internal: options.has_system_mark(),
        })
    }
}
