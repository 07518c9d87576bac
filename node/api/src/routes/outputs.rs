//! The rows of the route table that concern the output directories of jobs.

use super::route::{Section, delete, get};
use super::table::{DEPLOYER, VIEWER};
use crate::outputs;

pub fn section() -> Section {
    let introduction = "The [output directories](programs/batch.md#projects-and-outputs) of jobs. A name is `APP`, \
                        `APP.SERVICE`, `APP.SERVICE.RUN` or a task.";
    let routes = vec![
        get("/v1/outputs/{name}", VIEWER, outputs::list)
            .for_peers()
            .about("Find the output of each task's last attempt. It covers the latest run with that name."),
        delete("/v1/outputs/{name}", DEPLOYER, outputs::discard)
            .for_peers()
            .about("Delete the outputs of ended tasks. It covers every run and every attempt with that name."),
        get("/v1/output-archives/{claim}", DEPLOYER, outputs::archive::read)
            .for_peers()
            .returns::<Vec<u8>>()
            .about("Download the output of one attempt as a tar archive."),
    ];
    Section { name: "Outputs", introduction, routes }
}
