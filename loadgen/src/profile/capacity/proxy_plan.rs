//! The number and size of the proxies that a fleet needs. `docs/ops/capacity.md` has the rules.
//!
//! A client has one connection, like a Go or Node.js process that takes a few locks over TLS.

use std::fmt;

use lockstep_core::memory::SYSTEM_MIB;
use lockstep_proxy::Memory;
use serde::Serialize;

use super::HEADROOM;
use super::proxy_costs::Costs;
use crate::measure::{counted, format_count, grouped, rounded_up};
use crate::profile::storm::connections::TTL_FRACTION;

/// The suggested memory budget is a multiple of this.
const BUDGET_STEP_MIB: u32 = 256;

/// A fleet of processes with one session each.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Demand {
    pub(super) clients: u32,
    /// Held by all clients together. A new process acquires its share again.
    pub(super) locks: u32,
    /// Apart from those of a deploy.
    pub(super) writes_per_second: u32,
    pub(super) ttl_ms: u32,
    /// The time in which a deploy replaces every client.
    pub(super) deploy_seconds: f64,
    pub(super) cores_per_proxy: u32,
}

impl Demand {
    fn locks_per_client(&self) -> f64 {
        f64::from(self.locks) / f64::from(self.clients)
    }

    /// A replacement opens a session, acquires its locks, and closes the old session.
    fn writes_per_replacement(&self) -> f64 {
        2.0 + self.locks_per_client()
    }

    fn replacements_per_second(&self) -> f64 {
        f64::from(self.clients) / self.deploy_seconds
    }

    /// Returns the writes per second that the nodes get during a deploy.
    pub(super) fn peak_writes_per_second(&self) -> u32 {
        let deploy = rounded_up(self.replacements_per_second() * self.writes_per_replacement());
        self.writes_per_second.saturating_add(deploy)
    }

    fn keep_alives_per_second(&self) -> f64 {
        f64::from(self.clients) * 3_000.0 / f64::from(self.ttl_ms)
    }

    /// Returns the time in which the clients of a failed proxy must reconnect.
    fn reconnect_seconds(&self) -> f64 {
        f64::from(self.ttl_ms) / 1e3 * TTL_FRACTION
    }

    /// Returns the cores of a proxy that the plan may keep busy.
    fn usable_cores(&self) -> f64 {
        f64::from(self.cores_per_proxy) * HEADROOM
    }
}

/// What one situation requires.
#[derive(Clone, Copy, Debug, Serialize)]
struct Need {
    /// Of all proxies together, without headroom.
    busy_cores: f64,
    proxies: u32,
}

/// The proxies to order. Every figure is extrapolated from the costs.
#[derive(Debug, Serialize)]
pub(super) struct ProxyPlan {
    costs: Costs,
    demand: Demand,
    steady: Need,
    deploy: Need,
    /// During the deploy. Includes the lost proxy.
    proxy_lost: Need,
    proxies: u32,
    /// Per proxy, like the next two.
    budget_mib: u32,
    memory_gib: u32,
    open_files: u32,
    /// The CPU time of one replacement, with all of its locks.
    replacement_us: f64,
    /// How many clients these proxies, and the nodes, can replace per second beside the steady load.
    replacements_per_second_of_proxies: f64,
    replacements_per_second_of_nodes: Option<f64>,
    /// The shortest deploy that both allow, while all proxies are up.
    deploy_seconds_min: u32,
    /// The same, with enough CPU time left for the loss of a proxy.
    safe_deploy_seconds_min: u32,
}

