//! Routes on real peers. `client` sends the requests, and `backend.py` answers them.
//!
//! ```ignore
//! let app = "services:
//!   web:
//!     <<: *backend
//!     x-rialto: {routes: [{host: shop.test, port: 8000}]}";
//! deploy(&lab, "shop", app);
//! let client = Client::new(&lab, 3).trusting_cluster(lab.machine(0));
//! let response = client.until_status(lab.machine(1).address(), "https://shop.test/", 200);
//! assert_eq!(response.field("task"), "shop.web.1");
//! ```

mod acme;
mod certificates;
pub mod client;
pub mod pebble;
mod process;
mod protocols;
mod real_apps;
mod sleep;
mod under_load;

use std::path::PathBuf;

use rialto_chaos::netns::{Lab, Output};
use serde_json::json;

use crate::app_file;

/// Writes an app file in which `<<: *backend` makes a service run `backend.py`.
pub fn backend_file(lab: &Lab, app: &str, text: &str) -> PathBuf {
    let command = ["/usr/bin/python3", "-IS", "-c", &include_str!("backend.py").replace('$', "$$")];
    let backend = json!({"image": "host", "command": command});
    app_file(lab, app, &format!("name: {app}\nx-backend: &backend {backend}\n{text}\n"))
}

/// Deploys a [`backend_file`] at the first machine, and waits for its rollout.
pub fn deploy(lab: &Lab, app: &str, text: &str) -> Output {
    let file = backend_file(lab, app, text);
    lab.machine(0).done(&["deploy", "--yes", "-f", &file.to_string_lossy()]).unwrap()
}
