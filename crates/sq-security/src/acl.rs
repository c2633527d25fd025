//! Kafka's ACL model: operations, resources and the rule that decides a request.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

pub use ipnet::IpNet;
use sq_meta::{AccessControl, Acl};

/// The name of the only cluster resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// Matches every resource name or host.
pub const WILDCARD: &str = "*";
/// Limit on the ACLs of a cluster, and on its credentials.
pub const MAX_ENTRIES: usize = 200_000;
const ANY_PRINCIPAL: &str = "User:*";

/// Kafka's codes for pattern and permission types. `ANY` and `MATCH` occur only in filters.
pub mod code {
    pub const ANY: i8 = 1;
    pub const MATCH: i8 = 2;
    pub const LITERAL: i8 = 3;
    pub const PREFIXED: i8 = 4;
    pub const DENY: i8 = 2;
    pub const ALLOW: i8 = 3;
}

/// The discriminant is Kafka's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[repr(i8)]
pub enum Operation {
    All = 2,
    Read,
    Write,
    Create,
    Delete,
    Alter,
    Describe,
    #[value(alias = "ClusterAction", alias = "cluster_action")]
    ClusterAction,
    #[value(alias = "DescribeConfigs", alias = "describe_configs")]
    DescribeConfigs,
    #[value(alias = "AlterConfigs", alias = "alter_configs")]
    AlterConfigs,
    #[value(alias = "IdempotentWrite", alias = "idempotent_write")]
    IdempotentWrite,
}

impl Operation {
    /// Whether an ACL speaks of this operation. Only allowing an operation implies another.
    fn is_covered_by(self, acl: &Acl) -> bool {
        let implied_by: &[Self] = match self {
            Self::Describe if acl.allows => &[Self::Read, Self::Write, Self::Delete, Self::Alter],
            Self::DescribeConfigs if acl.allows => &[Self::AlterConfigs],
            _ => &[],
        };
        [self, Self::All]
            .iter()
            .chain(implied_by)
            .any(|operation| *operation as i8 == acl.operation)
    }
}

/// The discriminant is Kafka's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[repr(i8)]
pub enum ResourceType {
    Topic = 2,
    Group,
    Cluster,
    TransactionalId,
}

