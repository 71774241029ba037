//! Phrases about counts and cells, and the arguments of suggested commands.

use std::collections::BTreeSet;

use lockstep_wire::{CellId, NodeId};

/// Quotes a name or path for a command that the reader may paste into a shell.
pub fn shell_word(text: &str) -> String {
    shlex::Quoter::new().allow_nul(true).quote(text).expect("only NUL can be refused").into_owned()
}

/// Formats a count with its noun: `1 cell`, `2 cells`.
pub fn pluralize(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats ascending cell ids: `cell 3`, `cells 0 to 7`, `cells 0, 2 and 5 to 7`.
pub fn format_cells(cells: &[CellId]) -> String {
    format_ids("cell", &Vec::from_iter(cells.iter().map(|cell| cell.0)))
}

/// Formats node ids like [`format_cells`].
pub(crate) fn format_nodes(nodes: &BTreeSet<NodeId>) -> String {
    format_ids("node", &Vec::from_iter(nodes.iter().map(|node| node.0)))
}

fn format_ids(noun: &str, ids: &[u16]) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for id in ids {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *id => *last = *id,
            Some(_) | None => runs.push((*id, *id)),
        }
    }
    let parts = runs.iter().flat_map(|(first, last)| match last - first {
        0 => vec![first.to_string()],
        1 => vec![first.to_string(), last.to_string()],
        _ => vec![format!("{first} to {last}")],
    });
    let mut parts: Vec<String> = parts.collect();
    let last = parts.pop().unwrap_or_default();
    let noun = if ids.len() == 1 { noun } else { &format!("{noun}s") };
    if parts.is_empty() {
        format!("{noun} {last}")
    } else {
        format!("{noun} {} and {last}", parts.join(", "))
    }
}

/// Formats ascending numbers: `0-3,7`.
pub fn format_ranges(indexes: &[u32]) -> String {
    let ranges = indexes.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}

/// Returns one line per distinct message, prefixed with the cells it applies to.
pub fn group_by_message(messages: impl IntoIterator<Item = (CellId, String)>) -> Vec<String> {
    let mut lines: Vec<(Vec<CellId>, String)> = Vec::new();
    for (cell, text) in messages {
        match lines.iter_mut().find(|(_, other)| *other == text) {
            Some((cells, _)) => cells.push(cell),
            None => lines.push((vec![cell], text)),
        }
    }
    lines.iter().map(|(cells, text)| format!("{}: {text}", format_cells(cells))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pluralize_handles_singular() {
        let all = [0_u32, 1, 2].map(|count| pluralize(count, "shard"));
        assert_eq!(all, ["0 shards", "1 shard", "2 shards"]);
    }

    #[test]
    fn identical_messages_are_grouped() {
        let all = |cells: &[u16]| format_cells(&cells.iter().copied().map(CellId).collect::<Vec<_>>());
        assert_eq!(all(&[3]), "cell 3");
        assert_eq!(all(&[0, 1]), "cells 0 and 1");
        assert_eq!(all(&[0, 1, 2, 3]), "cells 0 to 3");
        assert_eq!(all(&[0, 2, 5, 6, 7]), "cells 0, 2 and 5 to 7");
        let messages = [(0, "a"), (1, "b"), (2, "a")].map(|(cell, text)| (CellId(cell), text.to_owned()));
        assert_eq!(group_by_message(messages), ["cells 0 and 2: a", "cell 1: b"]);
    }
}
