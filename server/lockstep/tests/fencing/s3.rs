//! The S3 conditional write, against SeaweedFS.

use std::net::SocketAddr;
use std::path::Path;

use crate::support::cluster::free_port;
use crate::support::directory;
use crate::support::process::Process;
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
    . ./s3.sh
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
    check_existing_object(&shell);
    check_paused_holder(&shell);
    check_script_stops(&shell);
    assert_eq!(shell.run(1 << 58, STALE_NEIGHBOUR).unwrap(), "5");
    check_comparison(&shell);
}

/// An object that the recipe did not write stays unchanged until it is given a header.
fn check_existing_object(shell: &Shell<'_>) {
    let upload = |data: &str| {
        std::fs::write(shell.0.join("existing"), data).unwrap();
        assert_eq!(shell.run(1, r#"s3 "$BUCKET_URL/account" -T existing -o /dev/null"#).unwrap(), "200");
    };
    for data in ["100\n", "0\n100\n", "{\"balance\":100}", "fence posts\n100\n"] {
        upload(data);
        for script in ["record", "balance=99; write"] {
            shell.assert_fails(1_000, script, "no fence header");
        }
        assert_eq!(shell.run(1, r#"s3 "$BUCKET_URL/account" -w ''"#).unwrap(), data.trim());
    }
    upload("fence 0\n100\n");
    assert_eq!(shell.run(1, "record && balance").unwrap(), "100");
}
