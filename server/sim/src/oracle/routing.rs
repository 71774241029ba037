//! Checks that each name is served only by its owning cell (guarantee 1).
//!
//! Other cells must reject the request and name the owner. Otherwise two cells could grant the same lock.

use lockstep_wire::reply::Reply;
use lockstep_wire::{CellId, Name, Status};

use super::{Verdict, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "only the owning cell serves a name (guarantee 1)";

/// Checks a reply from `cell` about the lock `name`, in a cluster of `cells` cells.
///
/// # Errors
///
/// Fails if the cell served a name that it does not own, or redirected incorrectly.
pub fn on_reply(name: &str, cell: CellId, cells: u16, reply: &Reply<'_>) -> Verdict {
    let Ok(parsed) = Name::parse(name) else { return Ok(()) };
    let owner = parsed.cell(cells);
    let is_valid = match reply {
        Reply::Rejected(rejection) if rejection.status == Status::WrongCell => {
            owner != cell && rejection.cell == owner
        }
        Reply::Rejected(_) => true,
        _ => owner == cell,
    };
    if is_valid {
        return Ok(());
    }
    violated(RULE, format!("cell {owner} owns {name}, but cell {cell} replied {reply:?}"))
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::Rejection;

    use super::*;

    #[test]
    fn only_owning_cell_serves_a_name() {
        let name = "/ls/pay/job";
        let owner = CellId(4);
        let other = CellId(0);
        let to = |cell| Reply::Rejected(Rejection { cell, ..Rejection::new(Status::WrongCell, "") });
        for (cell, reply, is_valid) in [
            (owner, Reply::TimedOut { grace_left_ms: 0 }, true),
            (other, Reply::TimedOut { grace_left_ms: 0 }, false),
            (other, to(owner), true),
            (other, to(CellId(5)), false),
            (owner, to(owner), false),
            (other, Reply::Rejected(Rejection::new(Status::NotLeader, "")), true),
        ] {
            assert_eq!(on_reply(name, cell, 8, &reply).is_ok(), is_valid, "{cell}: {reply:?}");
        }
    }
}
