//! Chooses, checks and claims the epoch of a restore.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use lockstep_cli::print_stderr;
use lockstep_wire::{Epoch, FencingToken, LogIndex};

use super::source::{EpochRecord, Sources, UsedEpoch};
use super::{RestoreArgs, fail};
use crate::command::failure::Failure;

/// The highest epoch that an operator or the date may choose. Later restores use the rest one by one, with
/// `--above-token`.
const CHOSEN_EPOCH_MAX: u16 = 30_000;
/// Beyond that, a token may imply this many restores that left no backup. A mistaken one then cannot use up
/// the epochs.
const UNRECORDED_EPOCHS_MAX: u16 = 100;
/// 2026-01-01 as Unix time: the day that maps to epoch 1.
const FIRST_DAY: Duration = Duration::from_secs(20_454 * 86_400);

/// Options that select the new epoch.
#[derive(Args, Debug)]
#[group(multiple = false)]
pub(super) struct EpochArgs {
    /// New epoch; must be greater than every epoch the cluster has used, and at most 30000.
    #[arg(long, value_name = "EPOCH", value_parser = parse_epoch)]
    epoch: Option<u16>,
    /// Use the epoch after that of this token, which must be the highest one on record.
    #[arg(long, value_name = "TOKEN")]
    above_token: Option<u64>,
}

impl EpochArgs {
    pub(super) fn epoch(&self) -> Option<Epoch> {
        let above = || FencingToken(self.above_token?).epoch().0.checked_add(1);
        self.epoch.or_else(above).filter(|epoch| *epoch < Epoch::LIMIT).map(Epoch)
    }
}

fn parse_epoch(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|epoch| (1..=CHOSEN_EPOCH_MAX).contains(epoch)).ok_or_else(|| {
        format!(
            "expected 1 to {CHOSEN_EPOCH_MAX}, which leaves epochs for later restores; \
             omit --epoch for a suggestion"
        )
    })
}

/// Returns the option that selects `epoch`.
pub(super) fn epoch_option(epoch: u16) -> String {
    if epoch <= CHOSEN_EPOCH_MAX {
        format!("--epoch {epoch}")
    } else {
        format!("--above-token {}", Epoch(epoch - 1).with_index(LogIndex(1)))
    }
}

/// Returns the requested epoch if it is above every used epoch, and not below a claim.
pub(super) fn choose_epoch(
    args: &RestoreArgs,
    epochs: &EpochRecord,
    backups: &[PathBuf],
    advice: &str,
) -> Result<Epoch, Failure> {
    let EpochRecord { used, claimed, .. } = epochs;
    let suggested = next_epoch(epochs);
    if args.epoch_args.epoch.is_none() && args.epoch_args.above_token.is_none() {
        let message = format!(
            "nothing was changed: restore needs an epoch greater than any the cluster has used.\n{advice}\
             Put your choice in the command below.\n\n{}",
            epoch_advice(epochs, suggested, &args.command_line(Epoch(suggested), backups)),
        );
        return Err(Failure::usage(message));
    }
    match args.epoch_args.epoch() {
        None => fail(
            "--above-token is out of range: no higher epoch exists; check where the token came from"
                .to_owned(),
        ),
        Some(epoch)
            if epoch.0 > epochs.highest().0.max(CHOSEN_EPOCH_MAX).saturating_add(UNRECORDED_EPOCHS_MAX) =>
        {
            fail(format!(
                "nothing was changed: --above-token selects epoch {epoch}, \
                 which leaves too few for later restores; check where the token came from"
            ))
        }
        Some(epoch) if epoch <= used.epoch => fail(format!(
            "nothing was changed: epoch {epoch} is not above epoch {} of {}, so tokens could repeat; use {} \
             or higher on every node",
            used.epoch,
            used.evidence,
            epoch_option(suggested)
        )),
        Some(epoch) if epoch < claimed.epoch => fail(format!(
            "nothing was changed: a restore has claimed epoch {} ({}), \
             so epoch {epoch} could lower the fences; use {} or higher on every node",
            claimed.epoch,
            claimed.evidence,
            epoch_option(suggested)
        )),
        Some(epoch) => Ok(epoch),
    }
}

/// Suggests an epoch above all on record. Without a trusted location, the date stands in for the record.
fn next_epoch(epochs: &EpochRecord) -> u16 {
    if epochs.trusted.is_some() {
        epochs.highest().0.saturating_add(1).min(Epoch::LIMIT - 1)
    } else {
        suggest_epoch(SystemTime::now(), epochs.highest())
    }
}