impl ResourceType {
    /// The kind of its resources in the audit log.
    pub fn audit_name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Group => "group",
            Self::Cluster => "cluster",
            Self::TransactionalId => "transactional-id",
        }
    }

    /// The operations that apply to this kind of resource.
    pub fn operations(self) -> &'static [Operation] {
        use Operation::{
            Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
            IdempotentWrite, Read, Write,
        };
        match self {
            Self::Topic => &[
                Read,
                Write,
                Create,
                Delete,
                Alter,
                Describe,
                DescribeConfigs,
                AlterConfigs,
            ],
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[
                Create,
                Alter,
                Describe,
                ClusterAction,
                DescribeConfigs,
                AlterConfigs,
                IdempotentWrite,
            ],
            Self::TransactionalId => &[Write, Describe],
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    Topic(&'a str),
    Group(&'a str),
    Cluster,
    TransactionalId(&'a str),
}

impl<'a> Resource<'a> {
    pub fn type_and_name(self) -> (ResourceType, &'a str) {
        match self {
            Self::Topic(name) => (ResourceType::Topic, name),
            Self::Group(name) => (ResourceType::Group, name),
            Self::Cluster => (ResourceType::Cluster, CLUSTER_NAME),
            Self::TransactionalId(name) => (ResourceType::TransactionalId, name),
        }
    }
}

/// Whom a decision is about.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub principal: &'a str,
    /// The address that it connects from.
    pub host: IpAddr,
    /// Further principals whose ACLs apply, such as `Group:payments`.
    pub groups: &'a [String],
}

impl<'a> Subject<'a> {
    /// A user without groups.
    pub fn user(principal: &'a str, host: IpAddr) -> Self {
        Self {
            principal,
            host,
            groups: &[],
        }
    }

    fn principals(self) -> impl Iterator<Item = &'a str> {
        let groups = self.groups.iter().map(String::as_str);
        [self.principal, ANY_PRINCIPAL].into_iter().chain(groups)
    }
}

/// The ACLs and super users at one moment.
#[derive(Clone, Debug)]
pub struct Policy {
    pub(super) access: Arc<AccessControl>,
    pub(super) super_users: Arc<BTreeSet<String>>,
}

impl Policy {
    pub fn version(&self) -> sq_meta::AclVersion {
        self.access.acl_version()
    }

    pub fn is_super_user(&self, principal: &str) -> bool {
        self.super_users.contains(principal)
    }

    /// The ranges that a principal's ACLs name. It has the same permissions at all other addresses.
    pub fn named_hosts(&self, principal: &str) -> BTreeSet<IpNet> {
        let acls = [principal, ANY_PRINCIPAL].map(|principal| self.access.acls_of(principal));
        let named = acls
            .into_iter()
            .flatten()
            .filter(|acl| acl.host != WILDCARD);
        named.filter_map(|acl| host_range(&acl.host).ok()).collect()
    }

    /// Super users may do anything. Others need an ACL that allows, and none that denies.
    pub fn allows(
        &self,
        subject: Subject<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        let verdicts = self
            .matching(subject, operation, resource)
            .map(|acl| acl.allows);
        self.is_super_user(subject.principal) || verdicts.min() == Some(true)
    }

    /// Whether the operation is allowed on some topic name, even one that does not exist.
    pub fn allows_any_topic(&self, subject: Subject<'_>, operation: Operation) -> bool {
        let acls = subject
            .principals()
            .flat_map(|one| self.access.acls_of(one));
        let mut grants = acls
            .filter(|acl| acl.allows && applies(acl, subject.host, operation, ResourceType::Topic));
        self.is_super_user(subject.principal)
            || grants.any(|grant| {
                // Denying one literal name leaves the rest of a prefix.
                let overrides = |acl: &Acl| {
                    !acl.allows && (!grant.is_prefix || acl.is_prefix || acl.name == WILDCARD)
                };
                !self
                    .matching(subject, operation, Resource::Topic(&grant.name))
                    .any(overrides)
            })
    }

    /// Whether a topic that shows all groups' offsets is granted by its name, or else shows nothing that is hidden
    /// otherwise. A wildcard on topics was not written with that topic in mind.
    pub fn allows_all_offsets(&self, subject: Subject<'_>, topic: &str) -> bool {
        let describes_all = |resource: Resource<'_>| {
            let (kind, describe) = (resource.type_and_name().0, Operation::Describe);
            let acls = subject
                .principals()
                .flat_map(|one| self.access.acls_of(one));
            let mut denials = acls.filter(|acl| !acl.allows);
            let mut grants = self.matching(subject, describe, resource);
            grants.any(|acl| !acl.is_prefix)
                && !denials.any(|acl| applies(acl, subject.host, describe, kind))
        };
        let mut grants = self.matching(subject, Operation::Read, Resource::Topic(topic));
        self.is_super_user(subject.principal)
            || grants.any(|acl| acl.allows && acl.name == topic)
            || describes_all(Resource::Group(WILDCARD)) && describes_all(Resource::Topic(WILDCARD))
    }

    fn matching<'a>(
        &'a self,
        subject: Subject<'a>,
        operation: Operation,
        resource: Resource<'a>,
    ) -> impl Iterator<Item = &'a Acl> {
        let (resource_type, name) = resource.type_and_name();
        let acls = subject.principals().flat_map(move |principal| {
            let wildcards = self
                .access
                .acls_covering(principal, WILDCARD)
                .filter(|acl| !acl.is_prefix);
            self.access.acls_covering(principal, name).chain(wildcards)
        });
        acls.filter(move |acl| applies(acl, subject.host, operation, resource_type))
    }
}

/// The addresses of an ACL's host: one address, or a CIDR range (KIP-1276).
pub fn host_range(host: &str) -> Result<IpNet, &'static str> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(address.to_canonical().into());
    }
    match host.parse() {
        // A client with a mapped address counts as IPv4, so this would never match.
        Ok(IpNet::V6(range)) if range.addr().to_ipv4_mapped().is_some() => {
            Err("write a range of IPv4-mapped addresses as an IPv4 range, such as 192.0.2.0/24")
        }
        Ok(range) => Ok(range.trunc()),
        Err(_) => Err("the host must be an IP address, a CIDR range such as 192.0.2.0/24, or *"),
    }
}

