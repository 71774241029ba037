//! What a write costs the processors and the disks, fitted from measured runs.
//!
//! Invariant: pure, and no cost is below nothing. Deliberately absent: measuring.

use serde::{Deserialize, Serialize};

/// Nodes of the cluster on which costs are measured.
pub(super) const FITTED_NODES: u16 = 5;

/// See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Costs {
    /// Of the thread of a shard that leads.
    pub(super) leader: Role,
    /// Of one that follows.
    pub(super) follower: Role,
    /// Of the leader's thread for each session that is kept alive, in us; its turns apart.
    pub(super) beat_us: f64,
    /// Turns a second that heartbeats cost the leader, however many there are: they go by rounds.
    pub(super) round_turns_per_second: f64,
    /// Of the load generator, which matters where it shares a machine with the nodes. Its turns are counted as the leader's.
    pub(super) client: Role,
    /// Of the kernel's own threads for each durable write, in us; matters likewise.
    pub(super) disk_us: f64,
    /// Bytes that a node writes to its disk for each write of a client, segments that are filled with zeros included.
    pub(super) write_bytes: f64,
    /// Likewise for each durable write of its log.
    pub(super) batch_bytes: f64,
    /// By what part a turn lasts longer than its processor time: a thread never gets all of a core.
    pub(super) friction: f64,
}

/// Processor time of a shard's thread, in us.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Role {
    /// For each turn of its loop.
    pub(super) turn_us: f64,
    /// For each write of a client.
    pub(super) write_us: f64,
}

impl Costs {
    /// A turn of the leader of so many nodes, in us. The turn feeds each node: a follower by a message, itself by its disk.
    pub(super) fn leader_turn_us(&self, nodes: usize) -> f64 {
        self.leader.turn_us * nodes as f64 / f64::from(FITTED_NODES)
    }

    /// The same on processors that need so many times as long.
    pub(super) fn on_slower(self, times: f64) -> Costs {
        let role = |role: Role| Role { turn_us: role.turn_us * times, write_us: role.write_us * times };
        Costs {
            leader: role(self.leader),
            follower: role(self.follower),
            beat_us: self.beat_us * times,
            client: role(self.client),
            disk_us: self.disk_us * times,
            ..self
        }
    }

    /// Why these costs, which may come from a file, are none; nothing when they are good.
    pub(super) fn objection(&self) -> Option<String> {
        let named = [
            ("leader.turn_us", self.leader.turn_us),
            ("leader.write_us", self.leader.write_us),
            ("follower.turn_us", self.follower.turn_us),
            ("follower.write_us", self.follower.write_us),
            ("beat_us", self.beat_us),
            ("round_turns_per_second", self.round_turns_per_second),
            ("client.turn_us", self.client.turn_us),
            ("client.write_us", self.client.write_us),
            ("disk_us", self.disk_us),
            ("write_bytes", self.write_bytes),
            ("batch_bytes", self.batch_bytes),
            ("friction", self.friction),
        ];
        let is_cost = |value: f64| value.is_finite() && value >= 0.0;
        if let Some((name, value)) = named.iter().find(|(_, value)| !is_cost(*value)) {
            return Some(format!("`{name}` is {value}"));
        }
        (self.leader.write_us == 0.0).then(|| "`leader.write_us` is 0, and no write costs nothing".to_owned())
    }
}

/// A run, as one of its parts felt it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sample {
    /// Occasions, such as turns.
    pub(super) occasions: f64,
    /// Things that were done on them, such as writes.
    pub(super) things: f64,
    /// What all of it cost.
    pub(super) cost: f64,
}

/// What an occasion and a thing cost, so that the greatest relative errors are small: least squares of them. At most one of the two is 0.
pub(super) fn fit(samples: &[Sample]) -> (f64, f64) {
    // Each run counts alike, however long it was.
    let parts: Vec<(f64, f64)> = samples
        .iter()
        .filter(|sample| sample.cost > 0.0)
        .map(|sample| (sample.occasions / sample.cost, sample.things / sample.cost))
        .collect();
    let sum = |of: &dyn Fn(&(f64, f64)) -> f64| parts.iter().map(of).sum::<f64>();
    let (oo, tt, ot) = (sum(&|it| it.0 * it.0), sum(&|it| it.1 * it.1), sum(&|it| it.0 * it.1));
    let (o, t) = (sum(&|it| it.0), sum(&|it| it.1));
    let determinant = oo * tt - ot * ot;
    let both = ((o * tt - t * ot) / determinant, (t * oo - o * ot) / determinant);
    // Runs that are too alike, or too noisy, do not tell the two apart: then the things have cost it all, or else the occasions.
    let only = |of: f64, squares: f64| if squares > 0.0 { of / squares } else { 0.0 };
    match both {
        (occasion, thing) if determinant > 1e-9 * oo * tt && occasion >= 0.0 && thing >= 0.0 => both,
        (occasion, _) if determinant > 1e-9 * oo * tt && occasion > 0.0 => (only(o, oo), 0.0),
        _ => (0.0, only(t, tt)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(occasions: f64, things: f64, cost: f64) -> Sample {
        Sample { occasions, things, cost }
    }

    fn is_near(fitted: (f64, f64), wanted: (f64, f64)) -> bool {
        (fitted.0 - wanted.0).abs() < 1e-6 && (fitted.1 - wanted.1).abs() < 1e-6
    }

    #[test]
    fn costs_that_fit_exactly_are_found() {
        // 20 a turn, 5 a write.
        let runs = [sample(100.0, 100.0, 2_500.0), sample(100.0, 1_000.0, 7_000.0), sample(1.0, 0.0, 20.0)];
        assert!(is_near(fit(&runs), (20.0, 5.0)), "{:?}", fit(&runs));
        assert!(is_near(fit(&runs[..2]), (20.0, 5.0)), "{:?}", fit(&runs[..2]));
    }

    #[test]
    fn no_cost_is_below_nothing() {
        // Twice the writes on the same turns cost more than twice as much: it was the writes.
        let (turn, write) = fit(&[sample(100.0, 100.0, 1_000.0), sample(100.0, 200.0, 2_200.0)]);
        assert!(turn == 0.0 && (10.0..11.0).contains(&write), "{turn} {write}");
        // More writes cost less: it was the turns.
        let (turn, write) = fit(&[sample(100.0, 100.0, 1_000.0), sample(100.0, 200.0, 900.0)]);
        assert!(write == 0.0 && (9.0..10.0).contains(&turn), "{turn} {write}");
    }

    #[test]
    fn runs_that_do_not_tell_turns_from_writes_count_as_writes() {
        assert!(is_near(fit(&[sample(10.0, 20.0, 200.0)]), (0.0, 10.0)));
        assert!(is_near(fit(&[sample(10.0, 20.0, 200.0), sample(20.0, 40.0, 400.0)]), (0.0, 10.0)));
        assert!(is_near(fit(&[]), (0.0, 0.0)));
    }

    #[test]
    fn costs_that_cannot_be_are_objected_to() {
        let good = Costs { leader: Role { turn_us: 0.0, write_us: 5.0 }, ..Costs::default() };
        assert_eq!(good.objection(), None);
        assert!(Costs::default().objection().is_some());
        assert!(Costs { beat_us: -1.0, ..good }.objection().is_some_and(|it| it.contains("beat_us")));
    }
}
