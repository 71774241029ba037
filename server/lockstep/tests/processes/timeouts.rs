//! What `health`, `status` and `top` say about a node that answers only some of their queries.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use lockstep_wire::frame::{self, Assembler};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::request::kind;

use crate::cli::Cli;
use crate::cluster::Cluster;

/// Relays connections to `node`, without the replies to requests of the kind `dropped`.
fn relay_without(node: SocketAddr, dropped: u16) -> SocketAddr {
    relay(node, move |request| request != dropped)
}

/// Relays connections to `node`, with each reply whose kind of request `passes`.
fn relay(node: SocketAddr, passes: impl Fn(u16) -> bool + Copy + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay_replies = move |mut server: TcpStream, mut client: TcpStream| {
        let (mut assembler, mut buffer) = (Assembler::default(), [0; 4096]);
        while let Ok(count @ 1..) = server.read(&mut buffer) {
            let (mut input, mut output) = (&buffer[..count], Vec::new());
            while let Some(reply) = assembler.next(&mut input, REPLY_FRAME_BYTES_MAX).unwrap() {
                if passes(reply.header.kind & !kind::REPLY) {
                    frame::encode(&mut output, reply.header, |out| out.extend(reply.body));
                }
            }
            _ = client.write_all(&output);
        }
    };
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().take(1_000) {
            let mut server = TcpStream::connect(node).unwrap();
            let (from, to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || relay_replies(from, to));
            std::thread::spawn(move || {
                _ = std::io::copy(&mut client, &mut server);
                server.shutdown(Shutdown::Both)
            });
        }
    });
    address
}

#[test]
fn node_that_answers_only_the_discovery_is_not_down() {
    let cluster = Cluster::start(1);
    let relay = relay_without(cluster.nodes[0].client, kind::STATUS);
    let cli = Cli::of(&cluster).at(&[relay]);
    let finding = format!("unknown: timed out\ncell 0: the check timed out waiting for {relay}");
    assert!(!cli.expect("health --timeout 10s", 3, &finding).contains("start"));
    assert!(!cli.expect("status", 69, "cell 0: the check timed out").contains("no leader"));
    cli.expect("status --json", 69, "the check timed out");
    cli.expect("top --timeout 10s", 1, &finding);
}

#[test]
fn node_that_answers_only_after_the_discovery_is_not_down() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster).at(&[relay_without(cluster.nodes[0].client, kind::MEMBERS)]);
    // On a busy host, the brief query after the discovery can time out too.
    assert!(!cli.eventually("health --timeout 2s", 3, "unknown: timed out\n").contains("start"));
}

#[test]
fn longer_timeout_gives_a_slow_node_more_time() {
    static STALL_END: OnceLock<Instant> = OnceLock::new();
    let cluster = Cluster::start(1);
    let slow = relay(cluster.nodes[0].client, |request| {
        if request == kind::STATUS {
            let end = STALL_END.get_or_init(|| Instant::now() + Duration::from_secs(3));
            std::thread::sleep(end.saturating_duration_since(Instant::now()));
        }
        true
    });
    // A busy host can add the finding of a slow disk.
    let output = Cli::of(&cluster).at(&[slow]).run("health --timeout 90s");
    assert!(output.stdout.contains("1 cell available"), "{output:?}");
}
