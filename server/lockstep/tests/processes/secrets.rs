//! A token or private key that is passed in place of a path appears in no output.

use crate::cli::{Cli, Output, finish};
use crate::process::Process;
use crate::{PROGRAM, directory};

const ADVICE: &str = "takes the path";
const CONFIG: &str = "data = 'data'\nname = 'a'\n\
    cluster.members = [{ name = 'a', client = '127.0.0.1:1', peer = '127.0.0.1:2' }]";

/// Creates certificates and a token, and returns the secrets.
fn create_secrets(cli: &Cli) -> [String; 2] {
    for line in ["cert ca prod", "cert node a --host 127.0.0.1", "token create token"] {
        cli.ok(line);
    }
    ["certs/a.key", "token"].map(|file| cli.read(file).trim().to_owned())
}

/// Runs a command, with `secret` in place of the word `SECRET`, and checks that it prints no part of it.
#[track_caller]
fn run_without_echo(cli: &Cli, line: &str, secret: &str) -> Output {
    let mut command = cli.command(PROGRAM);
    command.args(line.split(' ').map(|word| word.replace("SECRET", secret)));
    let output = finish(Process::spawn(command));
    let mut parts = secret.lines().filter(|line| !line.starts_with('-')).filter_map(|line| line.get(..24));
    assert!(!parts.any(|part| output.contains(part)), "{line}: {output:?}");
    output
}

#[track_caller]
fn assert_explained(output: &Output, setting: &str) {
    assert!(output.code != Some(0) && output.contains(setting) && output.contains(ADVICE), "{output:?}");
}

#[test]
fn variables_are_not_echoed() {
    let directory = directory();
    let cli = Cli::new(directory.path())
        .with_env("LOCKSTEP_TLS_CA", "certs/ca.crt")
        .with_env("LOCKSTEP_TLS_CERT", "certs/a.crt")
        .with_env("LOCKSTEP_TLS_KEY", "certs/a.key");
    let [key, token] = create_secrets(&cli);
    let bare_key: String = key.lines().filter(|line| !line.starts_with('-')).collect();
    for secret in [&key, &token, &bare_key] {
        for variable in ["LOCKSTEP_TLS_KEY", "LOCKSTEP_TLS_CERT", "LOCKSTEP_TLS_CA", "LOCKSTEP_TOKEN_FILE"] {
            let cli = cli.with_env(variable, secret);
            assert_explained(&run_without_echo(&cli, "whoami", secret), variable);
            run_without_echo(&cli, "whoami --help", secret);
        }
        let cli = cli.with_env("LOCKSTEP_TLS_KEY", secret);
        assert_explained(&run_without_echo(&cli, "proxy --listen 127.0.0.1:0", secret), "--tls-key");
    }
    for line in ["whoami", "whoami --help"] {
        run_without_echo(&cli.with_env("LOCKSTEP_ENDPOINTS", &token), line, &token);
    }
    cli.fails("whoami --tls-key certs/missing.key", 2, "certs/missing.key");
}

#[test]
fn arguments_are_not_echoed() {
    let directory = directory();
    let cli = Cli::new(directory.path());
    let [key, token] = create_secrets(&cli);
    for (line, setting) in [
        ("token hash SECRET", "FILE"),
        ("token create SECRET", "FILE"),
        ("cert show SECRET", "FILE"),
        ("policy check SECRET", "FILE"),
        ("snapshot verify SECRET --json", ""),
        ("serve --config SECRET", "--config"),
        ("lease release --key-file SECRET", "--key-file"),
        ("--token-file SECRET whoami", "--token-file"),
        ("whoami --tls-key SECRET", "--tls-key"),
    ] {
        assert_explained(&run_without_echo(&cli, line, &token), setting);
        run_without_echo(&cli, line, &key);
    }
    for line in ["whoami --tls-key SECRET", "whoami --tls-key=SECRET", "--tls-key SECRET whoami"] {
        assert_explained(&run_without_echo(&cli, line, &key), "--tls-key");
    }
    for line in ["SECRET", "whoami SECRET", "whoami --endpoints SECRET", "policy check a --as SECRET"] {
        run_without_echo(&cli, line, &token);
        run_without_echo(&cli, line, &key);
    }
}

#[test]
fn configuration_is_not_echoed() {
    let directory = directory();
    let cli = Cli::new(directory.path());
    let [key, token] = create_secrets(&cli);
    let tls = "tls.ca = 'certs/ca.crt'\ntls.cert = 'certs/a.crt'";
    for (lines, secret, setting) in [
        (format!("admins = '{token}'"), &token, "admins"),
        (format!("backup = {{ url = 'file:///backups', token_file = '{token}' }}"), &token, "token_file"),
        (format!("{tls}\ntls.key = '''{key}'''"), &key, "tls.key"),
        (format!("{tls}\ntls.key = [{key:?}]"), &key, "tls.key"),
        (format!("{tls}\ntls.key = \"{key}\""), &key, "tls.key"),
        (format!("{tls}\ntls.key = {key}"), &key, "tls.key"),
        (format!("{tls}\ntls.key = 'certs/a.key'\ntls.deny_list = '{token}'"), &token, "tls.deny_list"),
    ] {
        cli.write("node.toml", &format!("{CONFIG}\n{lines}"));
        for options in ["--check", "--check --log-format json"] {
            let output = run_without_echo(&cli, &format!("serve --config node.toml {options}"), secret);
            assert_explained(&output, setting);
        }
    }
    cli.write("node.toml", &format!("{CONFIG}\nlisten.http = '{token}'"));
    run_without_echo(&cli, "serve --config node.toml --log-format json", &token);
}
