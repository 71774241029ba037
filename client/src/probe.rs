//! What is asked of a member without a session: questions that any of them answers, the one to hand over, and snapshots.
//!
//! Invariant: each is asked of exactly the members named, and no hint is followed; snapshots are the leader's to give, and
//! it is looked for. Whoever belongs to another cluster than is meant refuses; an id of zeros means any cluster.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use lockstep_wire::{CellId, ClusterId, NodeId, SnapshotId, Term};

use crate::client::{call_timeout_ms, seed};
use crate::core::{ClientConfig, MemberWish, MembersInfo, Outcome, PieceInfo, Question, StatusInfo};
use crate::driver::{Command, Handle, start};
use crate::error::Error;
use crate::host::system;
use crate::session::odd;

/// The cell that every cluster has.
const FIRST_CELL: CellId = CellId(0);

/// Asks one member how a cell is, as that member knows it.
pub async fn status_of(
    endpoint: &str,
    (cluster, cell): (ClusterId, CellId),
    timeout: Duration,
) -> Result<StatusInfo, Error> {
    let what = format!("asking {endpoint} for the status of cell {cell}");
    let config = config(endpoint, (cluster, cell), timeout)?;
    match ask(config, Question::Status, &what).await? {
        Outcome::Status(status) => Ok(status),
        other => Err(odd(&what, &other)),
    }
}

/// Asks one member who the members of a cell are, as that member knows it.
pub async fn members_of(
    endpoint: &str,
    (cluster, cell): (ClusterId, CellId),
    timeout: Duration,
) -> Result<MembersInfo, Error> {
    let what = format!("asking {endpoint} for the members of cell {cell}");
    let config = config(endpoint, (cluster, cell), timeout)?;
    match ask(config, Question::Members, &what).await? {
        Outcome::Members(members) => Ok(members),
        other => Err(odd(&what, &other)),
    }
}

/// Asks one member, which should lead the cell, to change who the members are. It is asked once; a change that has been made
/// may be asked for again.
pub async fn change_members(
    endpoint: &str,
    (cluster, cell): (ClusterId, CellId),
    wish: MemberWish,
    timeout: Duration,
) -> Result<(), Error> {
    let what = format!("changing the members of cell {cell}");
    let config = config(endpoint, (cluster, cell), timeout)?;
    let config = ClientConfig { try_timeout_ms: config.call_timeout_ms, ..config };
    match ask(config, Question::ChangeMembers(wish), &what).await? {
        Outcome::MembersChanged => Ok(()),
        other => Err(odd(&what, &other)),
    }
}

/// What the first node that answers says of its cluster (which it is, how many cells it has) and of the first cell. All are
/// asked at once. An endpoint that refuses is no member: another program, or the port for members.
pub async fn cluster_at(endpoints: &[String], timeout: Duration) -> Result<MembersInfo, Error> {
    first_members(endpoints, timeout).await.map(|(_, members)| members)
}

/// Likewise, with the place of the endpoint that answered.
pub(crate) async fn first_members(
    endpoints: &[String],
    timeout: Duration,
) -> Result<(usize, MembersInfo), Error> {
    let what = format!("reaching the cluster at {}", endpoints.join(", "));
    if endpoints.is_empty() {
        return Err(Error::Invalid { what, detail: "at least one endpoint is needed".to_owned() });
    }
    let configs =
        endpoints.iter().map(|endpoint| config(endpoint, (ClusterId::default(), FIRST_CELL), timeout));
    let handles = start(&system()?, configs.collect::<Result<_, _>>()?, 0);
    let asked = handles.iter().map(|handle| handle.question(Question::Members, &what));
    let answered = first_of(asked.map(Box::pin).collect()).await;
    match answered.map_err(|error| not_there(&what, error))? {
        (at, Outcome::Members(members)) => Ok((at, members)),
        (_, other) => Err(odd(&what, &other)),
    }
}

fn not_there(what: &str, error: Error) -> Error {
    match error {
        Error::Refused { detail, .. } => Error::NoCluster { what: what.to_owned(), trouble: detail },
        other => other,
    }
}

/// The first of these that succeeds, and which it is; when none does, why the last one failed.
async fn first_of<T, F>(mut asked: Vec<Pin<Box<F>>>) -> Result<(usize, T), Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut is_open = vec![true; asked.len()];
    poll_fn(|cx| {
        for at in 0..asked.len() {
            if !is_open[at] {
                continue;
            }
            match asked[at].as_mut().poll(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(answer)) => return Poll::Ready(Ok((at, answer))),
                Poll::Ready(Err(error)) => {
                    is_open[at] = false;
                    if !is_open.contains(&true) {
                        return Poll::Ready(Err(error));
                    }
                }
            }
        }
        Poll::Pending
    })
    .await
}

