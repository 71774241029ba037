//! The S3 conditional write, against SeaweedFS.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use crate::support::cluster::free_port;
use crate::support::process::Process;
use crate::support::{WAIT_TIMEOUT, directory};
use crate::{Shell, check_comparison, check_paused_holder, check_script_stops, program};

const IDENTITIES: &str = r#"{"identities": [
    {"name": "test", "credentials": [{"accessKey": "key-id", "secretKey": "hunter2"}], "actions": ["Admin"]}
]}"#;
const OPTIONS: &str = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
    -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=100 -volume.minFreeSpace=0 \
    -filer.localSocket=filer.sock -s3 -s3.config=s3.json -s3.ip.bind=127.0.0.1 -s3.localSocket=s3.sock \
    -s3.port.iceberg=0";
const PRELUDE: &str = r#"
    export no_proxy='*' AWS_ACCESS_KEY_ID=key-id AWS_SECRET_ACCESS_KEY=hunter2 AWS_REGION=us-east-1
    unset AWS_SESSION_TOKEN
    . ./s3.sh
    adopt() { . ./s3-adopt.sh; }
    record() { . ./s3-record.sh; }
    write() { . ./s3-write.sh; }
    balance() { s3 "$BUCKET_URL/account" -w '' | tail -n +2; }
"#;
/// The next holder records its fence between this holder's check and its PUT.
const RACE: &str = r#"
    curl() {
        case "$*" in *If-*) (unset -f curl; fenced_put "$BUCKET_URL/race" $((LOCKSTEP_FENCE + 1))) ;; esac
        command curl "$@"
    }
    fenced_put "$BUCKET_URL/race" "$LOCKSTEP_FENCE" s3.json
"#;
/// The old holder tries to write from the same directory, just as this holder's `fenced_put` starts.
const STALE_NEIGHBOUR: &str = r#"
    mktemp() {
        (unset -f mktemp; LOCKSTEP_FENCE=1 balance=99; write)
        command mktemp "$@"
    }
    balance=5; write && balance
"#;
/// The next holder adopts the object and writes to it, between this holder's GET and its PUT.
const ADOPTION_RACE: &str = r#"
    curl() {
        case "$*" in *" -T "*) (unset -f curl; LOCKSTEP_FENCE=$((LOCKSTEP_FENCE + 1)) balance=7; adopt; write) ;; esac
        command curl "$@"
    }
    adopt
"#;
/// Sends each kind of request, and appends curl's arguments to the file `arguments`.
const EVERY_REQUEST: &str = r#"
    curl() {
        echo "$*" >> arguments
        command curl "$@"
    }
    set -u; balance=1; adopt; record; write
"#;

