//! The cluster's authority and users' certificates, checked with OpenSSL and curl.

use std::fs;
use std::process::Command;
use std::time::UNIX_EPOCH;

use rialto_test_support::require_program;
use tempfile::TempDir;

use super::servers::{listeners, serve_https};
use crate::authority::new_key;
use crate::{Authority, Certificate, challenge_certificate, self_signed};

const DAY: u64 = 86_400;

/// Runs a command line in `folder`. Returns its standard output, or all output if it fails.
fn run(folder: &TempDir, line: &str) -> Result<String, String> {
    let output = Command::new("sh").args(["-c", line]).current_dir(folder).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(stdout) } else { Err(stdout + &stderr) }
}

/// An authority, and a directory with its `root.pem` and `root.key`.
fn authority() -> (Authority, TempDir) {
    let (encoded, folder) = (Authority::generate().unwrap().encode(), TempDir::new().unwrap());
    let stored: serde_json::Value = serde_json::from_slice(&encoded).unwrap();
    fs::write(folder.path().join("root.pem"), stored["certificate"].as_str().unwrap()).unwrap();
    fs::write(folder.path().join("root.key"), stored["key"].as_str().unwrap()).unwrap();
    (Authority::decode(&encoded).unwrap(), folder)
}

#[test]
fn clients_accept_private_names() {
    if !require_program("openssl") || !require_program("curl") {
        return;
    }
    let ((authority, folder), now) = (authority(), UNIX_EPOCH.elapsed().unwrap().as_secs());
    let long = format!("{0}.{0}.test", "a".repeat(60));
    for host in ["shop.internal", "localhost", "a.b.localhost", "*.home.arpa", "*.apps.test", &long] {
        let leaf = authority.issue(host, now).unwrap();
        assert_eq!((leaf.not_before, leaf.not_after), (now - DAY, now + 90 * DAY));
        fs::write(folder.path().join("leaf.pem"), &leaf.chain).unwrap();
        run(&folder, "openssl verify -x509_strict -purpose sslserver -CAfile root.pem leaf.pem").unwrap();

        let [listener] = listeners();
        let (address, host) = (listener.local_addr().unwrap(), host.replace('*', "any"));
        serve_https(listener, leaf.chain, leaf.key, |_| ("200 OK".into(), "hello".into()));
        let curl = format!("curl -sS --noproxy '*' --cacert root.pem --connect-to ::{address} https://{host}");
        assert_eq!(run(&folder, &curl).unwrap(), "hello");
    }
}

#[test]
fn generated_keys_use_p256() {
    if !require_program("openssl") {
        return;
    }
    let (authority, folder) = authority();
    let keys = [
        ("root", fs::read_to_string(folder.path().join("root.key")).unwrap()),
        ("private name", authority.issue("a.test", 0).unwrap().key),
        ("self-signed", self_signed("a.example.com", 0).unwrap().key),
        ("challenge", challenge_certificate("a.example.com", "token.thumbprint").unwrap().key),
        ("order", new_key().unwrap()),
    ];

    for (purpose, key) in keys {
        fs::write(folder.path().join("any.key"), key).unwrap();
        let text = run(&folder, "openssl pkey -in any.key -noout -text_pub").unwrap();
        assert!(text.contains("NIST CURVE: P-256"), "{purpose}: {text}");
    }
}

