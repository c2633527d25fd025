//! Lets a broker talk to one process of each member at a time. Two processes have the same id if
//! one was started on a copy of the other's directory.
//!
//! 1. A **process** names its incarnation in every handshake.
//! 2. While a **peer** has a connection with one incarnation, it refuses any other.
//! 3. Once the metadata shows that a later incarnation has registered, the peer closes its
//!    connections with the earlier one, and refuses that from then on.
//!
//! A restart is not delayed, since the connections of a process close when it exits. Those of a
//! process that hangs, or whose machine is gone, close when their keepalives stop.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sq_meta::BrokerId;
use tokio_util::sync::CancellationToken;

/// A member's process. Each connection with it holds a reference.
#[derive(Debug, Default)]
pub(super) struct Process {
    incarnation: Option<u64>,
    pub(super) replaced: CancellationToken,
}

#[derive(Debug, Default)]
struct Member {
    connected: Weak<Process>,
    replaced: Option<u64>,
}

/// The processes of the other members.
#[derive(Debug, Default)]
pub(crate) struct Processes(Mutex<BTreeMap<BrokerId, Member>>);

impl Processes {
    /// Admits a connection, or returns the reason for refusing it.
    pub(super) fn connect(
        &self,
        id: BrokerId,
        incarnation: Option<u64>,
    ) -> Result<Arc<Process>, String> {
        let mut members = self.0.lock();
        let member = members.entry(id).or_default();
        if incarnation.is_some() && incarnation == member.replaced {
            return Err(format!("a later process has registered as broker {id}"));
        }
        match member.connected.upgrade() {
            Some(process) if process.incarnation == incarnation => Ok(process),
            Some(_) => Err(format!("another process is connected as broker {id}")),
            None => {
                let process = Arc::new(Process {
                    incarnation,
                    ..Process::default()
                });
                member.connected = Arc::downgrade(&process);
                Ok(process)
            }
        }
    }

    /// Shuts out an incarnation whose successor has registered.
    pub(crate) fn replace(&self, id: BrokerId, incarnation: u64) {
        let mut members = self.0.lock();
        let member = members.entry(id).or_default();
        member.replaced = Some(incarnation);
        if let Some(process) = member.connected.upgrade()
            && process.incarnation == member.replaced
        {
            process.replaced.cancel();
            member.connected = Weak::new();
        }
    }

    /// A member's connected incarnation, and its last replaced one.
    pub(crate) fn of(&self, id: BrokerId) -> (Option<u64>, Option<u64>) {
        self.0.lock().get(&id).map_or((None, None), |member| {
            let connected = member.connected.upgrade();
            let connected = connected.and_then(|process| process.incarnation);
            (connected, member.replaced)
        })
    }
}

#[test]
fn one_process_is_connected_until_it_leaves_or_is_replaced() {
    let (processes, id) = (Processes::default(), BrokerId(1));
    let older = processes.connect(id, None).unwrap();
    assert!(processes.connect(id, Some(1)).is_err());
    drop(older);
    let first = processes.connect(id, Some(1)).unwrap();
    assert!(processes.connect(id, Some(1)).is_ok() && processes.connect(id, Some(2)).is_err());
    processes.replace(id, 1);
    assert!(first.replaced.is_cancelled() && processes.connect(id, Some(1)).is_err());
    let _second = processes.connect(id, Some(2)).unwrap();
    assert_eq!(processes.of(id), (Some(2), Some(1)));
}
