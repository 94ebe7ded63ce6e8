//! Connections that change their user in the middle of a pipeline.

use crate::rig::{Node, Rig};
use crate::tls::{certify, lone_node};
use thrifty::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Adds a user who may write the keys with a prefix. Returns its name and its token, as `AUTH` takes them.
pub(super) fn user(rig: &Rig, node: &Node<'_>, name: &str, prefix: &str) -> String {
    let add = format!(
        "--peer {} --tls certs/admin user add {name} --right write --prefix {prefix}",
        node.address()
    );
    format!("{name} {}", rig.tool("storectl", &Vec::from_iter(add.split(' '))).ok().trim())
}

/// Sends these lines at once, with the certificate of a client. Returns the replies, with spaces between their lines.
pub(crate) fn replies(rig: &Rig, node: &Node<'_>, commands: &str) -> String {
    let (tls, address) = (Tls::open(rig.data("certs/client")).unwrap(), node.address());
    rig.wait(async {
        let mut stream = tls.connect(TcpStream::connect(address).await.unwrap()).await.unwrap();
        stream.write_all(format!("PING\r\n{commands}\nQUIT\n").as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        replies.replace("\r\n", " ")
    })
}

#[test]
#[ignore = "gate"]
fn writes_keep_their_order_when_the_user_changes() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let [ann, bob] = ["ann", "bob"].map(|name| user(&rig, &node, name, "k"));
    // These fill the queue of the first user.
    let others: String = (0..200).map(|key| format!("SET k{key} v\n")).collect();
    for change in [format!("AUTH {bob}"), format!("HELLO 2 AUTH {bob}"), "RESET".into(), "SELECT 0".into()] {
        let commands = format!("AUTH {ann}\n{others}SET k first\n{change}\nSET k second");
        let all = replies(&rig, &node, &commands);
        assert!(!all.contains(" -"), "{change}: {all}");
        assert_eq!(replies(&rig, &node, "GET k"), "+PONG $6 second +OK ", "{change}");
    }
}

#[test]
#[ignore = "gate"]
fn a_script_that_runs_again_keeps_its_user() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let [ann, bob] = ["ann", "bob"].map(|name| user(&rig, &node, name, name));
    // After a run that declares its key, later commands no longer wait for this script.
    let incr = r#"EVAL "return redis.call('incr', ARGV[1])" 1 ann/1"#;
    assert_eq!(replies(&rig, &node, &format!("AUTH {ann}\n{incr} ann/1")), "+PONG +OK :1 +OK ");
    let all = replies(&rig, &node, &format!("AUTH {ann}\n{incr} ann/2\nAUTH {bob}"));
    assert_eq!(all, "+PONG +OK :1 +OK +OK ");
}

#[test]
fn a_key_that_a_script_meets_under_its_locks_needs_the_permission_of_its_user() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let ann = user(&rig, &node, "ann", "ann");
    let set = r#"EVAL "redis.call('incr', KEYS[1]) return redis.call('set', ARGV[1], 1)" 2 ann/1 ann/2"#;
    let all = replies(&rig, &node, &format!("AUTH {ann}\n{set} ann/3\n{set} bob\n{set} ann/4\nINCR ann/1"));
    assert!(all.starts_with("+PONG +OK +OK -NOPERM") && all.ends_with(" +OK :3 +OK "), "{all}");
}

#[test]
fn a_login_inside_a_transaction_counts_after_it() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let [ann, bob] = ["ann", "bob"].map(|name| user(&rig, &node, name, name));
    let all = replies(&rig, &node, &format!("AUTH {ann}\nMULTI\nINCR ann\nAUTH {bob}\nEXEC\nINCR bob"));
    assert_eq!(all, "+PONG +OK +OK +QUEUED +QUEUED *2 :1 +OK :1 +OK ");
}