/// Explains the suggested `command`. It offers none with a claimed epoch, whose cluster may have run.
fn epoch_advice(epochs: &EpochRecord, suggested: u16, command: &str) -> String {
    let mut advice = String::new();
    let UsedEpoch { epoch, evidence } = &epochs.claimed;
    if *epoch > epochs.used.epoch {
        advice += &format!(
            "A restore has claimed epoch {epoch} ({evidence}).\n\
             If you are continuing it, and its cluster has never run, \
             use the command that it printed on the first node.\n\
             The command below starts a new restore, which needs an empty data directory on every node.\n"
        );
    }
    if let Some(location) = &epochs.trusted {
        advice += &format!("This suggestion trusts {location} to have recorded every earlier restore.\n");
    }
    format!(
        "{advice}If no earlier restore used epoch {suggested} or higher, \
         run this on every node:\n  {command}\n\
         Otherwise choose an epoch above the highest one used. Record it, and use it on all nodes."
    )
}

/// Records the epoch before any node can run in it. The next node of a restore looks the same as a command
/// that is repeated after another disaster, so an existing claim only causes a warning.
pub(super) fn claim_epoch(
    args: &RestoreArgs,
    sources: &Sources,
    epochs: &EpochRecord,
    epoch: Epoch,
) -> Result<(), Failure> {
    if args.drill {
        return Ok(());
    }
    if epoch == epochs.claimed.epoch {
        print_stderr(&format!(
            "warning: a restore has claimed epoch {epoch} ({}). That is expected while you continue it.\n\
             If a cluster has already run in epoch {epoch}, tokens could repeat: stop the nodes, \
             move their data elsewhere, and restore them all with {}",
            epochs.claimed.evidence,
            epoch_option(next_epoch(epochs))
        ));
    }
    sources.claim(epoch)
}

/// Suggests a date-based epoch above `newest`, so that a restore on a later day gets a higher one.
fn suggest_epoch(today: SystemTime, newest: Epoch) -> u16 {
    let since = today.duration_since(UNIX_EPOCH + FIRST_DAY).unwrap_or_default();
    let day = u16::try_from(since.as_secs() / 86_400 + 1).unwrap_or(u16::MAX);
    day.min(CHOSEN_EPOCH_MAX).max(newest.0.saturating_add(1)).min(Epoch::LIMIT - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_epoch_increases_daily() {
        let day = |day: u64| UNIX_EPOCH + Duration::from_secs(day * 86_400 + 7);
        // 2026-01-01, 2026-12-23 and 2027-01-01.
        assert_eq!([20_454, 20_810, 20_819].map(|it| suggest_epoch(day(it), Epoch(0))), [1, 357, 366]);
        assert_eq!(suggest_epoch(day(20_810), Epoch(400)), 401, "always above the backup's epoch");
        assert_eq!(suggest_epoch(day(0), Epoch(3)), 4, "an unset clock is harmless");
        assert_eq!(suggest_epoch(day(99_999), Epoch(3)), CHOSEN_EPOCH_MAX);
    }

    #[test]
    fn highest_chosen_epoch_has_a_successor() {
        assert_eq!(parse_epoch("30000"), Ok(CHOSEN_EPOCH_MAX));
        assert!(["0", "30001", "32767"].map(parse_epoch).iter().all(Result::is_err));
        let option = epoch_option(suggest_epoch(UNIX_EPOCH, Epoch(CHOSEN_EPOCH_MAX)));
        let above_token = option.strip_prefix("--above-token ").unwrap().parse().ok();
        assert_eq!(EpochArgs { epoch: None, above_token }.epoch(), Some(Epoch(30_001)));
    }

    #[test]
    fn above_token_selects_next_epoch() {
        let above = |token| EpochArgs { epoch: None, above_token: Some(token) }.epoch();
        assert_eq!(above(0), Some(Epoch(1)));
        assert_eq!(above((1 << 48) - 1), Some(Epoch(1)));
        assert_eq!(above(1 << 48), Some(Epoch(2)));
        assert_eq!(above((3 << 48) + 77), Some(Epoch(4)));
        assert_eq!(above(u64::from(Epoch::LIMIT - 1) << 48), None, "the last epoch has no successor");
        assert_eq!(above(u64::MAX), None);
        assert_eq!(EpochArgs { epoch: Some(9), above_token: None }.epoch(), Some(Epoch(9)));
    }
}
