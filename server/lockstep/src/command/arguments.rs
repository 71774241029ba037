//! The top-level command line: help grouped by task, and connection options before the subcommand.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Args, FromArgMatches, Subcommand};
use lockstep_cli::{ClusterArgs, exit};
use lockstep_tls::secrets::has_secret;

use super::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["dev", "completions"]),
    ("Use locks and elections", &["lock", "elect", "lease", "check", "watch", "observe"]),
    (
        "Inspect and manage locks",
        &["get", "list", "blocked", "history", "partitions", "sessions", "revoke", "clear-delay"],
    ),
    ("Run a node", &["check-host", "cert", "serve", "init", "proxy"]),
    (
        "Operate a cluster",
        &["top", "status", "health", "members", "cells", "transfer-leader", "namespace", "upgrade"],
    ),
    ("Control access", &["token", "policy", "whoami"]),
    ("Back up and recover", &["snapshot", "restore", "end-grace", "wal"]),
];

/// Builds the definition of the whole command line.
pub(crate) fn definition() -> clap::Command {
    // Clap passes these values to the subcommand's global options with the same ids. The environment and the
    // defaults apply only there.
    let connection = ClusterArgs::augment_args(clap::Command::new("connection"));
    let options =
        connection.get_arguments().map(|option| option.clone().global(false).env(None).default_value(None));
    let root = Command::augment_subcommands(clap::Command::new("lockstep"))
        .about("A distributed lock and leader-election service")
        .version(concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_REVISION"), ")"))
        .args(options)
        .subcommand_required(true)
        .arg_required_else_help(true);
    let template = help_template(&root);
    root.help_template(template)
}

/// Clap has no headings for subcommands, so the template lists them itself.
fn help_template(root: &clap::Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = root.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map_or("(Linux only)".to_owned(), ToString::to_string);
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    text + &format!(
        "\n{header}Options:{header:#}\n{{options}}\n\nRun `lockstep <COMMAND> --help` for details."
    )
}

/// Parses a command line. A request for help or the version is returned as an error.
pub(crate) fn parse(words: &[OsString]) -> Result<Command, clap::Error> {
    let mut root = definition();
    let matches = root
        .try_get_matches_from_mut(words)
        .map_err(abbreviate_input)
        .map_err(explain_synonym)
        .map_err(|error| explain_separator(error, words))?;
    check_paths(&root, &matches)?;
    let mut leaf_name = "";
    let mut leaf = &matches;
    while let Some(subcommand) = leaf.subcommand() {
        (leaf_name, leaf) = subcommand;
    }
    let connection = ClusterArgs::augment_args(clap::Command::new("connection"));
    for option in connection.get_arguments().map(|option| option.get_id().as_str()) {
        if matches.contains_id(option) && !leaf.ids().any(|id| id == option) {
            return Err(root.error(
                ErrorKind::ArgumentConflict,
                format!("'--{option}' cannot be used with '{leaf_name}'"),
            ));
        }
    }
    Command::from_arg_matches(&matches)
}

/// Rejects a token or private key in place of a path, before a command can quote it or name a file after it.
fn check_paths(command: &clap::Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    // The root repeats the connection options, but without their variables.
    if let Some((name, matches)) = matches.subcommand() {
        check_paths(command.find_subcommand(name).expect("it has been parsed"), matches)?;
    }
    for arg in command.get_arguments() {
        let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(arg.get_id().as_str()) else { continue };
        if paths.any(|path| has_secret(&path.to_string_lossy())) {
            let variable = arg.get_env().map(|name| format!(" ({})", name.display())).unwrap_or_default();
            let message = format!("'{arg}'{variable} takes the path of a file, not a token or key itself\n");
            return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
        }
    }
    Ok(())
}

/// Keeps a usage error from echoing a huge argument.
fn abbreviate_input(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            error.insert(kind, ContextValue::String(lockstep_client::internal::abbreviate(text)));
        }
    }
    error
}

/// Suggests commands by their meaning. Clap compares spellings, so it would suggest `lock` for `unlock`.
fn explain_synonym(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let tips = match name.as_str() {
        "unlock" => [
            "to ask another holder to release its lock, see `lockstep revoke --help`",
            "to release your own lease, see `lockstep lease release --help`",
        ],
        "backup" | "backups" => [
            "to save, list or verify backups, see `lockstep snapshot --help`",
            "to restore one, see `lockstep restore --help`",
        ],
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.map(Into::into).into()));
    error
}