/// Starts SeaweedFS with the bucket `bank` on the data in `directory`. The shell can use `s3 "$BUCKET_URL"`.
pub(crate) fn start<'a>(directory: &'a Path, address: SocketAddr, flags: &[String]) -> (Shell<'a>, Process) {
    let shell = Shell::new(directory, &format!("BUCKET_URL=http://{address}/bank{PRELUDE}"));
    std::fs::write(directory.join("s3.json"), IDENTITIES).unwrap();
    let mut server = program("weed");
    server.arg("-logdir=.").args(OPTIONS.split(' ')).args(flags);
    // SeaweedFS treats port 0 as a request for its default.
    for (service, http) in
        [("master", free_port()), ("volume", free_port()), ("filer", free_port()), ("s3", address)]
    {
        server.arg(format!("-{service}.port={}", http.port()));
        server.arg(format!("-{service}.port.grpc={}", free_port().port()));
    }
    let server = shell.start_server(server, r#"s3 -X PUT "$BUCKET_URL" && fenced_put "$BUCKET_URL/probe" 1"#);
    (shell, server)
}

#[test]
fn s3_rejects_a_stale_holder() {
    let directory = directory();
    let (shell, _server) = start(directory.path(), free_port(), &[]);
    // The object is absent in the first race, and present in the second.
    for fence in [1, 2] {
        shell.assert_fails(fence, RACE, "stale fence");
    }
    shell.assert_fails(1, "AWS_SECRET_ACCESS_KEY=wrong; record", "status 403");
    shell.assert_fails(1, "LOCKSTEP_FENCE=; record", "invalid fence");
    check_adoption_keeps_the_fence(&shell);
    check_existing_object(&shell);
    check_paused_holder(&shell);
    check_script_stops(&shell);
    assert_eq!(shell.run(1 << 58, STALE_NEIGHBOUR).unwrap(), "5");
    check_comparison(&shell);
}

fn upload(shell: &Shell<'_>, data: &str) {
    std::fs::write(shell.0.join("existing"), data).unwrap();
    assert_eq!(shell.run(1, r#"s3 "$BUCKET_URL/account" -T existing -o /dev/null"#).unwrap(), "200");
}

fn download(shell: &Shell<'_>) -> String {
    assert_eq!(shell.run(1, r#"s3 "$BUCKET_URL/account" -o existing"#).unwrap(), "200");
    std::fs::read_to_string(shell.0.join("existing")).unwrap()
}

/// An object that the recipe did not write stays unchanged until it is adopted.
fn check_existing_object(shell: &Shell<'_>) {
    for data in ["", "100\n", "0\n100\n", "{\"balance\":100}", "fence posts\n100\n"] {
        upload(shell, data);
        for script in ["record", "balance=99; write"] {
            shell.assert_fails(1_000, script, "no fence header");
        }
        assert_eq!(download(shell), data);
        shell.run(1_000, "adopt").unwrap();
        assert_eq!(download(shell), format!("fence 1000\n{data}"));
    }
    upload(shell, "fence 0\n100\n");
    assert_eq!(shell.run(1, "record && balance").unwrap(), "100");
}

fn check_adoption_keeps_the_fence(shell: &Shell<'_>) {
    // The first line is the fence of an earlier holder, in a form that the recipe cannot tell from data.
    upload(shell, "8\n100\n");
    shell.run(9, "adopt").unwrap();
    shell.assert_fails(7, "balance=99; write", "stale fence");

    for data in ["fence 9\n100\n", "fence 9", "fence 9\r\n100\r\n"] {
        upload(shell, data);
        shell.assert_fails(8, "adopt; echo continued", "stale fence");
        assert_eq!(download(shell), data);
    }

    upload(shell, "100\n");
    shell.run(9, "adopt; adopt").unwrap();
    assert_eq!(download(shell), "fence 9\n100\n");

    upload(shell, "100\n");
    shell.assert_fails(8, ADOPTION_RACE, "stale fence");
    assert_eq!(download(shell), "fence 9\n7\n");
}

/// Answers one request as an empty bucket would, and returns its head.
fn answer(listener: &TcpListener) -> String {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let lines: Vec<String> =
        stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let status = if lines[0].starts_with("GET ") { "404 Not Found" } else { "200 OK" };
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.get_mut().write_all(response.as_bytes()).unwrap();
    // Closing with an unread body would reset the connection.
    stream.read_to_end(&mut Vec::new()).unwrap();
    lines.join("\n") + "\n"
}

/// Runs `EVERY_REQUEST` after `setup`, and returns the heads of its requests and curl's arguments.
fn record_requests(setup: &str) -> (Vec<String>, String) {
    // Each of the three steps sends a GET and a PUT.
    const REQUESTS: usize = 6;
    let directory = directory();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, heads) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for _ in 0..REQUESTS {
            sender.send(answer(&listener)).unwrap();
        }
    });
    let shell = Shell::new(directory.path(), &format!("BUCKET_URL=http://{address}/bank{PRELUDE}"));
    shell.run(1, &format!("{setup}{EVERY_REQUEST}")).unwrap();
    let heads = (0..REQUESTS).map(|_| heads.recv_timeout(WAIT_TIMEOUT).unwrap()).collect();
    (heads, std::fs::read_to_string(directory.path().join("arguments")).unwrap())
}

/// Uses a mock, because SeaweedFS accepts only the session tokens that it has issued.
#[test]
fn s3_signs_a_session_token_in_every_request() {
    // As long as a role's token, and with the same characters.
    let token = "Session+token/0=".repeat(100);
    let (heads, arguments) = record_requests(&format!("export AWS_SESSION_TOKEN={token}"));
    for head in heads {
        assert!(head.contains(&format!("\nx-amz-security-token: {token}\n")), "{head}");
        assert!(head.contains(";x-amz-security-token, Signature="), "{head}");
    }
    assert!(!arguments.contains(&token) && !arguments.contains("hunter2"), "{arguments}");

    for setup in ["unset AWS_SESSION_TOKEN", "export AWS_SESSION_TOKEN="] {
        for head in record_requests(setup).0 {
            assert!(!head.contains("x-amz-security-token"), "{head}");
        }
    }
}
