//! The record's life at Knot, and the failures of a name server and of a command.

use std::fs;
use std::io::{Read, Write};

use super::*;
use crate::tests::servers::{Knot, listeners, script, until};

const NAME: &str = "_acme-challenge.a.example.com.";

fn updates(server: SocketAddr, key: &str) -> Dns {
    Dns::rfc2136(server.to_string(), key.parse().unwrap()).checked_at(Some(server))
}

#[tokio::test]
async fn a_record_exists_until_it_is_removed_or_dropped() {
    let Some(knot) = Knot::start() else { return };
    let dns = updates(knot.address, Knot::KEY);
    let resolver = Resolver { servers: vec![knot.address], authoritative_port: Some(knot.address.port()) };
    let one = dns.publish("a.example.com", "one".into()).await.unwrap();
    let two = dns.publish("a.example.com", "two".into()).await.unwrap();
    assert!(resolver.is_visible(NAME, "one").await);
    one.remove().await;
    assert!(!resolver.is_visible(NAME, "one").await && resolver.is_visible(NAME, "two").await);
    drop(two);
    let removal = async {
        while resolver.is_visible(NAME, "two").await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), removal).await.unwrap();

    // A label of this alias's target starts with a hyphen.
    let odd = "_acme-challenge.odd.example.com.";
    assert_eq!(resolver.follow_aliases(odd.into()).await, odd);
    let to_apex = "_acme-challenge.apex.example.com.";
    assert_eq!(resolver.follow_aliases(to_apex.into()).await, to_apex);
}

#[tokio::test]
async fn a_refused_update_names_its_cause() {
    for key in ["secret", "name:", "name:!", "hmac-md5:name:c2VjcmV0"] {
        assert!(!key.parse::<TsigKey>().unwrap_err().to_string().contains("c2VjcmV0"));
    }
    let Some(knot) = Knot::start() else { return };
    for (key, host, cause) in [
        ("hmac-sha512:rialto:d3Jvbmc=", "a.example.com", "check the key's secret"),
        ("other:d3Jvbmc=", "a.example.com", "does not know the key"),
        (Knot::KEY, "example.org", "no zone"),
    ] {
        let error = updates(knot.address, key).publish(host, "value".into()).await.err().unwrap();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_response_without_a_valid_signature_is_rejected() {
    let Some(knot) = Knot::start() else { return };
    let ([relay], upstream) = (listeners(), knot.address);
    let address = relay.local_addr().unwrap();
    let pass_on = |from: &mut std::net::TcpStream, to: &mut std::net::TcpStream, flags: u8| {
        let mut length = [0; 2];
        from.read_exact(&mut length).unwrap();
        let mut message = vec![0; u16::from_be_bytes(length).into()];
        from.read_exact(&mut message).unwrap();
        message[3] ^= flags;
        to.write_all(&[&length[..], &message].concat()).unwrap();
    };
    std::thread::spawn(move || {
        for mut client in relay.incoming().flatten() {
            let mut server = std::net::TcpStream::connect(upstream).unwrap();
            pass_on(&mut client, &mut server, 0);
            // The flag "recursion available" changes nothing but the signed bytes.
            pass_on(&mut server, &mut client, 0x80);
        }
    });
    let error = updates(address, Knot::KEY).publish("a.example.com", "value".into()).await.err().unwrap();
    assert!(error.to_string().contains("no valid signature"), "{error}");
}

#[tokio::test]
async fn a_failed_command_is_followed_by_the_cleanup() {
    let Some(knot) = Knot::start() else { return };
    let folder = tempfile::tempdir().unwrap();
    let body = r#"echo "$@" >>"$0.calls"; echo password >&2; head -c 1000000 /dev/zero >&2; exit 3"#;
    let dns = Dns::command(script(folder.path().join("hook"), body)).checked_at(Some(knot.address));
    let error = dns.publish("a.example.com", "$(value)".into()).await.err().unwrap().to_string();
    assert!(error.contains("exit status: 3") && !error.contains("password"), "{error}");
    let calls = fs::read_to_string(folder.path().join("hook.calls")).unwrap();
    assert_eq!(calls, format!("present {NAME} $(value)\ncleanup {NAME} $(value)\n"));
}

#[tokio::test]
async fn a_slow_command_is_killed_with_its_children() {
    let folder = tempfile::tempdir().unwrap();
    let hook = script(folder.path().join("hook"), r#"sleep 300 & echo $! >"$0.pid"; wait"#);
    // On a slow host, a short limit ends the command before it has a child.
    let (mut limit, mut child) = (Duration::from_millis(200), String::new());
    while child.is_empty() {
        let error = command::run(&hook, ["present", NAME, "value"], limit).await.unwrap_err();
        assert!(error.to_string().contains("did not finish"), "{error}");
        (limit, child) = (limit * 2, fs::read_to_string(folder.path().join("hook.pid")).unwrap_or_default());
    }
    // A zombie has no command line.
    until("the child's end", || fs::read(format!("/proc/{}/cmdline", child.trim())).unwrap_or_default().is_empty());
}

#[tokio::test]
async fn a_record_is_added_below_a_wildcard_alias() {
    let Some(knot) = Knot::start() else { return };
    let resolver = Resolver { servers: vec![knot.address], authoritative_port: Some(knot.address.port()) };
    for host in ["hosted.example.com", "deep.er.hosted.example.com"] {
        let name = format!("_acme-challenge.{host}.");
        assert_eq!(resolver.alias_at_source(&name).await.unwrap().to_ascii(), "balancer.example.net.");
        let record = updates(knot.address, Knot::KEY).publish(host, "value".into()).await.unwrap();
        assert!(resolver.is_visible(&name, "value").await && resolver.alias_at_source(&name).await.is_none());
        record.remove().await;
    }
}

#[tokio::test]
async fn only_a_clear_answer_shows_that_a_host_has_no_address() {
    let Some(knot) = Knot::start() else { return };
    let direct = Resolver { servers: vec![knot.address], authoritative_port: Some(knot.address.port()) };
    for (host, expected) in [
        ("ns.example.com", Some(vec![knot.address.ip()])),
        ("missing.example.com", Some(vec![])),
        ("example.com", Some(vec![])),
        ("a.hosted.example.com", None),
        ("example.org", None),
    ] {
        let expected = expected.map(BTreeSet::from_iter);
        assert_eq!(Dns::default().checked_at(Some(knot.address)).addresses(host).await, expected, "{host}");
        assert_eq!(direct.addresses(host).await, expected, "{host}");
    }
    let [closed] = listeners().map(|listener| listener.local_addr().unwrap());
    assert_eq!(Dns::default().checked_at(Some(closed)).addresses("ns.example.com").await, None);
}
