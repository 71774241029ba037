//! Malformed and invalid requests get a reply, and never reach the log.

use super::*;

fn mutation(session: SessionId, request_id: u64) -> Mutation<'static> {
    Mutation { session, request_id: RequestId(request_id), seen: Rows::Slice(&[]) }
}

fn acquire(session: SessionId, request_id: u64, name: &str) -> Acquire<'_> {
    Acquire { value: b"data", ..Acquire::exclusive(mutation(session, request_id), name) }
}

/// Mutates each request in three ways: truncated at each byte, each byte inverted, and a trailing byte added.
fn garbled(session: SessionId) -> Vec<(u16, Vec<u8>)> {
    let proofs = [SessionProof { session, nonce: Nonce([8; 16]) }];
    let sessions = [session];
    let requests = [
        Request::AttachSessions(Rows::Slice(&proofs)),
        Request::KeepAlive(Rows::Slice(&sessions)),
        Request::CloseSession { session },
        Request::Acquire(acquire(session, 3, "/ls/bad/one")),
        Request::Cancel { mutation: mutation(session, 3), acquire_id: RequestId(1) },
        Request::Release {
            mutation: mutation(session, 3),
            acquire_id: RequestId(1),
            name: "/ls/bad/one",
            token: FencingToken(5),
        },
        Request::CheckToken { name: "/ls/bad/one", token: FencingToken(5), session },
        Request::GetLock { name: "/ls/bad/one" },
        Request::GetSession { session },
        Request::List(List { target: ListTarget::Locks { path: "/ls/bad" }, after: b"" }),
        Request::List(List { target: ListTarget::Holders { name: "/ls/bad/one" }, after: &[9; 24] }),
        Request::Status,
        Request::Admin(AdminRequest::TransferLeader { to: NodeId(0) }),
        Request::Admin(AdminRequest::SaveSnapshot { snapshot: SnapshotId::default(), chunk: 0 }),
    ];
    let mut all = Vec::new();
    for request in &requests {
        let mut bytes = Vec::new();
        request.encode(CELL, Correlation(0), &mut bytes);
        let body = &bytes[HEADER_BYTES..];
        for at in 0..body.len() {
            all.push((request.kind(), body[..at].to_vec()));
            let mut inverted = body.to_vec();
            inverted[at] ^= 0xff;
            all.push((request.kind(), inverted));
        }
        all.push((request.kind(), [body, &[0]].concat()));
    }
    // Inverting a byte of `OpenSession` can yield a valid request, so use only mutations that cannot.
    let mut bytes = Vec::new();
    let open = Request::OpenSession { client_id: "bad", ttl_ms: 10_000, nonce: Nonce([6; 16]) };
    open.encode(CELL, Correlation(0), &mut bytes);
    let body = &bytes[HEADER_BYTES..];
    all.extend((0..body.len()).map(|at| (open.kind(), body[..at].to_vec())));
    all.push((open.kind(), [body, &[0]].concat()));
    let mut not_text = body.to_vec();
    not_text[2] = 0xff;
    all.push((open.kind(), not_text));
    all.extend([0x0000, 0x0002, 0x0105, 0x0122, 0x0151, 0x0180, 0x7fff].map(|kind| (kind, b"?".to_vec())));
    all
}

/// Prevents the entries with which a leader records that a session has been silent for half of its TTL.
fn keep_alive(owner: &mut Connection, session: SessionId) {
    owner.call(&Request::KeepAlive(Rows::Slice(&[session]))).expect("no reply from the leader");
}

/// Covers the leader and the followers.
#[test]
fn malformed_requests_get_replies_and_are_not_logged() {
    let (mut cluster, leader_index) = stable_cluster();
    let mut owner = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let open = Request::OpenSession { client_id: "owner", ttl_ms: 60_000, nonce: Nonce([7; 16]) };
    let opened = owner.call(&open).expect("no reply from the leader");
    let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
    let granted =
        owner.call(&Request::Acquire(acquire(session, 1, "/ls/bad/held"))).expect("no reply from the leader");
    assert!(matches!(granted.reply(), Reply::Granted(_)), "{:?}", granted.reply());
    let before = node_state(&cluster, leader_index);

    let bad = garbled(session);
    println!("{} garbled requests", bad.len());
    for spec in &cluster.nodes {
        let mut connection = Connection::open(spec.client, CELL).expect("handshake failed");
        for chunk in bad.chunks(100) {
            keep_alive(&mut owner, session);
            let mut bytes = Vec::new();
            for ((kind, body), correlation) in chunk.iter().zip(1..) {
                bytes.extend(framed(*kind, CELL, correlation, body));
            }
            connection.stream.write_all(&bytes).expect("send failed");
            let mut unanswered: Vec<u64> = (1..).take(chunk.len()).collect();
            while !unanswered.is_empty() {
                let response = connection.receive().unwrap_or_else(|error| {
                    let (kind, body) = &chunk[usize::try_from(unanswered[0] - 1).expect("value is in range")];
                    panic!("{kind:#06x} {body:?} was not answered: {error}")
                });
                let number = response.head.correlation.0;
                assert!(unanswered.contains(&number), "answered twice");
                unanswered.retain(|other| *other != number);
                let (kind, body) = &chunk[usize::try_from(number - 1).expect("value is in range")];
                if response.head.kind != kind::HELLO | kind::REPLY {
                    let reply = response.reply();
                    assert!(!is_mutation_reply(&reply), "{kind:#06x} {body:?} was answered {reply:?}");
                }
            }
        }
        // A frame for a different cell than the connection's.
        connection.stream.write_all(&framed(kind::STATUS, CellId(1), 77, b"")).expect("send failed");
        let response = connection.receive().expect("no reply");
        assert_eq!(response.reply().status(), Status::WrongCell);
    }
    assert_eq!(node_state(&cluster, leader_index), before, "a garbled request has entered the log");
    let kept = owner.call(&Request::GetSession { session }).expect("no reply from the leader");
    assert!(matches!(kept.reply(), Reply::Session(view) if view.claims_total == 1), "{:?}", kept.reply());
    assert!((0..3).all(|at| cluster.process(at).is_running()));
}

