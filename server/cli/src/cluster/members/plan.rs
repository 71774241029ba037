//! Checks and applies the steps of the core's [planner](lockstep_core::planner). No state is stored, so a
//! rerun resumes.

use std::time::Instant;

use lockstep_client::Error;
use lockstep_client::admin::MembershipChange;
use lockstep_core::MembershipError;
use lockstep_core::planner::{CellState, Leaving, Phase, Step, Wanted, home_cell};
use lockstep_inspect::cluster::Cluster;
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::{CellId, MemberChange, NodeId, Status};

use super::Failure;
use super::apply::apply_to_cell;
use super::survey::Survey;
use super::target::Target;
use super::view::{CellView, await_contact, query_settled};
use super::wait::{Goal, until_caught_up};
use crate::output::print_stderr;

/// What a command does to each of its cells.
pub(crate) struct Plan<'a> {
    targets: &'a [Target],
    wanted: Wanted,
}

impl<'a> Plan<'a> {
    pub(crate) fn addition(targets: &'a [Target]) -> Plan<'a> {
        let learners = targets.iter().map(|target| target.to_member(false)).collect();
        Plan { targets, wanted: Wanted { targets: learners, leaving: Leaving::Only(Vec::new()) } }
    }

    pub(crate) fn removal(nodes: Vec<NodeId>) -> Plan<'a> {
        Plan::hand_over(&[], Leaving::Only(nodes))
    }