#[test]
fn the_root_cannot_sign_other_names() {
    let (authority, folder) = authority();
    for host in ["example.com", "latest", "a.test.com", "myhome.arpa", "10.0.0.1", "*.test", "A.test", "a..test", ""] {
        assert!(authority.issue(host, 0).is_err(), "{host}");
    }
    assert!(authority.issue("a.test", 0).is_ok() && authority.issue("a.test", u64::MAX).is_ok());
    if !require_program("openssl") {
        return;
    }
    let text = run(&folder, "openssl x509 -in root.pem -noout -text").unwrap();
    assert!(text.contains("Name Constraints: critical") && text.contains("pathlen:0"), "{text}");
    // Clients enforce the limit on someone who has the root's key.
    let verify = |name: &str| {
        let sign =
            "openssl req -x509 -newkey ed25519 -nodes -keyout leaf.key -subj /CN=leaf -CA root.pem -CAkey root.key";
        run(&folder, &format!("{sign} -addext subjectAltName={name} -out leaf.pem")).unwrap();
        run(&folder, "openssl verify -CAfile root.pem leaf.pem")
    };
    verify("DNS:a.test").unwrap();
    for name in ["DNS:example.com", "DNS:latest", "DNS:a.test,DNS:example.com", "IP:10.0.0.1", "IP:::1"] {
        assert!(verify(name).unwrap_err().contains("subtree violation"), "{name}");
    }
}

#[test]
fn the_stored_authority_is_stable() {
    let stored = r#"{"version":1,"name":"n","certificate":"c","key":"k"}"#;
    assert_eq!(Authority::decode(stored.as_bytes()).unwrap().encode(), stored.as_bytes());
    assert!(Authority::decode(stored.replace('1', "2").as_bytes()).is_err());
}

#[test]
fn a_users_files_are_read_in_any_order() {
    if !require_program("openssl") {
        return;
    }
    let (_, folder) = authority();
    let sign = |name: &str, issuer: &str, more: &str| {
        let files = format!("-key {name}.key -CA {issuer}.pem -CAkey {issuer}.key");
        run(&folder, &format!("openssl req -x509 -subj /CN={name} {files} {more} | tee {name}.pem")).unwrap()
    };
    run(&folder, "openssl genpkey -algorithm ed25519 -out middle.key").unwrap();
    let (root, middle) = (run(&folder, "cat root.pem").unwrap(), sign("middle", "root", ""));
    for generate in ["genrsa -traditional 2048", "ecparam -genkey -name secp384r1", "genpkey -algorithm ed25519"] {
        let key = run(&folder, &format!("openssl {generate} | tee leaf.key")).unwrap();
        let expiring = sign("leaf", "middle", "-days 1 -addext subjectAltName=DNS:old.example.com");
        let leaf = sign("leaf", "middle", "-days 20000 -addext 'subjectAltName=DNS:Example.com,DNS:*.example.com'");
        let read = Certificate::from_pem(format!("text\n{root}{expiring}{key}{}{leaf}", middle.trim_end()).as_bytes());
        let read = read.unwrap();
        assert_eq!(read.chain, format!("{leaf}{middle}{root}"));
        assert_eq!((read.not_after - read.not_before) / DAY, 20_000);
        assert_eq!(Certificate::from_pem(read.to_pem().replace('\n', "\r\n").as_bytes()).unwrap(), read);
        assert!(["example.com", "a.example.com", "*.example.com"].iter().all(|host| read.covers(host)));
        assert!(!["a.b.example.com", "*.a.example.com", "com", "aexample.com"].iter().any(|host| read.covers(host)));
    }
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let certificate = self_signed("a.example.com", 0).unwrap();
    let Certificate { chain, key, .. } = &certificate;
    let both = certificate.to_pem();
    let utf16 = |order: fn(u16) -> [u8; 2]| format!("\u{feff}{both}").encode_utf16().flat_map(order).collect();
    let texts = [
        format!("\u{feff}{chain}\u{feff}{key}"),
        format!("Bag Attributes\n    friendlyName: Bücher\n{key}subject=CN = a\n{chain}\u{1a}"),
        format!("{chain}{both}{key}"),
        both.replace('\n', "\r"),
        both.replace('\n', " \r\n\t  "),
        both.replace('\n', "\u{a0}\n\n"),
        both.replace('\n', " "),
        both.replace('\n', ""),
        both.replace("PRIVATE", "RSA PRIVATE"),
        serde_json::to_string(&both).unwrap().replace('/', "\\/"),
    ];
    for file in texts.map(String::into_bytes).into_iter().chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]) {
        assert_eq!(Certificate::from_pem(&file).unwrap(), certificate, "{}", String::from_utf8_lossy(&file));
    }
    assert_eq!(Certificate::from_files(&[&utf16(u16::to_le_bytes)[..], key.as_bytes()]).unwrap(), certificate);
}