impl ProxyPlan {
    /// `node_rate` is the number of writes per second that the recommended nodes sustain, if it is known.
    pub(super) fn new(costs: Costs, demand: Demand, node_rate: Option<f64>) -> ProxyPlan {
        let clients = f64::from(demand.clients);
        let writes_per_second = f64::from(demand.writes_per_second);
        let usable_cores = demand.usable_cores();
        let need =
            |busy_cores: f64| Need { busy_cores, proxies: rounded_up(busy_cores / usable_cores).max(1) };

        let keep_alive_us = demand.keep_alives_per_second() * costs.keep_alive_us;
        let steady = need((keep_alive_us + writes_per_second * costs.write_us) / 1e6);
        let replacement_us =
            costs.new_client_us + (demand.locks_per_client() - 1.0).max(0.0) * costs.write_us;
        let deploy = need(steady.busy_cores + demand.replacements_per_second() * replacement_us / 1e6);

        // A reconnect costs at most as much as a new client. The more proxies, the fewer clients reconnect.
        let all_reconnecting_cores = clients * costs.new_client_us / 1e6 / demand.reconnect_seconds();
        let after_loss = |proxies| Need {
            busy_cores: deploy.busy_cores + all_reconnecting_cores / f64::from(proxies),
            proxies,
        };
        let is_enough = |need: &Need| need.busy_cores <= f64::from(need.proxies - 1) * usable_cores;
        let proxy_lost = (2..).map(after_loss).find(is_enough).expect("the costs are finite");
        let proxies = proxy_lost.proxies;

        // The proxy closes connections by its estimate of their size, even if they are smaller.
        let charged_kib = Memory::CONNECTION_BYTES as f64 / 1_024.0;
        let clients_per_proxy = clients / f64::from(proxies - 1) / HEADROOM;
        let clients_mib = rounded_up(clients_per_proxy * costs.client_kib.max(charged_kib) / 1_024.0);
        let budget_mib = clients_mib.max(Memory::DEFAULT_MIB).next_multiple_of(BUDGET_STEP_MIB);

        let replacement_rate = |spare_cores: f64| spare_cores * 1e6 / replacement_us.max(1.0);
        let of_proxies = replacement_rate(f64::from(proxies) * usable_cores - steady.busy_cores);
        let spare_after_loss = f64::from(proxies - 1) * usable_cores - proxy_lost.busy_cores;
        let of_survivors = demand.replacements_per_second() + replacement_rate(spare_after_loss);
        let of_nodes = node_rate.map(|rate| (rate - writes_per_second) / demand.writes_per_replacement());
        let deploy_seconds = |rate: f64| rounded_up(clients / of_nodes.map_or(rate, |it| it.min(rate)));
        ProxyPlan {
            costs,
            demand,
            steady,
            deploy,
            proxy_lost,
            proxies,
            budget_mib,
            memory_gib: (budget_mib + SYSTEM_MIB).div_ceil(1_024),
            open_files: rounded_up(clients_per_proxy).next_multiple_of(1_024) + 1_024,
            replacement_us,
            replacements_per_second_of_proxies: of_proxies,
            replacements_per_second_of_nodes: of_nodes,
            deploy_seconds_min: deploy_seconds(of_proxies),
            safe_deploy_seconds_min: deploy_seconds(of_survivors),
        }
    }

    /// Returns the plan in one line, for the verdict.
    pub(super) fn summary(&self) -> String {
        let seconds = format_count(self.demand.deploy_seconds);
        format!("need {} proxies for a deploy in {seconds} s, even if one fails", self.proxies)
    }

    fn fmt_fastest_deploy(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(of_nodes) = self.replacements_per_second_of_nodes else {
            return writeln!(f, "Fastest deploy: unknown, because the run recommends no nodes.");
        };
        writeln!(
            f,
            "Fastest deploy: {} s if one proxy may fail, or {} s if none does. Per second, these proxies can \
             replace {} clients, and the nodes {} at their recommended rate.",
            grouped(self.safe_deploy_seconds_min),
            grouped(self.deploy_seconds_min),
            format_count(self.replacements_per_second_of_proxies),
            format_count(of_nodes)
        )?;
        writeln!(
            f,
            "Those times use up all spare CPU time, so a small error in the costs can double them. \
             Test any deploy that is faster than --deploy before you rely on it."
        )
    }

    fn fmt_needs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProxyPlan { costs, demand, .. } = self;
        let mut row = |name: &str, need: &Need, derivation: String| {
            let noun = if need.proxies == 1 { "proxy" } else { "proxies" };
            writeln!(
                f,
                " {name:<19}{:>4} {noun:<7} for {:>5.1} busy cores: {derivation}",
                need.proxies, need.busy_cores
            )
        };
        let steady = format!(
            "{} keep-alives/s x {:.0} us + {} writes/s x {:.0} us",
            format_count(demand.keep_alives_per_second()),
            costs.keep_alive_us,
            grouped(demand.writes_per_second),
            costs.write_us
        );
        row("steady load", &self.steady, steady)?;
        let rate = format_count(demand.replacements_per_second());
        let deploy = format!("steady + {rate} new clients/s x {:.2} ms", self.replacement_us / 1e3);
        row(&format!("deploy in {} s", format_count(demand.deploy_seconds)), &self.deploy, deploy)?;
        let lost = format!(
            "deploy + {} reconnects x {:.2} ms / {} s, on the others",
            grouped(demand.clients.div_ceil(self.proxy_lost.proxies)),
            costs.new_client_us / 1e3,
            demand.reconnect_seconds()
        );
        row("one proxy lost", &self.proxy_lost, lost)
    }
}

