//! The proxy's reading of request boundaries and of paths. hyper parses the rest.

use rialto_node_proxy::fuzz_entry::{read_path, scan_requests};

/// The input is the text of a connection. The second word of its first line also serves as a path.
pub fn check(bytes: &[u8]) -> bool {
    let (heads, ambiguous) = scan_requests(bytes, bytes.len().max(1));
    assert_eq!(scan_requests(bytes, 3), (heads, ambiguous), "the result depends on the size of the reads");
    let text = String::from_utf8_lossy(bytes);
    if let Some(path) = text.split([' ', '\n']).nth(1).filter(|path| path.starts_with('/')) {
        let (canonical, loose) = read_path(path);
        for reading in canonical.iter().chain([&loose]) {
            let has_dots = reading.split(|byte| *byte == b'/').any(|segment| matches!(segment, b"." | b".."));
            assert!(!has_dots && !reading.windows(2).any(|pair| pair == b"//"), "{path:?} is read as {reading:?}");
        }
    }
    heads > 0
}

pub fn seeds() -> Vec<Vec<u8>> {
    let connections = [
        "GET /a/../b//%2e%2E/c;d\\e HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.1\r\n\r\n",
        "POST /%252e HTTP/1.1\r\nContent-Length: 3\r\n\r\nabcGET / HTTP/1.1\r\n\r\n",
        "PUT /x HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n2\r\nab\r\n0\r\nA: b\r\n\r\n",
    ];
    connections.map(Into::into).into()
}
