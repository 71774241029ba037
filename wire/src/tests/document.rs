//! Checks the codes, kinds and limits in `docs/reference/protocol.md` against the code.

use super::message::all_kinds;
use crate::limit::*;
use crate::reply::DETAIL_BYTES_MAX;
use crate::request::kind::REPLY;
use crate::{DecodeError, FeatureLevel, Retry, Status, entry};

/// A symbolic link, which `cargo package` replaces with the page.
const DOCUMENT: &str = include_str!("protocol.link");
const GOLDEN: &str = include_str!("../../golden.txt");

fn with_commas(number: usize) -> String {
    let digits = number.to_string();
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap()).collect();
    groups.join(",")
}

#[test]
fn statuses_are_documented() {
    for status in Status::ALL {
        let class = match status.retry() {
            Retry::Done => "done",
            Retry::Anywhere => "anywhere",
            Retry::SameRequestId => "same id",
            Retry::Never => "never",
        };
        let row = format!("\n| {} | {} | {class} | ", *status as u8, status.name());
        assert!(DOCUMENT.contains(&row), "{row}");
    }
}

/// Each line of an example describes one field and starts with its bytes in hex.
#[test]
fn examples_match_golden_file() {
    let examples: Vec<String> = DOCUMENT
        .split("```\n")
        .skip(1)
        .step_by(2)
        .map(|block| block.lines().filter_map(|line| line.split_whitespace().next()).collect())
        .collect();
    for name in ["acquire.exclusive", "acquire-reply.granted"] {
        let frame = GOLDEN.lines().find_map(|line| line.strip_prefix(&format!("{name} "))).unwrap();
        assert!(examples.contains(&frame.replace(' ', "")), "{name} is {frame}");
    }
}

#[test]
fn frame_kinds_are_documented() {
    for kind in all_kinds().into_iter().filter(|kind| kind & REPLY == 0) {
        assert!(DOCUMENT.contains(&format!("{kind:#06x}")), "{kind:#06x}");
    }
}

#[test]
fn entry_kinds_are_documented() {
    let (_, section) = DOCUMENT.split_once("\n## 11. Log entries\n").expect("the section exists");
    // Ask the decoder which kinds exist, so that a new one cannot be missed.
    let rows: Vec<&str> = section.lines().filter_map(|line| line.strip_prefix("| 0x")?.get(..4)).collect();
    for kind in 0..=u16::MAX {
        let payload = [FeatureLevel::FIRST.0.to_le_bytes(), kind.to_le_bytes()].concat();
        let exists = !matches!(entry::Command::decode(&payload), Err(DecodeError::UnknownKind(_)));
        assert_eq!(rows.contains(&format!("{kind:04x}").as_str()), exists, "{kind:#06x}");
    }
}

#[test]
fn limits_are_documented() {
    for (name, limit) in [
        ("NAME_BYTES_MAX", NAME_BYTES_MAX),
        ("CLIENT_ID_BYTES_MAX", CLIENT_ID_BYTES_MAX),
        ("VALUE_BYTES_MAX", VALUE_BYTES_MAX),
        ("CREDENTIALS_BYTES_MAX", CREDENTIALS_BYTES_MAX),
        ("ADDRESS_BYTES_MAX", ADDRESS_BYTES_MAX),
        ("DETAIL_BYTES_MAX", DETAIL_BYTES_MAX),
        ("REQUEST_WINDOW_MAX", REQUEST_WINDOW_MAX),
        ("SESSIONS_PER_BATCH_MAX", SESSIONS_PER_BATCH_MAX),
        ("VIEW_ROWS_MAX", VIEW_ROWS_MAX),
        ("WATCH_ROWS_MAX", WATCH_ROWS_MAX),
        ("WATCHES_PER_CONNECTION_MAX", WATCHES_PER_CONNECTION_MAX),
        ("MEMBERS_MAX", MEMBERS_MAX),
        ("CELLS_MAX", CELLS_MAX),
        ("PRINCIPAL_BYTES_MAX", PRINCIPAL_BYTES_MAX),
        ("POLICY_BYTES_MAX", POLICY_BYTES_MAX),
        ("POLICY_PART_BYTES_MAX", POLICY_PART_BYTES_MAX),
        ("TTL_MS_MIN", TTL_MS_MIN as usize),
        ("TTL_MS_MAX", TTL_MS_MAX as usize),
        ("WAIT_MS_MAX", WAIT_MS_MAX as usize),
        ("LOCK_DELAY_MS_MAX", LOCK_DELAY_MS_MAX as usize),
        ("LEASE_MS_MIN", LEASE_MS_MIN as usize),
        ("LEASE_MS_MAX", LEASE_MS_MAX as usize),
        ("LEASE_KEY_BYTES_MIN", LEASE_KEY_BYTES_MIN),
        ("LEASE_KEY_BYTES_MAX", LEASE_KEY_BYTES_MAX),
        ("FIRST_FRAME_BYTES_MAX", FIRST_FRAME_BYTES_MAX),
        ("CLIENT_FRAME_BYTES_MAX", CLIENT_FRAME_BYTES_MAX),
        ("REPLY_FRAME_BYTES_MAX", REPLY_FRAME_BYTES_MAX),
        ("PEER_FRAME_BYTES_MAX", PEER_FRAME_BYTES_MAX),
        ("STREAM_FRAME_BYTES_MAX", STREAM_FRAME_BYTES_MAX),
        ("ENTRY_BYTES_MAX", ENTRY_BYTES_MAX),
        ("APPEND_BYTES_MAX", APPEND_BYTES_MAX),
    ] {
        let row = DOCUMENT.lines().find(|line| line.contains(&format!(" {name} ")));
        let number = format!("| {} ", with_commas(limit));
        assert!(row.is_some_and(|row| row.contains(&number)), "{name} is {number}: {row:?}");
    }
}
