//! Routes, and the messages that move a namespace between cells (`docs/design/moves.md`).

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader};
use crate::field::Field;
use crate::policy::PolicyId;
use crate::request::{Need, Relay};
use crate::rng::Rng;
use crate::rows::Rows;
use crate::{CellId, Class, Epoch, FeatureLevel, FencingToken, LogIndex, cell_of};

/// Exclusive upper bound of a token floor without its epoch. It leaves room for the entries that follow.
const FLOOR_LIMIT: u64 = 1 << 47;

/// Orders the routes of one namespace: `(epoch << 48) | number of moves`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

newtypes!(Generation);

impl Generation {
    /// Returns the generation of a namespace that was moved `moves` times, which must be below 2^48.
    pub fn new(epoch: Epoch, moves: u64) -> Generation {
        Generation(epoch.with_index(LogIndex(moves)))
    }

    /// Returns the number of moves.
    pub fn moves(self) -> u64 {
        FencingToken(self.0).index().0
    }

    /// Returns the generation after one more move.
    pub fn next(self) -> Generation {
        Generation(self.0.saturating_add(1))
    }
}

/// The cell that owns a namespace in one generation. A greater route is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Increases with every move and restore.
    pub generation: Generation,
    /// The owner.
    pub cell: CellId,
}

impl Route {
    /// Returns the route of a namespace that was never moved.
    pub fn initial(namespace: &str, cells: u16, epoch: Epoch) -> Route {
        Route { generation: Generation::new(epoch, 0), cell: cell_of(namespace, cells) }
    }
}

/// The cell is encoded first, although routes are ordered by generation.
impl<'a> Field<'a> for Route {
    fn put(&self, out: &mut Vec<u8>) {
        self.cell.put(out);
        self.generation.put(out);
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        Ok(Route { cell: CellId::read(reader, "cell")?, generation: Generation::read(reader, "generation")? })
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        Route { cell: CellId::arbitrary(rng), generation: Generation::arbitrary(rng) }
    }
}

byte_enum! {
    /// Why a move was aborted.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum AbortReason as "abort_reason" {
        /// Holds or delays remained at the deadline.
        HoldsRemain = 1,
        /// The target had not committed an entry by the deadline.
        TargetUnavailable = 2,
        /// The namespace is in its post-restore grace period in the target.
        TargetInGracePeriod = 3,
        /// An operator aborted it.
        Cancelled = 4,
        /// The cells are at different feature levels.
        LevelMismatch = 5,
        /// The cells have different policies.
        PolicyMismatch = 6,
    }
}

impl fmt::Display for AbortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AbortReason::HoldsRemain => "locks were still held at the deadline",
            AbortReason::TargetUnavailable => "the target cell did not commit an entry before the deadline",
            AbortReason::TargetInGracePeriod => {
                "the namespace is in its post-restore grace period in the target cell"
            }
            AbortReason::Cancelled => "an operator cancelled it",
            AbortReason::LevelMismatch => "the cells are at different feature levels; run `lockstep upgrade`",
            AbortReason::PolicyMismatch => "the cells have different policies; rerun `lockstep policy apply`",
        })
    }
}

variants! {
    /// A cell's role for one namespace.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RouteState: u8 as "state" {
        /// The cell owns the namespace.
        Owned = 1,
        /// Like `Owned`, after a move that was aborted.
        Aborted(reason: AbortReason) = 2,
        /// The cell owns the namespace, but grants nothing.
        Draining {
            /// The destination.
            target: CellId,
            /// Index of the `Drain` entry.
            started: LogIndex,
            /// The cell time at which the move is aborted.
            deadline_ms: u64,
        } = 3,
        /// The cell has given the namespace up, and the target has not confirmed yet.
        HandedOff {
            /// Index of the `Drain` entry.
            started: LogIndex,
            /// At least every token of the namespace so far.
            floor: FencingToken as Floor,
        } = 4,
        /// Another cell owns the namespace.
        Foreign = 5,
    }
}

impl RouteState {
    /// Whether the cell serves the namespace.
    pub fn is_owner(self) -> bool {
        matches!(self, RouteState::Owned | RouteState::Aborted(_) | RouteState::Draining { .. })
    }

    /// Whether the cell is driving a move.
    pub fn is_moving(self) -> bool {
        matches!(self, RouteState::Draining { .. } | RouteState::HandedOff { .. })
    }
}

/// The format of a token floor, whose index is below [`FLOOR_LIMIT`].
enum Floor {}

impl<'a> Field<'a, Floor> for FencingToken {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self> {
        let floor = FencingToken(reader.u64(field)?);
        if floor.index().0 < FLOOR_LIMIT { Ok(floor) } else { Err(DecodeError::TooLarge(field)) }
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        FencingToken(rng.next_u64() & !FLOOR_LIMIT)
    }
}

