//! Locates or builds the executables, so that a missing one is reported before any measurement starts.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_local::process::Process;

use crate::library::Language;
use crate::system::{Server, System};

const BUILD_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A server executable.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    pub(crate) version: String,
}

/// Uses `given` if set. Otherwise searches the PATH, or builds Lockstep.
pub(crate) fn find(system: System, given: Option<&Path>) -> anyhow::Result<Program> {
    let path = match (system.server(), given) {
        (_, Some(given)) => given.to_owned(),
        (Server::Etcd, None) => on_path("etcd").context(
            "`etcd` not found on the PATH: install it (Debian: apt-get install etcd-server), pass \
             --etcd PATH, or skip it with --without \
             etcd,etcd-go,etcd-python,etcd-node,etcd-node-lease,etcd-java",
        )?,
        (Server::Redis, None) => on_path("redis-server").context(
            "`redis-server` not found on the PATH: install it (Debian: apt-get install redis-server), \
             pass --redis PATH, or skip it with --without redis",
        )?,
        (Server::Lockstep, None) => build()?,
    };
    // Do not resolve symlinks: Debian's Redis is a multi-call binary that depends on `argv[0]`.
    let path = std::path::absolute(&path).with_context(|| format!("cannot run {}", path.display()))?;
    let version = version(system, &path)?;
    Ok(Program { path, version })
}

fn on_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|directory| directory.join(name)).find(|program| program.is_file())
}

fn version(system: System, path: &Path) -> anyhow::Result<String> {
    let output = Command::new(path).arg("--version").stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {}", path.display()))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let version = version_in(system, &stdout);
    version.with_context(|| {
        let first = stdout.lines().next().unwrap_or_default();
        format!("{} is not {}: --version printed {first:?}", path.display(), system.title())
    })
}

/// Parses `--version` output. Returns `None` if it is from another program.
fn version_in(system: System, stdout: &str) -> Option<String> {
    let rest = match system.server() {
        Server::Etcd => stdout.strip_prefix("etcd Version: ")?,
        // Also matches Valkey.
        Server::Redis => stdout.split_once(" server v=")?.1,
        Server::Lockstep => stdout.strip_prefix("lockstep ")?,
    };
    rest.split_whitespace().next().map(str::to_owned)
}

/// Builds `lockstep` and the load generator in release mode from this source tree.
fn build() -> anyhow::Result<PathBuf> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let found = lockstep_local::cargo().arg("--version").output();
    ensure!(found.is_ok(), "cannot build `lockstep`: cargo not found; install it or pass --lockstep PATH");
    let mut command = lockstep_local::cargo();
    command.args(["build", "--release", "--locked", "-p", "lockstep", "-p", "lockstep-loadgen"]);
    command.arg("--message-format=json-render-diagnostics").current_dir(root);
    let mut building = Process::spawn_with_stderr(Stdio::inherit(), command);
    let status = building.wait(BUILD_TIMEOUT).context("timed out building `lockstep`")?;
    if !status.success() {
        bail!("failed to build `lockstep` in {root}; see cargo's output above");
    }
    built_executable(&building.stdout()).context("cargo did not report the path of `lockstep`")
}

/// Builds a language's `pairs` program, next to this executable.
pub(crate) fn build_pairs(language: Language) -> anyhow::Result<PathBuf> {
    if language == Language::Go {
        return build_go("pairs");
    }
    let directory = env::current_exe()?.with_file_name(format!("pairs-{}", language.name()));
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/build"));
    command.arg(language.name()).arg(&directory);
    // Python's native core is optimized whenever the Rust clients in this process are.
    if language == Language::Python && !cfg!(debug_assertions) {
        command.arg("--release");
    }
    run_build(command)?;
    Ok(directory.join("pairs"))
}

/// Builds one of the programs in `go`, next to this executable.
pub(crate) fn build_go(name: &str) -> anyhow::Result<PathBuf> {
    let go = on_path("go").context("`go` not found on the PATH")?;
    let path = env::current_exe()?.with_file_name(name);
    let source = format!("{}/go/{name}", env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new(go);
    command.args(["build", "-o"]).arg(&path).current_dir(&source);
    run_build(command).with_context(|| format!("cannot build {source}"))?;
    Ok(path)
}

fn run_build(command: Command) -> anyhow::Result<()> {
    let status = Process::spawn_with_stderr(Stdio::inherit(), command).wait(BUILD_TIMEOUT);
    ensure!(status.is_some_and(|status| status.success()), "the build failed; see its output above");
    Ok(())
}

/// Extracts the path of `lockstep` from cargo's JSON messages.
fn built_executable(stdout: &str) -> Option<PathBuf> {
    let messages = stdout.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    messages
        .filter_map(|message| message["executable"].as_str().map(PathBuf::from))
        .find(|path| path.ends_with("lockstep"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_versions_and_rejects_other_programs() {
        for (system, stdout, version) in [
            (System::Etcd, "etcd Version: 3.4.23\nGit SHA: Not provided\n", Some("3.4.23")),
            (System::Redis, "Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0\n", Some("7.0.15")),
            (System::Redis, "Valkey server v=8.1.1 sha=00000000:0\n", Some("8.1.1")),
            (System::Lockstep, "lockstep 0.1.0\n", Some("0.1.0")),
            (System::Lockstep, "lockstep 0.1.0 (abcdef123456)\n", Some("0.1.0")),
            (System::Etcd, "lockstep 0.1.0\n", None),
            (System::Redis, "", None),
        ] {
            assert_eq!(version_in(system, stdout).as_deref(), version, "{system:?} {stdout:?}");
        }
    }

    #[test]
    fn missing_or_wrong_program_is_reported() {
        let missing = find(System::Etcd, Some(Path::new("/nowhere/etcd"))).expect_err("missing program");
        assert!(format!("{missing:#}").contains("/nowhere/etcd"), "{missing:#}");
        let other = find(System::Redis, Some(Path::new("/bin/true"))).expect_err("wrong program");
        assert!(format!("{other:#}").contains("is not Redis"), "{other:#}");
    }

    #[test]
    fn parses_executable_path_from_cargo_output() {
        let stdout = "{\"reason\":\"compiler-artifact\",\"executable\":null}\n\
            {\"reason\":\"compiler-artifact\",\"executable\":\"/a/lockstep\"}\n\
            {\"reason\":\"build-finished\"}\n";
        assert_eq!(built_executable(stdout), Some(PathBuf::from("/a/lockstep")));
    }
}
