//! Sets `BUILD_REVISION`, which `lockstep --version` and the `lockstep_build_info` metric report. It is the
//! environment variable `LOCKSTEP_REVISION`, or else the commit that is checked out, or else `unknown`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=LOCKSTEP_REVISION");
    let given = std::env::var("LOCKSTEP_REVISION").ok().filter(|revision| !revision.is_empty());
    let revision = given.or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=BUILD_REVISION={revision}");
}

fn checked_out_commit() -> Option<String> {
    // The reflog changes whenever `HEAD` does. Cargo would rebuild every time for a path that does not exist.
    let reflog = rev_parse(&["--git-path", "logs/HEAD"])?;
    let watched: &[&str] = if Path::new(&reflog).exists() { &["logs/HEAD"] } else { &["HEAD", "refs"] };
    for name in watched {
        println!("cargo::rerun-if-changed={}", rev_parse(&["--git-path", name])?);
    }
    rev_parse(&["--short=12", "HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, a source archive that is unpacked inside another repository would name its commit.
    let output =
        Command::new("git").args(["--git-dir=../../.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