/// Asks one member, which should lead the cell, to hand over to `to`, or to the member whose disk has most of the log.
/// Says who leads then. It is asked once: what a refusal means is for whoever asked.
pub async fn transfer_leader(
    endpoint: &str,
    (cluster, cell): (ClusterId, CellId),
    to: Option<NodeId>,
    timeout: Duration,
) -> Result<(NodeId, Term), Error> {
    let what = match to {
        Some(to) => format!("moving the leadership of cell {cell} to node {to}"),
        None => format!("moving the leadership of cell {cell}"),
    };
    let to = to.unwrap_or_default();
    let config = config(endpoint, (cluster, cell), timeout)?;
    // Its answer takes an election timeout when nothing comes of it, however long that is; it is not asked twice.
    let config = ClientConfig { try_timeout_ms: config.call_timeout_ms, ..config };
    match ask(config, Question::TransferLeader { to }, &what).await? {
        Outcome::Transferred { leader, term } => Ok((leader, term)),
        other => Err(odd(&what, &other)),
    }
}

/// Pieces of a snapshot that may be asked for at once.
pub const PIECES_AHEAD: usize = 8;

/// How long a leader may take over a snapshot.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(60);

/// A save of a cell's snapshot under way, for a backup.
#[derive(Debug)]
pub struct SnapshotSave {
    handle: Handle,
    what: String,
}

impl SnapshotSave {
    /// Looks for the leader of a cell, beginning with these members, when the first piece is asked for.
    pub fn connect(
        endpoints: Vec<String>,
        (cluster, cell): (ClusterId, CellId),
    ) -> Result<SnapshotSave, Error> {
        let what = format!("saving a snapshot of cell {cell}");
        let config = ClientConfig {
            is_pinned: false,
            endpoints,
            first: Some(0),
            try_timeout_ms: call_timeout_ms(SNAPSHOT_TIME_MAX),
            ..config("", (cluster, cell), SNAPSHOT_TIME_MAX)?
        };
        let mut handles = start(&system()?, vec![config], 0);
        let handle = handles.pop().expect("one configuration has one handle");
        Ok(SnapshotSave { handle, what })
    }

    /// Begins: the first piece of a snapshot that has all that is applied by now. None: begin again.
    pub async fn begin(&self) -> Result<Option<PieceInfo>, Error> {
        self.piece(SnapshotId::default(), 0).await
    }

    /// The next piece of the snapshot that was begun with; the pieces come in their order. It is asked for at once, and up to
    /// [`PIECES_AHEAD`] of them may be before the first was awaited. None: the snapshot is gone, another member leads, or there
    /// is no such piece.
    pub fn next(
        &self,
        snapshot: SnapshotId,
        piece: u32,
    ) -> impl Future<Output = Result<Option<PieceInfo>, Error>> + use<> {
        self.piece(snapshot, piece)
    }

    fn piece(
        &self,
        snapshot: SnapshotId,
        piece: u32,
    ) -> impl Future<Output = Result<Option<PieceInfo>, Error>> + use<> {
        let what = self.what.clone();
        let question = Question::Piece { snapshot, piece };
        let sent = self.handle.send(&what, |answer| Command::Ask { question, answer, what: what.clone() });
        async move {
            let answer = sent?.await.map_err(|_| Error::Stopped { what: what.clone() })?;
            match answer? {
                Outcome::Piece(found) if found.piece == piece => Ok(Some(found)),
                Outcome::Piece(found) => {
                    let trouble = format!("piece {} came where {piece} was asked for", found.piece);
                    Err(Error::NoCluster { what, trouble })
                }
                Outcome::SnapshotGone => Ok(None),
                other => Err(odd(&what, &other)),
            }
        }
    }
}

fn config(
    endpoint: &str,
    (cluster, cell): (ClusterId, CellId),
    timeout: Duration,
) -> Result<ClientConfig, Error> {
    Ok(ClientConfig {
        cluster,
        is_pinned: true,
        call_timeout_ms: call_timeout_ms(timeout),
        ..ClientConfig::new(cell, vec![endpoint.to_owned()], "probe", seed()?)
    })
}

async fn ask(config: ClientConfig, question: Question, what: &str) -> Result<Outcome, Error> {
    start(&system()?, vec![config], 0)[0].question(question, what).await
}
