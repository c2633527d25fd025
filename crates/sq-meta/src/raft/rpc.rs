//! The Raft RPC encoding: a version, a kind and big-endian fields.

use ::bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};

use super::bytes::{
    put_entry, put_log_id, put_snapshot_meta, put_vote, read_entry, read_log_id,
    read_snapshot_meta, read_vote,
};
use super::{LogId, SnapshotMeta, Types, Vote};
use crate::codec::{Damage, Reader, put_bool, put_count, put_option};

const VERSION: u8 = 1;

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const SNAPSHOT: u8 = 3;
const PRE_VOTE: u8 = 4;
const YIELDING_APPEND: u8 = 5;
const PIECE: u8 = 6;

/// Responses have their own kinds, so none is mistaken for a request.
const APPENDED: u8 = 11;
const VOTED: u8 = 12;
const INSTALLED: u8 = 13;
const PRE_VOTED: u8 = 14;
const RECEIVED: u8 = 15;

const SUCCESS: u8 = 0;
const CONFLICT: u8 = 2;
const HIGHER_VOTE: u8 = 3;

/// The shortest entry.
const MIN_ENTRY_LEN: usize = 24 + 1;

pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    /// An append from a leader that wants to be replaced.
    YieldingAppend(AppendEntriesRequest<Types>),
    /// Carries the sender's last log id.
    PreVote(Option<LogId>),
    Vote(VoteRequest<Types>),
    Snapshot(Vote, SnapshotMeta, Bytes),
    Piece(Piece),
}

/// Identifies a snapshot and its sender.
#[derive(Clone, PartialEq)]
pub(super) struct Transfer {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) len: u64,
}

/// A part of a snapshot, which may be empty.
pub(super) struct Piece {
    pub(super) transfer: Transfer,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

impl Piece {
    fn put(&self, out: &mut BytesMut) {
        put_vote(out, &self.transfer.vote);
        put_snapshot_meta(out, &self.transfer.meta);
        out.put_u64(self.transfer.len);
        out.put_u64(self.offset);
        put_count(out, self.bytes.len());
        out.put_slice(&self.bytes);
    }