    /// Makes the targets voters, in place of the `leaving` members.
    pub(crate) fn hand_over(targets: &'a [Target], leaving: Leaving) -> Plan<'a> {
        let voters = targets.iter().map(|target| target.to_member(true)).collect();
        Plan { targets, wanted: Wanted { targets: voters, leaving } }
    }

    /// Returns a cell's remaining steps, or why one of them would fail.
    pub(crate) fn steps(&self, view: &CellView) -> Result<Vec<MembershipChange>, MembershipError> {
        Ok(self.wanted.simulate(&view.to_state())?.into_iter().map(to_request).collect())
    }

    pub(crate) fn is_finished(&self, cells: &[CellView]) -> bool {
        cells.iter().all(|view| self.steps(view).is_ok_and(|steps| steps.is_empty()))
    }

    /// Waits briefly for the leaders of `cells` to hear from the voters that the steps rely on.
    pub(crate) async fn await_contact(&self, cluster: &Cluster, cells: &mut [CellView]) {
        await_contact(cluster, cells, |view| self.steps(view).map(drop)).await;
    }

    /// Checks that all steps would succeed, and that each new member starts in the home cell of its id.
    pub(crate) fn check(&self, survey: &Survey, cells: &[CellView]) -> Result<(), String> {
        for view in cells {
            self.steps(view).map_err(|error| self.explain(survey, view.cell, error))?;
        }
        for target @ Target { endpoint, node, .. } in self.targets {
            let home = home_cell(*node, survey.cell_count());
            if cells.iter().any(|view| view.cell == home) || target.is_member(survey) {
                continue;
            }
            let is_hosted = target.hosted().is_some_and(|hosted| hosted.contains(home));
            let advice = if is_hosted { "omit --cell".to_owned() } else { target.reuse_advice(survey) };
            return Err(format!("{endpoint} is node {node}, and must join cell {home} first; {advice}"));
        }
        Ok(())
    }

    /// Applies all steps to `cells`, whose members must be committed. Retries conflicts until `deadline`.
    pub(crate) async fn execute(
        &self,
        cluster: &Cluster,
        cells: &[CellView],
        deadline: Instant,
    ) -> Result<(), Failure> {
        let result = self.apply_steps(cluster, cells.to_vec(), deadline).await;
        // A concurrent command may have taken an id. The advice for that needs the members of all cells.
        if let Err(Failure::Refused(_) | Failure::Error(Error::Rejected { status: Status::Invalid, .. })) =
            result
        {
            let mut survey = Survey::take(cluster).await;
            if let Ok(cells) = survey.committed(cluster, cells.iter().map(|view| view.cell).collect()).await {
                self.check(&survey, &cells)?;
            }
        }
        result
    }

    async fn apply_steps(
        &self,
        cluster: &Cluster,
        mut views: Vec<CellView>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let cells: Vec<CellId> = views.iter().map(|view| view.cell).collect();
        let mut states: Vec<CellState> = views.iter().map(CellView::to_state).collect();
        let mut lagging = self.targets.iter();
        while let Some(step @ Step { cell, phase, change }) = self.wanted.next_step(&states, cluster.cells) {
            let index = cells.iter().position(|it| *it == cell).expect("a step is for one of the cells");
            let refusal = |error| format!("cell {cell}: {error}");
            let request = to_request(change);
            let mut deadline = deadline;
            // A hand-over can take minutes, and the order of its steps depends on the members' health.
            if self.wanted.targets.iter().any(|target| target.is_voter) {
                if phase == Phase::HandOver {
                    for target in lagging.by_ref() {
                        until_caught_up(cluster, &cells, target.node, Goal::Member, deadline).await?;
                    }
                    deadline = deadline.max(Instant::now() + cluster.timeout);
                }
                views[index] = query_settled(cluster, cell).await?;
                self.await_contact(cluster, &mut views[index..=index]).await;
                states[index] = views[index].to_state();
                self.wanted.simulate(&states[index]).map_err(refusal)?;
                if self.wanted.next_step(&states, cluster.cells) != Some(step) {
                    continue;
                }
                print_stderr(&format!("cell {cell}: {}", describe(&request)));
            }
            apply_to_cell(cluster, &views[index], &request, deadline).await?;
            states[index].membership = states[index].membership.with_change(&change, &[]).map_err(refusal)?;
        }
        Ok(())
    }

    fn explain(&self, survey: &Survey, cell: CellId, error: MembershipError) -> String {
        let target = |node| self.targets.iter().find(|it| it.node == node).expect("only targets are added");
        match error {
            MembershipError::IdTaken { node, .. } => format!(
                "{} is node {node}, an id that cell {cell} has already used or skipped; let any concurrent \
                 command finish, then {}",
                target(node).endpoint,
                target(node).reuse_advice(survey)
            ),
            MembershipError::AddressTaken { by, .. }
                if survey.views().filter_map(|view| view.member(by)).any(|member| !member.is_voter) =>
            {
                format!(
                    "node {by}, a learner, has that address; if its data is lost, \
                     run `lockstep members remove {by}`, and then rerun this command"
                )
            }
            MembershipError::AddressTaken { node, by } => format!(
                "node {by} has that address; if its data is lost, use `lockstep members replace {by} {}`",
                target(node).endpoint
            ),
            MembershipError::Full if self.targets.len() > 1 => format!(
                "cell {cell} would have more than {MEMBERS_MAX} members, counting its voters and all \
                 targets; list fewer targets, and add the others later with `lockstep members add`"
            ),
            error => format!("cell {cell}: {error}"),
        }
    }
}

fn to_request(change: MemberChange<'_>) -> MembershipChange {
    match change {
        MemberChange::AddLearner { node, incarnation, peer_address, client_address } => {
            let peer_address = peer_address.to_owned();
            let client_address = client_address.to_owned();
            MembershipChange::AddLearner { node, incarnation, peer_address, client_address }
        }
        MemberChange::Promote { node, replaces } => MembershipChange::Promote { node, replaces },
        MemberChange::Remove { node } => MembershipChange::Remove { node },
        MemberChange::SetAddresses { .. } => unreachable!("a plan changes no address"),
    }
}

/// Describes a step as a command.
pub(crate) fn describe(step: &MembershipChange) -> String {
    match step {
        MembershipChange::AddLearner { node, .. } => format!("add node {node} as a learner"),
        MembershipChange::Promote { node, replaces: NodeId(0) } => format!("promote node {node}"),
        MembershipChange::Promote { node, replaces } => {
            format!("promote node {node} to replace node {replaces}")
        }
        MembershipChange::Remove { node } => format!("remove node {node}"),
        MembershipChange::SetAddresses { node, .. } => format!("update the addresses of node {node}"),
    }
}
