//! Checks that the messages quoted in the documentation exist in the source.

use std::path::{Path, PathBuf};

/// Concatenates the files under a directory, except tests, joining string continuation lines.
fn sources(directory: &Path) -> String {
    let mut text = String::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path: PathBuf = entry.unwrap().path();
            if path.file_stem().is_some_and(|stem| stem == "tests") {
                continue;
            }
            if path.is_dir() {
                directories.push(path);
            } else {
                let file = std::fs::read_to_string(path).unwrap();
                let mut parts = file.split("\\\n");
                text += parts.next().unwrap();
                parts.for_each(|part| text += part.trim_start());
            }
        }
    }
    text
}

#[test]
fn runbook_messages_exist_in_the_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let runbook = std::fs::read_to_string(root.join("docs/ops/runbook.md")).unwrap();
    let source_text = [
        "server/cli/src",
        "server/inspect/src",
        "client/rust/src",
        "server/lockstep/src",
        "server/node/src",
        "server/core/src",
        "server/io/src",
        "server/shard/src",
        "wal/src",
    ]
    .map(|directory| sources(&root.join(directory)))
    .concat();
    let mut quotes = 0;
    for row in runbook.lines().filter(|line| line.starts_with("| ")) {
        let message = row.split(" | ").next().unwrap();
        // Text in backticks is a literal quote, with an ellipsis as a wildcard.
        for quoted in message.split('`').skip(1).step_by(2).flat_map(|quoted| quoted.split('…')) {
            assert!(source_text.contains(quoted.trim()), "{quoted:?} is not in the source");
            quotes += 1;
        }
    }
    assert!(quotes > 40, "{quotes} quotes");
}

#[test]
fn sections_that_health_findings_name_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let table = include_str!("../../../inspect/src/health/kind.rs");
    let sections = table.split("(\"").filter_map(|rest| rest.split_once("\")")?.0.split_once("\", \""));
    let sections: Vec<_> = sections.collect();
    assert!(sections.len() > 20, "{sections:?}");
    for (heading, page) in sections {
        let text = std::fs::read_to_string(root.join(format!("docs/ops/{page}.md"))).unwrap();
        assert!(text.contains(&format!("# {heading}\n")), "{page}.md lacks {heading:?}");
    }
}

#[test]
fn rust_documentation_shows_the_tested_example() {
    let (_, rest) =
        include_str!("../../../../client/rust/src/tests/documented.rs").split_once("\n{\n").unwrap();
    let (body, _) = rest.split_once("\n}\n").unwrap();
    let with_prefix =
        |prefix: &str| body.lines().map(|line| format!("{prefix}{}\n", line.trim())).collect::<String>();
    assert!(include_str!("../../../../docs/guide/rust.md").contains(&with_prefix("")));
    assert!(include_str!("../../../../client/rust/src/testing.rs").contains(&with_prefix("//! ")));
}
