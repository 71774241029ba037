//! Checks that cell time never runs faster than true time (`docs/design/cell-time.md`).
//!
//! The check covers the interval from every command to every later tick. It therefore holds for a timer of
//! any length, whether or not the run started one.

use lockstep_wire::entry::{Command, TimeCommand};

use super::{Verdict, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "cell time never outruns true time (semantics.md, section 12)";
const MS: i128 = 1_000_000;

/// The cell time of one cell. All times are in ns.
#[derive(Debug, Default)]
pub struct CellTime {
    now: i128,
    /// How far cell time may get ahead of the fastest permitted clock.
    lead_max: Option<i128>,
}

impl CellTime {
    /// Checks a committed entry that its leader appended at the true time `appended`.
    ///
    /// # Errors
    ///
    /// Fails if the entry could fire the timer of an earlier entry early.
    pub fn on_entry(&mut self, appended: u64, command: &Command<'_>) -> Verdict {
        let unlogged_max = match command {
            Command::Noop | Command::Members(_) => return Ok(()),
            Command::Time(TimeCommand::Tick { elapsed_ms, .. }) => {
                self.now += i128::from(*elapsed_ms) * MS;
                MS
            }
            _ => 100 * MS,
        };
        let lead = self.now - i128::from(appended + appended / 2_000);
        let lead_max = self.lead_max.unwrap_or(i128::MAX);
        self.lead_max = Some(lead_max.min(lead + unlogged_max));
        if lead > lead_max {
            return violated(RULE, format!("{command:?} is {} ns ahead", lead - lead_max));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_may_include_100_ms_from_before_a_command() {
        for (elapsed_ms, is_valid) in [(2_101, true), (2_102, false)] {
            let mut time = CellTime::default();
            time.on_entry(5_000_000_000, &Command::Time(TimeCommand::Reap { budget: 4_096 })).unwrap();
            let verdict =
                time.on_entry(7_000_000_000, &Command::Time(TimeCommand::Tick { elapsed_ms, wall_ms: 0 }));
            assert_eq!(verdict.is_ok(), is_valid);
        }
    }
}