fn is_mutation_reply(reply: &Reply<'_>) -> bool {
    match reply {
        Reply::Attached(rows) => rows.iter().any(|row| row.status == Status::Ok),
        Reply::KeptAlive(rows) => rows.iter().any(|row| row.status == Status::Ok),
        Reply::Renewed(rows) => rows.iter().any(|row| row.status == Status::Ok),
        Reply::Rejected(_) | Reply::Checked { .. } | Reply::Lock(_) | Reply::Session(_) | Reply::Page(_) => {
            false
        }
        Reply::Status(_) | Reply::Members(_) | Reply::Policy(_) | Reply::Namespaces(_) => false,
        Reply::Transferred { .. } | Reply::StreamOpened(_) => false,
        Reply::BackupChunk(_) | Reply::SnapshotCompacted | Reply::Changes(_) | Reply::Compacted => false,
        Reply::Opened { .. } | Reply::Closed { .. } | Reply::Granted(_) | Reply::Queued { .. } => true,
        Reply::TimedOut { .. } | Reply::Cancelled | Reply::Lost { .. } => true,
        Reply::Done | Reply::StaleToken => true,
    }
}

/// Sends well-formed requests with invalid values on a valid session.
#[test]
fn invalid_requests_are_rejected_and_not_logged() {
    let (cluster, leader_index) = stable_cluster();
    let mut owner = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let open = Request::OpenSession { client_id: "owner", ttl_ms: 60_000, nonce: Nonce([7; 16]) };
    let opened = owner.call(&open).expect("no reply from the leader");
    let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
    let before = node_state(&cluster, leader_index);
    let long = format!("/ls/bad/{}", "x".repeat(504));
    let good = acquire(session, 1, "/ls/bad/x");
    let open = |client_id, ttl_ms| Request::OpenSession { client_id, ttl_ms, nonce: Nonce([5; 16]) };
    let release = |name, request_id| Request::Release {
        mutation: mutation(session, request_id),
        acquire_id: RequestId(1),
        name,
        token: FencingToken(5),
    };
    let bad = [
        ("no name", Request::Acquire(acquire(session, 1, ""))),
        ("a relative name", Request::Acquire(acquire(session, 1, "job"))),
        ("an empty segment", Request::Acquire(acquire(session, 1, "/ls/bad//x"))),
        ("a name of 512 bytes", Request::Acquire(acquire(session, 1, &long))),
        ("request id 0", Request::Acquire(acquire(session, 0, "/ls/bad/x"))),
        ("request id 2^63", Request::Acquire(acquire(session, 1 << 63, "/ls/bad/x"))),
        ("a wait of 49 days", Request::Acquire(Acquire { wait_ms: u32::MAX, ..good })),
        (
            "a lock-delay of 49 days",
            Request::Acquire(Acquire {
                options: HoldOptions { lock_delay_ms: u32::MAX, ..HoldOptions::NONE },
                ..good
            }),
        ),
        (
            "a min-hold of 49 days",
            Request::Acquire(Acquire {
                options: HoldOptions { min_hold_ms: u32::MAX, ..HoldOptions::NONE },
                ..good
            }),
        ),
        ("an empty client id", open("", 10_000)),
        ("a client id that clears the screen", open("\u{1b}[2J", 10_000)),
        ("a release of a relative name", release("job", 7)),
        ("a release under request id 0", release("/ls/bad/x", 0)),
        (
            "a cancel under request id 0",
            Request::Cancel { mutation: mutation(session, 0), acquire_id: RequestId(1) },
        ),
        ("a read of a relative name", Request::GetLock { name: "job" }),
        ("a check of an empty name", Request::CheckToken { name: "", token: FencingToken(1), session }),
        ("another's session", Request::CloseSession { session: SessionId(1) }),
    ];
    let mut entered = Vec::new();
    for (case, request) in &bad {
        keep_alive(&mut owner, session);
        let entries = node_state(&cluster, leader_index).entries;
        let response = owner.call(request).expect("no reply");
        if *case != "a name of 512 bytes" {
            let Reply::Rejected(rejection) = response.reply() else {
                panic!("{case}: {:?}", response.reply())
            };
            let status = rejection.status;
            assert!(status.retry() == lockstep_wire::Retry::Never, "{case}: {status:?}");
            if node_state(&cluster, leader_index).entries != entries {
                entered.push(format!("{case}: {} {}", status.name(), rejection.detail));
            }
        }
    }
    assert_eq!(entered, [] as [String; 0], "these have entered the log");
    drop(wait_until("the leader still responds", WAIT_TIMEOUT, || cluster.node_status(leader_index, CELL)));
    assert_eq!(node_state(&cluster, leader_index).term, before.term);
}
