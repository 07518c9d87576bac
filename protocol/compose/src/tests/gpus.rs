//! Tests of the ways to request GPUs.

use super::*;
use crate::model::gpus::GpuSelection::{All, Ids};

#[test]
fn every_form_of_a_gpu_request_is_read() {
    let ids = |ids: &[&str]| Some(Ids(ids.iter().map(ToString::to_string).collect()));
    let device = |text: &str| format!("deploy: {{resources: {{reservations: {{devices: [{{{text}}}]}}}}}}");
    for (body, selection, whole) in [
        (device("driver: nvidia, count: all, capabilities: [gpu]"), Some(All), 0),
        (device("capabilities: [gpu]"), Some(All), 0),
        (device("driver: nvidia, count: 1, capabilities: [compute, utility]"), None, 1),
        (device("capabilities: [gpu], device_ids: ['0', GPU-3a2b]"), ids(&["0", "GPU-3a2b"]), 0),
        (device("driver: cdi, capabilities: [gpu], device_ids: [nvidia.com/gpu=all]"), Some(All), 0),
        ("gpus: all".into(), Some(All), 0),
        ("devices: [/dev/fuse, nvidia.com/gpu=0, nvidia.com/gpu=1]".into(), ids(&["0", "1"]), 0),
        ("runtime: nvidia".into(), Some(All), 0),
        ("runtime: nvidia\nenvironment: ['NVIDIA_VISIBLE_DEVICES=1,2']".into(), ids(&["1", "2"]), 0),
        ("runtime: nvidia\nenvironment: [NVIDIA_VISIBLE_DEVICES=void]".into(), None, 0),
        ("runtime: nvidia\ngpus: [{count: 2}]".into(), None, 2),
    ] {
        let web = service(&body);
        assert_eq!(web.need().get("gpu_milli") > 0, selection.is_some(), "{body}");
        assert_eq!((web.need().get("gpu"), web.container.gpus), (whole, selection), "{body}");
    }
    for (key, expected) in [
        ("gpus: [{count: 1, device_ids: ['0']}]", "conflicts with device_ids"),
        ("gpus: [{count: 1}, {count: all}]", "cannot be combined"),
        ("gpus: [{device_ids: ['0:1']}]", "invalid GPU '0:1'"),
        ("runtime: runsc", "the runtime 'runsc' is not supported"),
    ] {
        let message = refused(&format!("services: {{web: {{image: a, {key}}}}}"));
        assert!(message.contains(expected), "{message}");
    }
}
