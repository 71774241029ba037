//! Chooses and checks the epoch of a restore.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use lockstep_core::provision::restore::{Member, is_epoch_free, unfinished_epoch};
use lockstep_wire::{Epoch, FencingToken, LogIndex};

use super::fail;
use super::source::EpochRecord;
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
    pub(super) fn is_given(&self) -> bool {
        self.epoch.is_some() || self.above_token.is_some()
    }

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

/// Returns the requested epoch, or else that of an unfinished restore, or else a new one.
pub(super) fn choose_epoch(
    args: &EpochArgs,
    epochs: &EpochRecord,
    members: &[Member],
) -> Result<Epoch, Failure> {
    if !args.is_given() {
        let resumed = unfinished_epoch(members).filter(|epoch| check_epoch(*epoch, epochs, members).is_ok());
        return Ok(resumed.unwrap_or_else(|| Epoch(next_epoch(epochs))));
    }
    match args.epoch() {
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
        Some(epoch) => check_epoch(epoch, epochs, members).map(|()| epoch),
    }
}

/// Checks that no cluster can have run in `epoch` or a higher one.
pub(super) fn check_epoch(epoch: Epoch, epochs: &EpochRecord, members: &[Member]) -> Result<(), Failure> {
    let EpochRecord { used, claimed, .. } = epochs;
    let reason = if epoch <= used.epoch {
        format!("epoch {epoch} is not above epoch {} of {}", used.epoch, used.evidence)
    } else if !is_epoch_free(members, epoch, claimed.epoch) {
        format!("a restore has claimed epoch {} ({}), and may have run", claimed.epoch, claimed.evidence)
    } else {
        return Ok(());
    };
    let option = epoch_option(next_epoch(epochs));
    fail(format!(
        "nothing was changed: {reason}, so tokens could repeat. Make sure that no restored cluster is \
         running elsewhere, and then use {option} or higher"
    ))
}

/// Suggests an epoch above all on record. Without a trusted location, the date stands in for the record.
fn next_epoch(epochs: &EpochRecord) -> u16 {
    if epochs.trusted.is_some() {
        epochs.highest().0.saturating_add(1).min(Epoch::LIMIT - 1)
    } else {
        suggest_epoch(SystemTime::now(), epochs.highest())
    }
}

/// Explains the plan's epoch.
pub(super) fn describe_epoch(epoch: Epoch, epochs: &EpochRecord, members: &[Member]) -> String {
    if unfinished_epoch(members) == Some(epoch) {
        return format!(
            "Epoch: {epoch}, which resumes an unfinished restore. Choose its grace period again.\n"
        );
    }
    let mut text =
        format!("Epoch: {epoch}. It is safe if no earlier restore used this epoch or a higher one.\n");
    let claimed = &epochs.claimed;
    if claimed.epoch > epochs.used.epoch {
        text += &format!(
            "  A restore has claimed epoch {} ({}). Make sure that it is not running on other machines.\n",
            claimed.epoch, claimed.evidence
        );
    }
    let Some(location) = &epochs.trusted else {
        return text + "  No backup location confirms that, so check your own record, and add this epoch.\n";
    };
    text += &format!("  This plan trusts {location} to have recorded every earlier restore.\n");
    if location.is_local() {
        text += "  All nodes must share that directory. If each has its own, another host may have recorded a \
                 higher epoch, and fences would fall. In that case, pass an --epoch above all that the cluster \
                 has used, or --above-token with the highest fence that your resources have seen.\n";
    }
    text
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