/// Says that a command must follow `--`. Clap takes its words for more lock names or for options.
fn explain_separator(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let Some(name @ ("lock" | "elect")) = subcommand_name(words) else { return error };
    if error.kind() == ErrorKind::DisplayHelp && has_command_among_names(words) {
        // The option belongs to the command, as in `psql -h db`. A script must not take this for success.
        error = clap::Error::new(ErrorKind::UnknownArgument).with_cmd(&definition());
    }
    let is_misread = matches!(error.kind(), ErrorKind::MissingRequiredArgument | ErrorKind::UnknownArgument);
    if is_misread && !words.iter().any(|word| word == "--") {
        let tip = format!("put `--` before the command, as in `lockstep {name} /ls/demo/job -- echo hi`");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Whether a word after the first lock name is not a lock name.
fn has_command_among_names(words: &[OsString]) -> bool {
    let lenient = definition().disable_help_flag(true).ignore_errors(true);
    let Ok(matches) = lenient.try_get_matches_from(words) else { return false };
    let names = matches.subcommand().and_then(|(_, matches)| matches.get_raw("names"));
    names.into_iter().flatten().skip(1).any(|name| !name.to_string_lossy().starts_with("/ls/"))
}

/// Finds the subcommand even if parsing failed before it was reached.
fn subcommand_name(words: &[OsString]) -> Option<&str> {
    words.iter().skip(1).filter_map(|word| word.to_str()).find(|word| Command::has_subcommand(word))
}

/// Returns the exit code for an error from [`parse`]. Usage errors exit with 2, except under `health`.
pub(crate) fn exit_code(words: &[OsString], error: &clap::Error) -> u8 {
    match subcommand_name(words) {
        _ if !error.use_stderr() => 0,
        Some("health") => exit::HEALTH_UNKNOWN,
        _ => exit::USAGE,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn parsed(line: &str) -> Result<String, u8> {
        let words: Vec<OsString> = format!("lockstep {line}").split(' ').map(OsString::from).collect();
        parse(&words).map(|command| format!("{command:?}")).map_err(|error| exit_code(&words, &error))
    }

    #[test]
    fn help_lists_every_visible_command() {
        let root = definition();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let visible: BTreeSet<&str> = visible.map(clap::Command::get_name).collect();
        assert_eq!(visible, GROUPS.iter().flat_map(|(_, names)| *names).copied().collect());
        root.debug_assert();
    }

    /// Appends the help of a command's visible subcommands. Shared options appear only on the root.
    fn append_reference(parent: &clap::Command, path: &str, page: &mut String) {
        let shared = ClusterArgs::augment_args(clap::Command::new("connection"));
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let path = format!("{path} {}", command.get_name());
            let shorten = |arg: clap::Arg| {
                let is_shared = matches!(arg.get_help_heading(), Some("Connection options" | "TLS options"))
                    && shared.get_arguments().any(|option| option.get_id() == arg.get_id());
                let is_hidden = is_shared || arg.is_hide_set();
                let takes_values = arg.get_action().takes_values();
                arg.hide(is_hidden).hide_env_values(takes_values)
            };
            let mut shown = command.clone().bin_name(&path).mut_args(shorten).disable_help_flag(true);
            let help = shown.render_long_help().to_string();
            let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
            *page += &format!("\n## {path}\n\n```text\n{}\n```\n", lines.join("\n"));
            append_reference(command, &path, page);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn reference_is_the_help_text() {
        let mut page = "# Command line\n\nThis page is generated from `--help`. To update it, \
            run `UPDATE_EXPECT=1 cargo test -p lockstep --lib`.\n\n\
            Every command that connects to a cluster also takes these options:\n\n\
            | Option | Variable | Meaning |\n|---|---|---|\n"
            .to_owned();
        for option in ClusterArgs::augment_args(clap::Command::new("connection")).get_arguments() {
            let variable = option.get_env().map_or(String::new(), |name| format!("`{}`", name.display()));
            let default =
                option.get_default_values().iter().map(|it| format!(" (default: `{}`)", it.display()));
            let name = option.get_long().unwrap();
            let help = option.get_help().unwrap();
            page += &format!("| `--{name}` | {variable} | {help}{} |\n", default.collect::<String>());
        }
        append_reference(&definition(), "lockstep", &mut page);
        expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md")]
            .assert_eq(&page);
    }

    #[test]
    fn connection_options_may_precede_the_subcommand() {
        let options = "--endpoints a:1,b:2 --timeout=3s";
        for command in ["health", "members remove 3", "snapshot save -"] {
            let expected = parsed(&format!("{command} {options}")).unwrap();
            assert_eq!(parsed(&format!("{options} {command}")), Ok(expected));
        }
        assert_eq!(parsed("--timeout 1s status --timeout 2s"), parsed("status --timeout 2s"));
        assert_eq!(parsed("--endpoints a:1 dev"), Err(2));
        assert_eq!(parsed("--endpoints a:1"), Err(2));
    }

    #[test]
    fn backup_points_to_the_snapshot_command() {
        let error = parse(&["lockstep".into(), "backup".into()]).unwrap_err();
        assert!(error.to_string().contains("`lockstep snapshot --help`"), "{error}");
    }

    #[test]
    fn command_without_separator_gets_a_tip() {
        let has_tip = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            parse(&words).unwrap_err().to_string().contains("put `--` before the command")
        };
        assert!(has_tip("lockstep lock /ls/a/b echo hi"));
        assert!(has_tip("lockstep lock /ls/a/b sh -c true"));
        assert!(has_tip("lockstep lock /ls/a/b psql -h db"));
        assert!(has_tip("lockstep elect /ls/a/b echo hi"));
        assert!(!has_tip("lockstep lock /ls/a/b --bad -- echo hi"));
        assert!(!has_tip("lockstep get /ls/a/b echo hi"));
    }

    #[test]
    fn help_option_of_a_command_without_separator_is_an_error() {
        for command in ["psql -h db", "/bin/du -hs", "make --help"] {
            assert_eq!(parsed(&format!("lock /ls/a/b {command}")), Err(2), "{command}");
            assert_eq!(parsed(&format!("lock --ttl 5s /ls/a/b --shared {command}")), Err(2), "{command}");
            assert_eq!(parsed(&format!("elect /ls/a/b {command}")), Err(2), "{command}");
        }
        for line in ["lock -h", "lock job --help", "lock /ls/a/b /ls/a/c --ttl 5s -h", "elect /ls/a/b -h"] {
            assert_eq!(parsed(line), Err(0), "{line}");
        }
    }

    #[test]
    fn health_has_its_own_usage_exit_code() {
        for line in ["health --bad", "--endpoints a:1 health --bad", "--endpoints bad health"] {
            assert_eq!(parsed(line), Err(exit::HEALTH_UNKNOWN), "{line}");
        }
        assert_eq!(parsed("--timeout 1s health --help"), Err(0));
        assert_eq!(parsed("get health --bad"), Err(2));
    }
}