fn applies(acl: &Acl, host: IpAddr, operation: Operation, resource_type: ResourceType) -> bool {
    let has_host = |range: IpNet| range.contains(&host.to_canonical());
    acl.resource_type == resource_type as i8
        && operation.is_covered_by(acl)
        && (acl.host == WILDCARD || host_range(&acl.host).is_ok_and(has_host))
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::ValueEnum;
    use sq_meta::AccessChange;

    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    /// Parses topic ACLs such as `allow u read name..`, with an optional host. `..` marks a prefix.
    pub(crate) fn policy(acls: &str) -> Policy {
        let mut access = AccessControl::default();
        for acl in acls.split_terminator("; ") {
            let words: Vec<_> = acl.split(' ').chain([WILDCARD]).collect();
            access.apply(&AccessChange::AddAcl(Acl {
                allows: words[0] == "allow",
                principal: sq_config::acl_principal(words[1]),
                operation: Operation::from_str(words[2], false).unwrap() as i8,
                name: words[3].trim_end_matches("..").into(),
                is_prefix: words[3].ends_with(".."),
                host: words[4].into(),
                resource_type: ResourceType::Topic as i8,
            }));
        }
        Policy {
            access: Arc::new(access),
            super_users: Arc::new(["User:root".into()].into()),
        }
    }

    #[test]
    fn the_offsets_view_shows_nothing_that_is_hidden_otherwise() {
        for (topics, groups, expected) in [
            ("allow u read view", "", true),
            ("allow u read *", "allow * describe *", true),
            ("allow u all *; allow u read vi..", "allow u all own", false),
            (
                "allow u read *; allow u describe view",
                "allow u all *..",
                false,
            ),
            ("allow u read vi..", "allow u describe *", false),
            ("allow u read *", "allow u all *; deny * all other", false),
            ("allow u read *; deny u all other", "allow u all *", false),
        ] {
            let (mut all, groups) = (policy(topics), policy(groups).access);
            for acl in groups.acls_of("User:u").chain(groups.acls_of("User:*")) {
                let resource_type = ResourceType::Group as i8;
                let acl = Acl {
                    resource_type,
                    ..acl.clone()
                };
                Arc::make_mut(&mut all.access).apply(&AccessChange::AddAcl(acl));
            }
            let allows = |user| all.allows_all_offsets(Subject::user(user, HOST), "view");
            assert_eq!(
                (allows("User:u"), allows("User:root")),
                (expected, true),
                "{topics}"
            );
        }
    }

    #[test]
    fn decisions_follow_kafkas_rules() {
        for (acls, expected) in [
            ("", "[]"),
            ("allow u read abc", "[Read, Describe]"),
            (
                "allow u alter-configs ab..",
                "[DescribeConfigs, AlterConfigs]",
            ),
            ("allow * create *", "[Create]"),
            (
                "allow u read ab; allow u read abcd..; allow v read abc; allow u read *..",
                "[]",
            ),
            ("allow u read abc; deny * read a..", "[Describe]"),
            ("allow u write abc; deny u describe *", "[Write]"),
            ("allow u all abc; deny u all abc..", "[]"),
            (
                "allow u create abc ::ffff:127.0.0.1; deny u all * 127.0.0.2",
                "[Create]",
            ),
            ("allow u all abc 127.0.0.2", "[]"),
        ] {
            let (policy, topic) = (policy(acls), Resource::Topic("abc"));
            let operations = ResourceType::Topic.operations().iter();
            let allowed: Vec<_> = operations
                .filter(|o| policy.allows(Subject::user("User:u", HOST), **o, topic))
                .collect();
            assert_eq!(format!("{allowed:?}"), expected, "{acls}");
            assert!(policy.allows(Subject::user("User:root", HOST), Operation::Read, topic));
            assert!(!policy.allows(
                Subject::user("User:u", HOST),
                Operation::Read,
                Resource::Group("abc")
            ));
        }
    }

    #[test]
    fn a_group_allows_and_denies_like_a_user() {
        let groups = ["Group:g".to_owned(), "Group:root".to_owned()];
        let member = Subject {
            groups: &groups,
            ..Subject::user("User:u", HOST)
        };
        for (acls, expected) in [
            ("allow Group:g read a", true),
            ("allow Group:other read a; allow g read a", false),
            ("allow u read a; deny Group:g read *", false),
            ("allow Group:g read a; deny u read a", false),
        ] {
            let policy = policy(acls);
            let one = policy.allows(member, Operation::Read, Resource::Topic("a"));
            let any = policy.allows_any_topic(member, Operation::Read);
            assert_eq!([one, any], [expected; 2], "{acls}");
        }
    }

    #[test]
    fn a_range_allows_and_denies_exactly_its_addresses() {
        for (range, inside, outside) in [
            (
                "10.1.0.0/16",
                "10.1.0.0 10.1.255.255 ::ffff:10.1.2.3",
                "10.0.255.255 10.2.0.0 ::10.1.2.3",
            ),
            ("10.1.2.3/31", "10.1.2.2 10.1.2.3", "10.1.2.1 10.1.2.4"),
            ("10.1.2.3/32", "10.1.2.3", "10.1.2.2"),
            ("0.0.0.0/0", "255.255.255.255 ::ffff:10.1.2.3", "::1"),
            (
                "2001:DB8::/33",
                "2001:db8:: 2001:db8:7fff::1",
                "2001:db8:8000:: 32.1.13.184",
            ),
            ("0:0:0:0:0:0:0:1/128", "::1", "::2 0.0.0.1"),
            ("::/0", "::1 ffff::", "10.1.2.3 ::ffff:10.1.2.3"),
        ] {
            let allowing = policy(&format!("allow u read a {range}"));
            let denying = policy(&format!("allow u read a; deny * all * {range}"));
            for host in inside.split(' ').chain(outside.split(' ')) {
                let subject = Subject::user("User:u", host.parse().unwrap());
                let is_inside = inside.split(' ').any(|listed| listed == host);
                for (policy, expected) in [(&allowing, is_inside), (&denying, !is_inside)] {
                    let one = policy.allows(subject, Operation::Read, Resource::Topic("a"));
                    let any = policy.allows_any_topic(subject, Operation::Read);
                    assert_eq!([one, any], [expected; 2], "{host} in {range}");
                }
            }
        }
    }

    #[test]
    fn a_range_that_could_not_match_is_refused() {
        for host in [
            "10.0.0.0/33",
            "::/129",
            "10.0.0.0/",
            "/8",
            "10/8",
            "10.0.0.0/-1",
            "10.0.0.0/8/8",
            "*/0",
        ] {
            assert!(host_range(host).unwrap_err().contains("CIDR"), "{host}");
        }
        let mapped = host_range("::ffff:10.0.0.0/104").unwrap_err();
        assert!(mapped.contains("as an IPv4 range"));
    }

    #[test]
    fn named_hosts_include_those_of_any_principal() {
        let policy = policy(
            "allow u read a; allow u read a ::ffff:127.0.0.1; deny * read a ::1/64; deny v read a ::2",
        );
        let expected = [IpNet::from(HOST), "::/64".parse().unwrap()];
        assert_eq!(policy.named_hosts("User:u"), expected.into());
    }

    #[test]
    fn a_grant_counts_for_any_topic_unless_a_denial_covers_it() {
        for (acls, expected) in [
            ("allow u read a", false),
            ("allow * all a", true),
            ("allow u write a; deny u write a", false),
            ("allow u write a..; deny u write a", true),
            ("allow u write ab..; deny u write a..", false),
            ("allow u write *; deny u write a..", true),
            ("allow u write a..; deny * all *", false),
        ] {
            assert_eq!(
                policy(acls).allows_any_topic(Subject::user("User:u", HOST), Operation::Write),
                expected,
                "{acls}"
            );
        }
    }
}
