//! Explores every interleaving of two commands with a bootstrap, a restart and a second disaster.

use std::collections::BTreeSet;

use super::*;

const MEMBERS: usize = 3;
const EMPTY: Member = Member::Empty { nonce: 0 };

fn state(epoch: u16, backup: u64) -> StateId {
    let cells = vec![CellStateId { snapshot: SnapshotId::default(), digest: backup }];
    StateId { cluster: ClusterId([1; 16]), epoch: Epoch(epoch), cells }
}

fn running(epoch: u16) -> Member {
    Member::Running { epoch: Epoch(epoch), hosts_every_cell: true }
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    FindEmpty(usize),
    Examine(usize),
    Decide,
    Claim(Vec<usize>),
    Fill(Vec<usize>),
    Exited,
}

#[derive(Clone, Debug)]
struct Command {
    state: StateId,
    seen: Vec<Member>,
    step: Step,
}

impl Command {
    fn new(state: StateId) -> Command {
        Command { state, seen: vec![Member::Unknown; MEMBERS], step: Step::FindEmpty(0) }
    }
}

/// A command that takes no further step has been killed, and one that starts late is a rerun.
#[derive(Clone, Debug)]
struct World {
    members: Vec<Member>,
    commands: Vec<Command>,
    claimed: Epoch,
    /// The epoch of the last cluster that has run.
    used: Epoch,
    has_failed: bool,
}

impl World {
    fn step(&mut self, command: usize) {
        let Command { state, seen, step } = &mut self.commands[command];
        *step = match step.clone() {
            Step::FindEmpty(at) => {
                if matches!(self.members[at], Member::Empty { .. }) {
                    seen[at] = self.members[at].clone();
                }
                if at + 1 < MEMBERS { Step::FindEmpty(at + 1) } else { Step::Examine(0) }
            }
            Step::Examine(at) => {
                if seen[at] == Member::Unknown && !matches!(self.members[at], Member::Empty { .. }) {
                    seen[at] = self.members[at].clone();
                }
                if at + 1 < MEMBERS { Step::Examine(at + 1) } else { Step::Decide }
            }
            Step::Decide if is_epoch_free(seen, state.epoch, self.claimed) => {
                fill_order(seen, state).map_or(Step::Exited, Step::Claim)
            }
            Step::Claim(order) => {
                self.claimed = self.claimed.max(state.epoch);
                Step::Fill(order)
            }
            Step::Fill(order) if order.first().is_some_and(|at| self.members[*at] == seen[*at]) => {
                self.members[order[0]] = Member::Restored(state.clone());
                Step::Fill(order[1..].to_vec())
            }
            Step::Decide | Step::Fill(_) | Step::Exited => {
                seen.clear();
                Step::Exited
            }
        };
    }

    fn held(&self) -> Vec<&StateId> {
        let held =
            self.members.iter().filter_map(|it| if let Member::Restored(it) = it { Some(it) } else { None });
        held.collect()
    }

    fn successors(&self) -> Vec<World> {
        let mut next = Vec::new();
        for command in (0..self.commands.len()).filter(|at| self.commands[*at].step != Step::Exited) {
            let mut world = self.clone();
            world.step(command);
            next.push(world);
        }
        let held = self.held();
        assert!(held.iter().all(|state| *state == held[0]), "the members are split: {self:?}");
        if held.len() == MEMBERS {
            let used = held[0].epoch;
            assert!(used > self.used, "an epoch runs twice, or falls: {self:?}");
            next.push(World { members: vec![running(used.0); MEMBERS], used, ..self.clone() });
        }
        if self.has_failed {
            return next;
        }
        assert!(!next.is_empty() || self.used > Epoch(0), "neither command has won: {self:?}");
        // Empty members restart, or running ones lose their disks.
        for lost in [0..1, 1..2, 1..MEMBERS, 0..MEMBERS] {
            if self.members[lost.clone()].iter().all(|member| member.restored_epoch().is_none()) {
                let mut world = World { has_failed: true, ..self.clone() };
                world.members[lost].fill(Member::Empty { nonce: 1 });
                next.push(world);
            }
        }
        next
    }

    /// Checks that the command whose state a member holds finishes the job, unless a rival has outbid it.
    fn check_rerun(&self) {
        let Some(state) = self.held().pop().filter(|state| state.epoch == self.claimed) else { return };
        let mut world = World { commands: vec![Command::new(state.clone())], ..self.clone() };
        (0..4 * MEMBERS).for_each(|_| world.step(0));
        assert_eq!(world.held(), [state; MEMBERS], "{self:?}");
    }
}

#[test]
fn no_interleaving_splits_the_members_or_repeats_an_epoch() {
    for rival in [state(1, 1), state(1, 2), state(2, 2)] {
        let mut pending = vec![World {
            members: vec![EMPTY; MEMBERS],
            commands: vec![Command::new(state(1, 1)), Command::new(rival)],
            claimed: Epoch(0),
            used: Epoch(0),
            has_failed: false,
        }];
        let mut visited = BTreeSet::new();
        while let Some(world) = pending.pop() {
            if visited.insert(format!("{world:?}")) {
                world.check_rerun();
                pending.extend(world.successors());
            }
        }
        assert!(visited.len() > 1_000, "{}", visited.len());
    }
}

#[test]
fn local_member_is_filled_last_and_only_if_all_others_are_ready() {
    let ours = state(2, 1);
    assert_eq!(fill_order(&[Member::Local, EMPTY, EMPTY], &ours), Ok(vec![1, 2, 0]));
    assert_eq!(fill_order(&[Member::Local, Member::Restored(ours.clone()), EMPTY], &ours), Ok(vec![2, 0]));
    let foreign = Member::Foreign(ClusterId([2; 16]));
    for other in [Member::Unknown, Member::Occupied, foreign, running(2), Member::Restored(state(2, 2))] {
        assert_eq!(fill_order(&[Member::Local, EMPTY, other], &ours), Err(2));
    }
}

#[test]
fn restore_has_finished_only_if_every_member_holds_it() {
    assert_eq!(finished_epoch(&[running(2), Member::Restored(state(2, 1))]), Some(Epoch(2)));
    assert_eq!(finished_epoch(&[running(0), running(0)]), None);
    assert_eq!(finished_epoch(&[Member::Restored(state(2, 1))]), None);
    assert_eq!(finished_epoch(&[Member::Running { epoch: Epoch(2), hosts_every_cell: false }]), None);
    for other in [EMPTY, Member::Local, Member::Unknown, running(1), Member::Restored(state(3, 1))] {
        assert_eq!(finished_epoch(&[running(2), other]), None);
    }
}