impl fmt::Display for ProxyPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProxyPlan { proxies, budget_mib, memory_gib, open_files, .. } = self;
        let threads = self.demand.cores_per_proxy;
        let cores = counted(threads, "physical core");
        writeln!(
            f,
            "Proxies: {proxies} machines, each with {cores} and {memory_gib} GiB of memory, if you \
             set `--threads {threads} --memory-mib {budget_mib}` and allow {open_files} open files"
        )?;
        self.fmt_needs(f)?;
        self.fmt_fastest_deploy(f)?;
        writeln!(f, "{}.", self.costs)?;
        writeln!(
            f,
            "This plan is for one connection per client. Java clients have two, as do clients that read, \
             watch, or use no TLS. For those, run twice as many proxies. docs/ops/capacity.md has a closer \
             plan, and says what to add for waiting acquires."
        )?;
        write!(
            f,
            "The rest is extrapolated, for the measured model of CPU and cores that are at most {:.0}% busy. \
             It assumes that the clients spread evenly, and that they never all reconnect at once. \
             Change --deploy or --proxy-cores for other plans.",
            HEADROOM * 100.0
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COSTS: Costs = Costs {
        keep_alive_us: 160.0,
        write_us: 200.0,
        new_client_us: 2_000.0,
        client_kib: 40.0,
        clients: 2_000,
    };
    const FLEET: Demand = Demand {
        clients: 20_000,
        locks: 40_000,
        writes_per_second: 1_000,
        ttl_ms: 10_000,
        deploy_seconds: 200.0,
        cores_per_proxy: 2,
    };

    #[test]
    fn the_plan_survives_a_lost_proxy_during_the_deploy() {
        let plan = ProxyPlan::new(COSTS, FLEET, None);
        // 1.16 cores, plus 0.22 for the deploy, plus 8 / 4 for the clients of one of four proxies.
        assert_eq!([plan.steady, plan.deploy, plan.proxy_lost].map(|need| need.proxies), [1, 1, 4]);
        assert_eq!(plan.proxies, 4);
        let fast = ProxyPlan::new(COSTS, Demand { deploy_seconds: 10.0, ..FLEET }, None);
        assert_eq!(fast.proxies, 6);
        assert!(fast.safe_deploy_seconds_min <= 10);
        assert_eq!(ProxyPlan::new(COSTS, Demand { clients: 1, locks: 0, ..FLEET }, None).proxies, 2);
    }

    #[test]
    fn the_surviving_proxies_have_room_for_all_connections() {
        let plan = ProxyPlan::new(COSTS, Demand { cores_per_proxy: 8, ..FLEET }, None);
        // 20,000 / 0.7 clients on the one survivor count 48 KiB each, although 40 KiB were measured.
        assert_eq!([plan.proxies, plan.budget_mib, plan.memory_gib, plan.open_files], [2, 1_536, 4, 29_696]);
        assert_eq!(ProxyPlan::new(Costs { client_kib: 200.0, ..COSTS }, FLEET, None).budget_mib, 2_048);
    }

    #[test]
    fn a_safe_deploy_leaves_the_cores_that_a_lost_proxy_needs() {
        // 20,000 x 2.2 ms on 4.2 - 3.16 cores.
        assert_eq!(ProxyPlan::new(COSTS, FLEET, None).safe_deploy_seconds_min, 43);
    }

    #[test]
    fn the_slower_of_proxies_and_nodes_limits_a_deploy() {
        assert!(ProxyPlan::new(COSTS, FLEET, None).to_string().contains("Fastest deploy: unknown"));
        assert_eq!(FLEET.peak_writes_per_second(), 1_400);
        // 20,000 x 2.2 ms on 5.6 - 1.16 cores.
        assert_eq!(ProxyPlan::new(COSTS, FLEET, Some(100_000.0)).deploy_seconds_min, 10);
        // 20,000 x 4 writes at 2,000 per second.
        assert_eq!(ProxyPlan::new(COSTS, FLEET, Some(3_000.0)).deploy_seconds_min, 40);
    }
}