#[test]
fn other_formats_of_openssl_are_read_or_named() {
    if !require_program("openssl") {
        return;
    }
    let folder = TempDir::new().unwrap();
    let create = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -addext subjectAltName=DNS:a.example.com";
    run(&folder, &format!("{create} -keyout key -out chain")).unwrap();
    for (line, cause) in [
        ("openssl x509 -in chain -text -trustout -addtrust serverAuth; cat key", None),
        ("openssl pkcs12 -export -in chain -inkey key -passout pass: | openssl pkcs12 -nodes -passin pass:", None),
        ("openssl pkcs12 -export -in chain -inkey key -passout pass:", Some("openssl pkcs12")),
        ("openssl x509 -in chain -outform der", Some("-inform der")),
        ("openssl crl2pkcs7 -nocrl -certfile chain; cat key", Some("openssl pkcs7")),
        ("openssl req -new -key key -subj /CN=a; cat key", Some("signing request")),
        ("cat chain; openssl pkey -in key -aes128 -passout pass:hush", Some("encrypted")),
        ("cat chain; openssl rsa -traditional -in key -aes128 -passout pass:hush", Some("encrypted")),
    ] {
        run(&folder, &format!("({line}) >file")).unwrap();
        let error = Certificate::from_pem(&fs::read(folder.path().join("file")).unwrap()).err();
        match (error.map(|error| error.to_string()), cause) {
            (Some(error), Some(cause)) => assert!(error.contains(cause), "{line}: {error}"),
            (error, cause) => assert_eq!(error.as_deref(), cause, "{line}"),
        }
    }
}

#[test]
fn renewal_information_names_a_certificate_by_its_issuers_key_and_its_serial() {
    if !require_program("openssl") {
        return;
    }
    // These are the values of the example in RFC 9773, section 4.1.
    let key = "69:88:5B:6B:87:46:40:41:E1:B3:7B:84:7B:A0:AE:2C:DE:01:C8:D4";
    let create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext subjectAltName=DNS:a.example.com";
    let line = format!("{create} -set_serial 0x87654321 -addext 2.5.29.35=DER:30:16:80:14:{key} -keyout -");
    let certificate = Certificate::from_pem(run(&TempDir::new().unwrap(), &line).unwrap().as_bytes()).unwrap();
    assert_eq!(certificate.identifier().unwrap().to_string(), "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE");
}

#[test]
fn errors_name_the_fault_and_never_quote_the_key() {
    let [one, other] = ["a.example.com", "b.example.com"].map(|host| self_signed(host, 0).unwrap());
    let (_, folder) = authority();
    let many: String = (0..11).map(|_| self_signed("a.example.com", 0).unwrap().chain).collect();
    for (pem, cause) in [
        (String::new(), "0 private keys"),
        (one.key.clone(), "0 certificates"),
        (many + &one.key, "11 certificates"),
        (one.to_pem() + &other.key, "2 private keys"),
        (other.chain.clone() + &one.key, "matches none"),
        (one.to_pem().replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted"),
        (one.to_pem().replace("-----END PRIVATE KEY-----", ""), "damaged"),
        (one.key.replace("PRIVATE KEY", "CERTIFICATE") + &one.key, "damaged"),
        (one.chain.replace("CERTIFICATE", "PRIVATE KEY") + &one.chain, "is not RSA"),
        (one.to_pem() + &" ".repeat(70_000), "larger"),
        (run(&folder, "cat root.pem root.key").unwrap(), "no host name"),
    ] {
        let message = Certificate::from_pem(pem.as_bytes()).unwrap_err().to_string();
        assert!(message.contains(cause) && !one.key.lines().any(|line| message.contains(line)), "{message}");
    }
    assert_eq!(format!("{one:?}"), format!("Certificate([\"a.example.com\"], 0..{})", 91 * DAY));
}
