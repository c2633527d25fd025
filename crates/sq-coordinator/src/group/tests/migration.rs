use super::super::embedded;
use super::*;

/// A classic consumer of `t`. As leader it assigns round-robin, cooperatively.
#[derive(Default)]
pub(super) struct Classic {
    pub(super) is_cooperative: bool,
    pub(super) instance_id: Option<&'static str>,
    pub(super) joined: JoinGroupResponse,
    pub(super) owned: Vec<i32>,
    /// Owned until the next join.
    pub(super) revoking: Vec<i32>,
    pub(super) waiting: Option<Ticket>,
    pub(super) is_synced: bool,
}

fn indexes(partitions: Option<Vec<(&str, i32)>>) -> Vec<i32> {
    partitions
        .unwrap()
        .iter()
        .map(|(_, index)| *index)
        .collect()
}

impl Classic {
    /// Sends the next request, or handles a response.
    pub(super) fn step(&mut self, w: &mut World) {
        let Some(ticket) = self.waiting else {
            if self.is_synced {
                self.check(w.heartbeat(&self.joined, self.instance_id).err());
            } else {
                self.join(w);
            }
            return;
        };
        if let Some(joined) = w.joins.get(&ticket).cloned() {
            self.joined = joined;
            self.waiting = (self.joined.error_code == 0).then(|| self.sync(w));
            self.check(E::try_from_code(self.joined.error_code));
        } else if let Some(synced) = w.syncs.get(&ticket) {
            self.waiting = None;
            if synced.error_code == 0 {
                let assigned = indexes(embedded::plain_assignment(&synced.assignment));
                self.revoking = std::mem::replace(&mut self.owned, assigned);
                self.revoking.retain(|index| !self.owned.contains(index));
                self.is_synced = self.revoking.is_empty();
            }
            self.check(E::try_from_code(synced.error_code));
        }
    }

    fn check(&mut self, error: Option<E>) {
        match error {
            None => return,
            Some(E::RebalanceInProgress | E::MemberIdRequired) => {}
            Some(E::IllegalGeneration) => self.owned.clear(),
            Some(E::UnknownMemberId | E::FencedInstanceId) => {
                (self.joined.member_id, self.owned) = (wire(""), Vec::new());
            }
            Some(error) => panic!("fatal to a client: {error}"),
        }
        self.is_synced = false;
    }

    fn join(&mut self, w: &mut World) {
        self.revoking.clear();
        self.owned.retain(|_| self.is_cooperative);
        let owned = embedded::assignment(&[("t", self.owned.clone())]);
        let mut request =
            join(&self.joined.member_id).with_group_instance_id(self.instance_id.map(wire));
        request.protocols[0].metadata =
            [&b"\0\x01\0\0\0\x01\0\x01t\xff\xff\xff\xff"[..], &owned[2..]]
                .concat()
                .into();
        self.waiting = Some(w.join(9, &request));
    }

    fn sync(&self, w: &mut World) -> Ticket {
        let members = &self.joined.members;
        let claims: Vec<_> = members
            .iter()
            .map(|m| indexes(embedded::owned_partitions(&m.metadata)))
            .collect();
        let assignments = members.iter().enumerate().map(|(n, member)| {
            let share = (0..4).skip(n).step_by(members.len());
            let is_free = |p: &i32| claims[n].contains(p) || !claims.concat().contains(p);
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(embedded::assignment(&[(
                    "t",
                    share.filter(is_free).collect(),
                )]))
        });
        let request = SyncGroupRequest::default()
            .with_group_id(wire("g").into())
            .with_member_id(self.joined.member_id.clone())
            .with_generation_id(self.joined.generation_id)
            .with_protocol_name(self.joined.protocol_name.clone())
            .with_assignments(assignments.collect());
        w.tickets += 1;
        let ticket = w.tickets;
        w.run(|groups, cx| groups.sync(cx, ticket, &request));
        ticket
    }

    fn settle(&mut self, w: &mut World) {
        for _ in 0..10 {
            self.step(w);
            w.pass(200);
        }
        assert!(self.is_synced);
    }

    fn commit(&self, w: &mut World) -> Result<(), E> {
        let request = commit("t", 0, 1)
            .with_member_id(self.joined.member_id.clone())
            .with_generation_id_or_member_epoch(self.joined.generation_id);
        let response = w.run(|groups, cx| groups.commit(cx, 2, &request));
        E::try_from_code(response.topics[0].partitions[0].error_code).map_or(Ok(()), Err)
    }
}