    fn read(reader: &mut Reader<'_>, request: &Bytes) -> Result<Self, Damage> {
        let transfer = Transfer {
            vote: read_vote(reader)?,
            meta: read_snapshot_meta(reader)?,
            len: reader.u64()?,
        };
        let (offset, len) = (reader.u64()?, reader.count(1)?);
        if transfer.len.checked_sub(offset) < Some(len as u64) {
            return Err(Damage::Content("the piece ends beyond its snapshot"));
        }
        let bytes = request.slice_ref(reader.bytes(len)?);
        Ok(Self {
            transfer,
            offset,
            bytes,
        })
    }
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        out.put_u8(VERSION);
        match self {
            Self::PreVote(last_log_id) => {
                out.put_u8(PRE_VOTE);
                put_option(&mut out, *last_log_id, put_log_id);
            }
            Self::Append(request) | Self::YieldingAppend(request) => {
                let is_plain = matches!(self, Self::Append(_));
                out.put_u8(if is_plain { APPEND } else { YIELDING_APPEND });
                put_vote(&mut out, &request.vote);
                put_option(&mut out, request.prev_log_id, put_log_id);
                put_option(&mut out, request.leader_commit, put_log_id);
                put_count(&mut out, request.entries.len());
                for entry in &request.entries {
                    put_entry(&mut out, entry);
                }
            }
            Self::Vote(request) => {
                out.put_u8(VOTE);
                put_vote(&mut out, &request.vote);
                put_option(&mut out, request.last_log_id, put_log_id);
            }
            Self::Snapshot(vote, meta, bytes) => {
                out.put_u8(SNAPSHOT);
                put_vote(&mut out, vote);
                put_snapshot_meta(&mut out, meta);
                put_count(&mut out, bytes.len());
                out.put_slice(bytes);
            }
            Self::Piece(piece) => {
                out.put_u8(PIECE);
                piece.put(&mut out);
            }
        }
        out.freeze()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, Damage> {
        let mut reader = versioned(bytes)?;
        let request = match reader.u8()? {
            PRE_VOTE => Self::PreVote(reader.option(read_log_id)?),
            kind @ (APPEND | YIELDING_APPEND) => {
                let vote = read_vote(&mut reader)?;
                let prev_log_id = reader.option(read_log_id)?;
                let leader_commit = reader.option(read_log_id)?;
                let count = reader.count(MIN_ENTRY_LEN)?;
                let mut entries = Vec::with_capacity(count);
                for _ in 0..count {
                    entries.push(read_entry(&mut reader)?);
                }
                let wrap = if kind == APPEND {
                    Self::Append
                } else {
                    Self::YieldingAppend
                };
                wrap(AppendEntriesRequest {
                    vote,
                    prev_log_id,
                    entries,
                    leader_commit,
                })
            }
            VOTE => Self::Vote(VoteRequest::new(
                read_vote(&mut reader)?,
                reader.option(read_log_id)?,
            )),
            SNAPSHOT => {
                let vote = read_vote(&mut reader)?;
                let meta = read_snapshot_meta(&mut reader)?;
                let len = reader.count(1)?;
                Self::Snapshot(vote, meta, bytes.slice_ref(reader.bytes(len)?))
            }
            PIECE => Self::Piece(Piece::read(&mut reader, bytes)?),
            _ => return Err(Damage::Content("unknown request type")),
        };
        reader.end()?;
        Ok(request)
    }
}

pub(super) enum Appended {
    Success,
    /// The log lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

/// Each kind of request has its own kind of answer.
pub(super) enum Answer {
    Append(Appended),
    PreVote(bool),
    Vote(VoteResponse<Types>),
    Snapshot(SnapshotResponse<Types>),
    /// The bytes that the node has of a snapshot that is not installed yet.
    Received(u64),
}

impl Answer {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_u8(VERSION);
        match self {
            Self::Append(answer) => {
                out.put_u8(APPENDED);
                match answer {
                    Appended::Success => out.put_u8(SUCCESS),
                    Appended::Conflict => out.put_u8(CONFLICT),
                    Appended::HigherVote(vote) => {
                        out.put_u8(HIGHER_VOTE);
                        put_vote(&mut out, vote);
                    }
                }
            }
            Self::PreVote(granted) => {
                out.put_u8(PRE_VOTED);
                put_bool(&mut out, *granted);
            }
            Self::Vote(answer) => {
                out.put_u8(VOTED);
                put_vote(&mut out, &answer.vote);
                put_bool(&mut out, answer.vote_granted);
                put_option(&mut out, answer.last_log_id, put_log_id);
            }
            Self::Received(len) => {
                out.put_u8(RECEIVED);
                out.put_u64(*len);
            }
            Self::Snapshot(answer) => {
                out.put_u8(INSTALLED);
                put_vote(&mut out, &answer.vote);
            }
        }
        out.freeze()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, Damage> {
        let mut reader = versioned(bytes)?;
        let answer = match reader.u8()? {
            APPENDED => Self::Append(match reader.u8()? {
                SUCCESS => Appended::Success,
                CONFLICT => Appended::Conflict,
                HIGHER_VOTE => Appended::HigherVote(read_vote(&mut reader)?),
                _ => return Err(Damage::Content("unknown response type")),
            }),
            PRE_VOTED => Self::PreVote(reader.bool()?),
            VOTED => Self::Vote(VoteResponse {
                vote: read_vote(&mut reader)?,
                vote_granted: reader.bool()?,
                last_log_id: reader.option(read_log_id)?,
            }),
            RECEIVED => Self::Received(reader.u64()?),
            INSTALLED => Self::Snapshot(SnapshotResponse::new(read_vote(&mut reader)?)),
            _ => return Err(Damage::Content("unknown response type")),
        };
        reader.end()?;
        Ok(answer)
    }
}

fn versioned(bytes: &Bytes) -> Result<Reader<'_>, Damage> {
    let mut reader = Reader::new(bytes);
    match reader.u8()? {
        VERSION => Ok(reader),
        other => Err(Damage::Version(other.into())),
    }
}
