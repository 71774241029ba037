//! Routes, and the messages that move a namespace between cells (`docs/design/moves.md`).

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{NAME_BYTES_MAX, VIEW_ROWS_MAX};
use crate::policy::PolicyId;
use crate::request::Kind;
use crate::rows::{Row, Rows};
use crate::{CellId, Epoch, FeatureLevel, FencingToken, LogIndex, cell_of};

/// Exclusive upper bound of a token floor without its epoch. It leaves room for the entries that follow.
const FLOOR_LIMIT: u64 = 1 << 47;

/// Orders the routes of one namespace: `(epoch << 48) | number of moves`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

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

impl Row<'_> for Route {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.cell.0);
        out.put_u64(self.generation.0);
    }

    fn read(reader: &mut Reader<'_>) -> DecodeResult<Route> {
        Ok(Route { cell: CellId(reader.u16("cell")?), generation: Generation(reader.u64("generation")?) })
    }
}

/// Why a move was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum AbortReason {
    /// Holds or delays remained at the deadline.
    HoldsRemain = 1,
    /// The target had not committed an entry by the deadline.
    TargetUnavailable = 2,
    /// The target is in its post-restore grace period.
    TargetInGracePeriod = 3,
    /// An operator aborted it.
    Cancelled = 4,
    /// The cells are at different feature levels.
    LevelMismatch = 5,
    /// The cells have different policies.
    PolicyMismatch = 6,
}

impl AbortReason {
    fn read(reader: &mut Reader<'_>) -> DecodeResult<AbortReason> {
        Ok(match reader.u8("abort_reason")? {
            1 => AbortReason::HoldsRemain,
            2 => AbortReason::TargetUnavailable,
            3 => AbortReason::TargetInGracePeriod,
            4 => AbortReason::Cancelled,
            5 => AbortReason::LevelMismatch,
            6 => AbortReason::PolicyMismatch,
            _ => return Err(DecodeError::Invalid("abort_reason")),
        })
    }
}

impl fmt::Display for AbortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AbortReason::HoldsRemain => "locks were still held at the deadline",
            AbortReason::TargetUnavailable => "the target cell did not commit an entry before the deadline",
            AbortReason::TargetInGracePeriod => "the target cell is in its post-restore grace period",
            AbortReason::Cancelled => "an operator cancelled it",
            AbortReason::LevelMismatch => "the cells are at different feature levels; run `lockstep upgrade`",
            AbortReason::PolicyMismatch => "the cells have different policies; rerun `lockstep policy apply`",
        })
    }
}

/// A cell's role for one namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteState {
    /// The cell owns the namespace.
    Owned,
    /// Like `Owned`, after a move that was aborted.
    Aborted(AbortReason),
    /// The cell owns the namespace, but grants nothing.
    Draining {
        /// The destination.
        target: CellId,
        /// Index of the `Drain` entry.
        started: LogIndex,
        /// The cell time at which the move is aborted.
        deadline_ms: u64,
    },
    /// The cell has given the namespace up, and the target has not confirmed yet.
    HandedOff {
        /// Index of the `Drain` entry.
        started: LogIndex,
        /// At least every token of the namespace so far.
        floor: FencingToken,
    },
    /// Another cell owns the namespace.
    Foreign,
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

impl Row<'_> for RouteState {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            RouteState::Owned => out.put_u8(1),
            RouteState::Aborted(reason) => out.put(&[2, reason as u8]),
            RouteState::Draining { target, started, deadline_ms } => {
                out.put_u8(3);
                out.put_u16(target.0);
                out.put_u64(started.0);
                out.put_u64(deadline_ms);
            }
            RouteState::HandedOff { started, floor } => {
                out.put_u8(4);
                out.put_u64(started.0);
                out.put_u64(floor.0);
            }
            RouteState::Foreign => out.put_u8(5),
        }
    }

    fn read(reader: &mut Reader<'_>) -> DecodeResult<RouteState> {
        Ok(match reader.u8("state")? {
            1 => RouteState::Owned,
            2 => RouteState::Aborted(AbortReason::read(reader)?),
            3 => RouteState::Draining {
                target: CellId(reader.u16("target")?),
                started: LogIndex(reader.u64("started")?),
                deadline_ms: reader.u64("deadline_ms")?,
            },
            4 => RouteState::HandedOff {
                started: LogIndex(reader.u64("started")?),
                floor: read_floor(reader)?,
            },
            5 => RouteState::Foreign,
            _ => return Err(DecodeError::Invalid("state")),
        })
    }
}

fn read_floor(reader: &mut Reader<'_>) -> DecodeResult<FencingToken> {
    let floor = FencingToken(reader.u64("floor")?);
    if floor.index().0 < FLOOR_LIMIT { Ok(floor) } else { Err(DecodeError::TooLarge("floor")) }
}

