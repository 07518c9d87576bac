//! Labels, exposed ports and the Docker socket.

use rialto_protocol::compose::{AppFile, Inputs, Options, ReadError, Source, load_files};

/// One label file, `web.labels`.
struct LabelFile;

impl Inputs for LabelFile {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        match path {
            "web.labels" => Ok(Source { name: path.into(), text: "com.example.tier=front\nrule=hidden\n".into() }),
            _ => Err(ReadError::Missing),
        }
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

fn web(keys: &str) -> AppFile {
    let text = format!("services:\n  web: {{image: web, {keys}}}\n");
    load_files(vec![Source { name: "compose.yaml".into(), text }], &Options::default(), &LabelFile).unwrap()
}

#[test]
fn labels_are_kept_from_lists_mappings_and_files() {
    let file = web("label_file: web.labels, labels: ['rule=a=b', bare], expose: [80, 53/udp], \
                    deploy: {labels: {enable: true, port: 80, empty: null}}");
    assert_eq!(file.warnings, []);
    let expected = serde_json::json!({
        "labels": {"com.example.tier": "front", "rule": "a=b", "bare": ""},
        "deploy_labels": {"enable": "true", "port": "80", "empty": ""},
        "expose": ["80", "53/udp"],
    });
    assert_eq!(serde_json::to_value(&file.spec.services["web"].metadata).unwrap(), expected);
    assert!(web("label_file: other").warnings[0].message.contains("file not found"));
}

#[test]
fn the_docker_socket_needs_no_permission_and_is_explained() {
    for (keys, target) in [
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock']", "/var/run/docker.sock"),
        ("volumes: ['/run/docker.sock:/tmp/docker.sock:ro']", "/tmp/docker.sock"),
        ("use_api_socket: true", "/var/run/docker.sock"),
    ] {
        let file = web(keys);
        let container = &file.spec.services["web"].container;
        assert_eq!(container.mounts.docker_api, [target]);
        assert_eq!((container.asks().len(), container.fault()), (0, None));
        assert!(file.conditions[0].message.contains("read-only Docker API"), "{keys}");
    }
}
