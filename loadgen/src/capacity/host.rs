//! What others have measured: files that are read.
//!
//! Invariant: what comes out of here can be planned with. Every refusal names the file and says how to get a good one. Deliberately
//! absent: measuring.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_tuning::Measurements;
use serde::Deserialize;

use super::verify::Verification;

/// What a verification has found for this version: the costs that plans are made with.
const REFERENCE: &str = include_str!("reference.json");

/// What `lockstep check-host --json` prints, as far as it is needed here.
#[derive(Deserialize)]
struct Checked {
    sufficient: bool,
    figures: Option<Measurements>,
}

/// Reads the figures of a host.
pub(super) fn read(file: &Path) -> anyhow::Result<Measurements> {
    let name = file.display();
    let text = std::fs::read_to_string(file).with_context(|| format!("{name} cannot be read"))?;
    parse(&text).with_context(|| {
        format!(
            "{name} does not describe a host; `lockstep check-host DIR --json > host.json`, run on that host with the directory for its \
             data, makes such a file"
        )
    })
}

fn parse(text: &str) -> anyhow::Result<Measurements> {
    let checked: Checked = serde_json::from_str(text)?;
    let Some(figures) = checked.figures else {
        match checked.sufficient {
            true => bail!("it has no figures"),
            false => bail!("no node would start there: see what is `missing` in it"),
        }
    };
    ensure!(figures.cores > 0, "it has no cores");
    let is_cost = figures.exchange_cpu_us.is_finite() && figures.exchange_cpu_us > 0.0;
    ensure!(is_cost, "`exchange_cpu_us` is {}", figures.exchange_cpu_us);
    ensure!(!figures.durable_writes.is_empty(), "it has no durable writes");
    let is_rising = figures.durable_writes.is_sorted_by(|one, next| one.writers < next.writers);
    ensure!(is_rising, "the writers in `durable_writes` do not rise");
    let all = figures.durable_writes.iter().map(|writes| &writes.times).chain([&figures.exchanges]);
    if let Some(objection) = all.filter_map(lockstep_tuning::Durations::validation_error).next() {
        bail!("{objection}");
    }
    Ok(figures)
}

/// Reads what writes cost from a file of `--verify`, or else has what was measured for this version.
pub(super) fn costs(file: Option<&Path>) -> anyhow::Result<Verification> {
    let Some(file) = file else {
        return parse_costs(REFERENCE).context("the costs in this program");
    };
    let name = file.display();
    let text = std::fs::read_to_string(file).with_context(|| format!("{name} cannot be read"))?;
    parse_costs(&text).with_context(|| {
        format!("{name} does not say what writes cost; `lockstep-loadgen capacity --verify costs.json` makes such a file")
    })
}

fn parse_costs(text: &str) -> anyhow::Result<Verification> {
    let verification: Verification = serde_json::from_str(text)?;
    let fitted = &verification.fitted;
    if let Some(objection) = fitted.costs.objection() {
        bail!("{objection}");
    }
    let is_speed = fitted.exchange_cpu_us.is_finite() && fitted.exchange_cpu_us > 0.0;
    ensure!(is_speed, "`exchange_cpu_us` is {}", fitted.exchange_cpu_us);
    Ok(verification)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::plan::example;
    use super::*;

    fn checked() -> Value {
        json!({ "sufficient": true, "observations": [], "figures": example(16, 20) })
    }

    #[test]
    fn what_check_host_prints_is_understood() {
        assert_eq!(parse(&checked().to_string()).expect("it is good"), example(16, 20));
    }

    #[test]
    fn what_cannot_be_planned_with_is_refused() {
        let refusal = |change: &dyn Fn(&mut Value)| {
            let mut value = checked();
            change(&mut value);
            parse(&value.to_string()).expect_err("it is not good").to_string()
        };
        let none = |value: &mut Value| value["figures"] = Value::Null;
        assert!(refusal(&none).contains("no figures"));
        let unfit = |value: &mut Value| {
            none(value);
            value["sufficient"] = json!(false);
        };
        assert!(refusal(&unfit).contains("no node would start there"));
        assert!(refusal(&|value| value["figures"]["cores"] = json!(0)).contains("cores"));
        assert!(refusal(&|value| value["figures"]["exchange_cpu_us"] = json!(0)).contains("exchange_cpu_us"));
        assert!(refusal(&|value| value["figures"]["durable_writes"] = json!([])).contains("durable writes"));
        assert!(
            refusal(&|value| value["figures"]["durable_writes"][3]["writers"] = json!(1)).contains("rise")
        );
        assert!(refusal(&|value| value["figures"]["exchanges"] = json!([])).contains("durations"));
        for text in ["", "{}", "[]", "hello", "{\"sufficient\": true, \"figures\": {\"cores\": 4}}"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn this_program_has_costs() {
        let fitted = costs(None).expect("they are good").fitted;
        assert!(fitted.costs.leader.write_us > fitted.costs.follower.write_us, "{fitted:?}");
    }
}