variants! {
    /// The steps of a move, in order.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum MoveAction: u8 as "step" {
        /// The source stops granting.
        Drain {
            /// Time until the move is aborted.
            timeout_ms: u32,
        } = 1,
        /// The target shows that it can commit. This changes no state.
        Prepare {
            /// The source's feature level, which the target must share.
            level: FeatureLevel,
            /// The source's policy, which the target must share.
            policy: PolicyId,
        } = 2,
        /// The source gives the namespace up, if no hold or delay remains.
        HandOff = 3,
        /// The target takes the namespace over.
        Adopt {
            /// The target's tokens must exceed this.
            floor: FencingToken as Floor,
        } = 4,
        /// The source completes the move.
        Confirm = 5,
        /// The source resumes granting, unless it has handed off.
        Abort(reason: AbortReason) = 6,
    }
}

structs! {
    /// One step of a move. It is both a peer message and a log entry of its [recipient](MoveStep::recipient).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct MoveStep<'a> {
        /// The namespace.
        pub namespace: &'a str,
        /// The cell that it leaves.
        pub source: CellId,
        /// The route that the move creates. Its generation is 0 in a `Drain`.
        pub to: Route,
        /// Index of the move's `Drain` entry, or 0 in that entry.
        pub started: LogIndex,
        /// The step.
        pub action: MoveAction,
    }
}

impl<'a> MoveStep<'a> {
    /// Creates the first step of a move.
    pub fn drain(namespace: &'a str, source: CellId, target: CellId, timeout_ms: u32) -> MoveStep<'a> {
        let to = Route { cell: target, ..Route::default() };
        MoveStep { namespace, source, to, started: LogIndex(0), action: MoveAction::Drain { timeout_ms } }
    }

    /// Returns the cell that applies this step.
    pub fn recipient(&self) -> CellId {
        match self.action {
            MoveAction::Prepare { .. } | MoveAction::Adopt { .. } => self.to.cell,
            MoveAction::Drain { .. } | MoveAction::HandOff | MoveAction::Confirm | MoveAction::Abort(_) => {
                self.source
            }
        }
    }
}

requests! {
    /// An operator's request about namespaces. Only the leader serves it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum NamespaceRequest<S> in codes {
        /// Starts a move.
        Move {
            /// The namespace.
            namespace: S,
            /// The destination.
            target: CellId,
            /// Time until the move is aborted.
            timeout_ms: u32,
            /// Whether to only check that the move could start.
            is_dry_run: bool,
        } = 0x0190 MOVE_NAMESPACE, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Aborts a move that is still draining.
        Abort {
            /// The namespace.
            namespace: S,
        } = 0x0191 ABORT_MOVE, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Reads one namespace's row.
        Get {
            /// The namespace.
            namespace: S,
        } = 0x0192 GET_NAMESPACE, Class::Release, Need::ClusterAdmin, Relay::Never, [Namespaces];

        /// Lists the namespaces that have locks, recent grants or a route row in the cell.
        List {
            /// The last namespace of the previous page, or empty for the first page.
            after: S,
        } = 0x0193 LIST_NAMESPACES, Class::Release, Need::ClusterAdmin, Relay::Never, [Namespaces];
    }
}

impl<S: AsRef<str>> NamespaceRequest<S> {
    /// Returns the request with borrowed text.
    pub fn borrowed(&self) -> NamespaceRequest<&str> {
        match *self {
            NamespaceRequest::Move { ref namespace, target, timeout_ms, is_dry_run } => {
                NamespaceRequest::Move { namespace: namespace.as_ref(), target, timeout_ms, is_dry_run }
            }
            NamespaceRequest::Abort { ref namespace } => {
                NamespaceRequest::Abort { namespace: namespace.as_ref() }
            }
            NamespaceRequest::Get { ref namespace } => {
                NamespaceRequest::Get { namespace: namespace.as_ref() }
            }
            NamespaceRequest::List { ref after } => NamespaceRequest::List { after: after.as_ref() },
        }
    }
}

structs! {
    /// A namespace as one cell sees it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct NamespaceRow<S> {
        /// The namespace.
        pub namespace: S,
        /// The newest route that the cell knows.
        pub route: Route,
        /// The cell's role.
        pub state: RouteState,
        /// Approximate time until a drain is aborted, or 0 if there is none.
        pub left_ms: u32,
        /// Number of holds and delays in this cell.
        pub holds: u32,
        /// Number of waits in this cell.
        pub waits: u32,
        /// This cell's grant rate, over at most the last 10 s.
        pub grants_per_second: u32,
    }
}

impl NamespaceRow<&str> {
    /// Returns the row with an owned name.
    pub fn into_owned(self) -> NamespaceRow<String> {
        let NamespaceRow { namespace, route, state, left_ms, holds, waits, grants_per_second } = self;
        NamespaceRow {
            namespace: namespace.to_owned(),
            route,
            state,
            left_ms,
            holds,
            waits,
            grants_per_second,
        }
    }
}

/// A page of namespaces. Only a page of [`VIEW_ROWS_MAX`](crate::limit::VIEW_ROWS_MAX) rows can have a
/// successor.
pub type NamespaceRows<'a> = Rows<'a, NamespaceRow<&'a str>>;
