//! Reads the outcome of a change from its response.

use std::collections::BTreeMap;

use sq_protocol::ResponseError;
use sq_protocol::table::AnyResponse as R;

use super::commands::Command;

#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Done,
    /// Some of it may have been done. Error messages are left out, because they can repeat a refused value.
    Failed(String),
    Unknown,
    /// A later request reports it.
    Pending,
}

impl Outcome {
    fn of(code: i16) -> Self {
        match ResponseError::try_from_code(code) {
            None | Some(ResponseError::ElectionNotNeeded) => Self::Done,
            Some(ResponseError::RequestTimedOut | ResponseError::KafkaStorageError) => {
                Self::Unknown
            }
            Some(error) => Self::Failed(format!("{error:?}")),
        }
    }
}

pub(super) struct Outcomes {
    /// For the resources that have none of their own.
    whole: Outcome,
    /// The first error code of each resource, or 0.
    codes: BTreeMap<String, i16>,
}

impl Outcomes {
    pub(super) fn of(response: &R, command: Option<&Command>) -> Self {
        let (mut codes, mut whole) = (BTreeMap::<String, i16>::new(), Outcome::Done);
        let mut add = |name: &str, code: i16| {
            // The empty name stands for a request with a single resource.
            for name in [name, ""] {
                let first = codes.entry(name.to_owned()).or_default();
                *first = if *first == 0 { code } else { *first };
            }
        };
        macro_rules! each {
            ($list:expr $(, $name:ident)?) => {
                for item in &$list {
                    add([$(item.$name.as_str(),)? ""].into_iter().next().unwrap_or(""), item.error_code);
                }
            };
        }
        macro_rules! nested {
            ($list:expr, $parts:ident $(, $name:ident)?) => {
                for item in &$list {
                    let name = [$(item.$name.as_str(),)? ""].into_iter().next().unwrap_or("");
                    item.$parts.iter().for_each(|part| add(name, part.error_code));
                }
            };
        }
        match response {
            R::CreateTopics(r) => each!(r.topics, name),
            R::CreatePartitions(r) => each!(r.results, name),
            R::DeleteTopics(r) => {
                for topic in &r.responses {
                    add(
                        topic.name.as_ref().map_or("", |name| name.as_str()),
                        topic.error_code,
                    );
                }
            }
            R::AlterConfigs(r) => each!(r.responses, resource_name),
            R::IncrementalAlterConfigs(r) => each!(r.responses, resource_name),
            R::DeleteRecords(r) => nested!(r.topics, partitions, name),
            R::AlterPartitionReassignments(r) => {
                add("", r.error_code);
                nested!(r.responses, partitions, name);
            }
            R::ElectLeaders(r) => {
                add("", r.error_code);
                nested!(r.replica_election_results, partition_result, topic);
            }
            R::WriteTxnMarkers(r) => {
                for marker in &r.markers {
                    nested!(marker.topics, partitions, name);
                }
            }
            R::OffsetCommit(r) => nested!(r.topics, partitions),
            R::OffsetDelete(r) => {
                add("", r.error_code);
                nested!(r.topics, partitions);
            }
            R::AlterShareGroupOffsets(r) => {
                add("", r.error_code);
                nested!(r.responses, partitions);
            }
            R::DeleteShareGroupOffsets(r) => {
                add("", r.error_code);
                each!(r.responses);
            }
            R::DeleteGroups(r) => each!(r.results, group_id),
            R::LeaveGroup(r) => {
                add("", r.error_code);
                each!(r.members);
            }
            // That error says that the abort has begun.
            R::InitProducerId(r)
                if r.error_code == ResponseError::ConcurrentTransactions.code() => {}
            R::InitProducerId(r) => add("", r.error_code),
            R::CreateAcls(r) => each!(r.results),
            R::DeleteAcls(r) => each!(r.filter_results),
            R::AlterUserScramCredentials(r) => each!(r.results),
            R::AlterClientQuotas(r) => each!(r.entries),
            R::ClusterAdmin(r) => match r.failure() {
                Some(failure) => whole = Outcome::Failed(sq_util::quote::quote(&failure.message)),
                None if command.is_some_and(|command| (command.is_pending)(r)) => {
                    whole = Outcome::Pending;
                }
                None => {}
            },
            _ => whole = Outcome::Unknown,
        }
        Self { whole, codes }
    }

    pub(super) fn for_resource(&self, name: &str) -> Outcome {
        let code = self.codes.get(name).or_else(|| self.codes.get(""));
        code.map_or_else(|| self.whole.clone(), |code| Outcome::of(*code))
    }
}