fn running(is_cooperative: bool, instance_id: Option<&'static str>) -> (World, Classic) {
    let mut w = World::new();
    let mut old = Classic {
        is_cooperative,
        instance_id,
        ..Classic::default()
    };
    old.settle(&mut w);
    assert_eq!(old.owned, [0, 1, 2, 3]);
    (w, old)
}

/// The members' types (KIP-1099), or `None` for a classic group.
fn types(w: &mut World) -> Option<Vec<i8>> {
    let described = w.run(|groups, cx| groups.describe_consumer(cx, "g")).ok();
    assert_ne!(described.is_some(), w.groups.describe_classic("g").is_ok());
    Some(described?.members.iter().map(|m| m.member_type).collect())
}

#[test]
fn a_group_upgrades_and_downgrades_while_its_member_commits() {
    for is_cooperative in [false, true] {
        let (mut w, mut old) = running(is_cooperative, None);
        let new = w.beat(&subscribe("new", &["t"])).unwrap();
        assert_eq!(assigned(&new).unwrap(), []);
        w.reload();
        assert_eq!(
            (types(&mut w), old.commit(&mut w)),
            (Some(vec![0, 1]), Ok(()))
        );
        old.settle(&mut w);
        assert_eq!(old.owned, [0, 1]);
        assert_eq!(
            assigned(&w.beat(&beat("new", 2)).unwrap()).unwrap(),
            ALL[2..]
        );
        assert_eq!(
            w.commit_as(&old.joined.member_id, 1, 3),
            Err(E::IllegalGeneration)
        );

        w.beat(&beat("new", -1)).unwrap();
        // The coordinator fails between the records of the leave and of the downgrade.
        w.log.truncate(w.log.len() - usize::from(is_cooperative));
        w.reload();
        assert_eq!((types(&mut w), old.commit(&mut w)), (None, Ok(())));
        assert_eq!(w.beat(&beat("new", 2)), Err(E::UnknownMemberId));
        old.settle(&mut w);
        assert_eq!((old.owned.len(), w.state()), (4, "Stable"));
    }
}

#[test]
fn a_static_member_changes_protocol_and_keeps_its_partitions() {
    let (mut w, mut old) = running(false, Some("i"));
    let fixed = |request: Beat| request.with_instance_id(Some(wire("i")));
    let new = w.beat(&fixed(subscribe("new", &["t"]))).unwrap();
    assert_eq!(assigned(&new).unwrap(), ALL);
    assert_eq!(
        w.heartbeat(&old.joined, Some("i")),
        Err(E::FencedInstanceId)
    );
    w.beat(&fixed(beat("new", -2))).unwrap();
    old.settle(&mut w);
    assert_eq!((old.owned.len(), types(&mut w)), (4, None));
}

#[test]
fn a_classic_member_that_does_not_join_again_is_removed() {
    let (mut w, old) = running(true, None);
    w.beat(&subscribe("new", &["t"])).unwrap();
    for _ in 0..6 {
        assert_eq!(w.heartbeat(&old.joined, None), Err(E::RebalanceInProgress));
        w.pass(5_000);
    }
    assert_eq!(assigned(&w.beat(&beat("new", 2)).unwrap()).unwrap(), ALL);
}

#[test]
fn only_plain_consumers_migrate() {
    let other = || join("").with_protocol_type(wire("connect"));
    let mut w = World::new();
    w.joined([other()]);
    assert_eq!(w.beat(&subscribe("new", &["t"])), Err(E::GroupIdNotFound));

    let (mut w, _) = running(false, None);
    let mut record = w.groups.snapshot_next(None).unwrap().1.remove(0);
    record.classic.as_mut().unwrap().members[0].assignment = b"\0\0\0\0\0\0\0\0\0\x01x"[..].into();
    w.log.push(record.to_value());
    w.reload();
    assert_eq!(w.beat(&subscribe("new", &["t"])), Err(E::GroupIdNotFound));

    let mut w = World::new();
    w.beat(&subscribe("new", &["t"])).unwrap();
    assert_eq!(w.join_now(3, &join("")).error_code, 0);
    for request in [other(), join("").with_protocols(protocols(&["sticky"]))] {
        assert_eq!(
            w.join_now(3, &request).error_code,
            E::InconsistentGroupProtocol.code()
        );
    }
}