/// The steps of a move, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveAction {
    /// The source stops granting.
    Drain {
        /// Time until the move is aborted.
        timeout_ms: u32,
    },
    /// The target shows that it can commit. This changes no state.
    Prepare {
        /// The source's feature level, which the target must share.
        level: FeatureLevel,
        /// The source's policy, which the target must share.
        policy: PolicyId,
    },
    /// The source gives the namespace up, if no hold or delay remains.
    HandOff,
    /// The target takes the namespace over.
    Adopt {
        /// The target's tokens must exceed this.
        floor: FencingToken,
    },
    /// The source completes the move.
    Confirm,
    /// The source resumes granting, unless it has handed off.
    Abort(AbortReason),
}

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

impl<'a> Row<'a> for MoveStep<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.namespace.put(out);
        out.put_u16(self.source.0);
        self.to.put(out);
        out.put_u64(self.started.0);
        match self.action {
            MoveAction::Drain { timeout_ms } => {
                out.put_u8(1);
                out.put_u32(timeout_ms);
            }
            MoveAction::Prepare { level, policy } => {
                out.put_u8(2);
                out.put_u16(level.0);
                policy.put(out);
            }
            MoveAction::HandOff => out.put_u8(3),
            MoveAction::Adopt { floor } => {
                out.put_u8(4);
                out.put_u64(floor.0);
            }
            MoveAction::Confirm => out.put_u8(5),
            MoveAction::Abort(reason) => out.put(&[6, reason as u8]),
        }
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<MoveStep<'a>> {
        Ok(MoveStep {
            namespace: reader.text(NAME_BYTES_MAX, "namespace")?,
            source: CellId(reader.u16("source")?),
            to: Route::read(reader)?,
            started: LogIndex(reader.u64("started")?),
            action: match reader.u8("step")? {
                1 => MoveAction::Drain { timeout_ms: reader.u32("timeout_ms")? },
                2 => MoveAction::Prepare {
                    level: FeatureLevel(reader.u16("level")?),
                    policy: PolicyId::read(reader)?,
                },
                3 => MoveAction::HandOff,
                4 => MoveAction::Adopt { floor: read_floor(reader)? },
                5 => MoveAction::Confirm,
                6 => MoveAction::Abort(AbortReason::read(reader)?),
                _ => return Err(DecodeError::Invalid("step")),
            },
        })
    }
}

/// An operator's request about namespaces. Only the leader serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamespaceRequest<S> {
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
    },
    /// Aborts a move that is still draining.
    Abort {
        /// The namespace.
        namespace: S,
    },
    /// Reads one namespace's row.
    Get {
        /// The namespace.
        namespace: S,
    },
    /// Lists the namespaces that have locks, recent grants or a route row in the cell.
    List {
        /// The last namespace of the previous page, or empty for the first page.
        after: S,
    },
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

impl<'a> NamespaceRequest<&'a str> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            NamespaceRequest::Move { .. } => Kind::MoveNamespace,
            NamespaceRequest::Abort { .. } => Kind::AbortMove,
            NamespaceRequest::Get { .. } => Kind::GetNamespace,
            NamespaceRequest::List { .. } => Kind::ListNamespaces,
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match *self {
            NamespaceRequest::Move { namespace, target, timeout_ms, is_dry_run } => {
                namespace.put(out);
                out.put_u16(target.0);
                out.put_u32(timeout_ms);
                out.put_bool(is_dry_run);
            }
            NamespaceRequest::Abort { namespace }
            | NamespaceRequest::Get { namespace }
            | NamespaceRequest::List { after: namespace } => namespace.put(out),
        }
    }

    pub(crate) fn read(kind: Kind, reader: &mut Reader<'a>) -> DecodeResult<Self> {
        let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
        Ok(match kind {
            Kind::MoveNamespace => NamespaceRequest::Move {
                namespace,
                target: CellId(reader.u16("target")?),
                timeout_ms: reader.u32("timeout_ms")?,
                is_dry_run: reader.bool("is_dry_run")?,
            },
            Kind::AbortMove => NamespaceRequest::Abort { namespace },
            Kind::GetNamespace => NamespaceRequest::Get { namespace },
            _ => NamespaceRequest::List { after: namespace },
        })
    }
}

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

impl<'a> Row<'a> for NamespaceRow<&'a str> {
    fn put(&self, out: &mut Vec<u8>) {
        self.namespace.put(out);
        self.route.put(out);
        self.state.put(out);
        for count in [self.left_ms, self.holds, self.waits, self.grants_per_second] {
            out.put_u32(count);
        }
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(NamespaceRow {
            namespace: reader.text(NAME_BYTES_MAX, "namespace")?,
            route: Route::read(reader)?,
            state: RouteState::read(reader)?,
            left_ms: reader.u32("left_ms")?,
            holds: reader.u32("holds")?,
            waits: reader.u32("waits")?,
            grants_per_second: reader.u32("grants_per_second")?,
        })
    }
}

/// A page of namespaces. Only a page of [`VIEW_ROWS_MAX`] rows can have a successor.
pub type NamespaceRows<'a> = Rows<'a, NamespaceRow<&'a str>>;

pub(crate) fn read_rows<'a>(reader: &mut Reader<'a>) -> DecodeResult<NamespaceRows<'a>> {
    Rows::read(reader, VIEW_ROWS_MAX, "namespaces")
}
