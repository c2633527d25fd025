//! What ACLs, which know a topic only by its name, mean for records that get another name.

use std::collections::BTreeSet;

use sq_meta::{AccessControl, Acl};

use crate::acl::{Operation, ResourceType, WILDCARD};

/// The ACLs that allow or deny something on a topic, each rewritten as a literal one for the name `to`.
fn rules(access: &AccessControl, allows: bool, topic: &str, to: &str) -> BTreeSet<Acl> {
    let covers = |acl: &Acl| {
        if acl.is_prefix {
            topic.starts_with(&acl.name)
        } else {
            acl.name == topic || acl.name == WILDCARD
        }
    };
    let on_topics = access
        .acls()
        .filter(|acl| acl.resource_type == ResourceType::Topic as i8 && acl.allows == allows);
    let literal = on_topics.filter(|acl| covers(acl)).map(|acl| Acl {
        name: to.to_owned(),
        is_prefix: false,
        ..acl.clone()
    });
    literal.collect()
}

/// Those of `rules` that `others` do not imply.
fn beyond(mut rules: BTreeSet<Acl>, others: &BTreeSet<Acl>) -> BTreeSet<Acl> {
    rules.retain(|acl| {
        let for_all = Acl {
            operation: Operation::All as i8,
            ..acl.clone()
        };
        !others.contains(acl) && !others.contains(&for_all)
    });
    rules
}

/// The ACLs to add, so that the topic name `new` denies all that `old` does.
pub fn missing_denials(access: &AccessControl, old: &str, new: &str) -> BTreeSet<Acl> {
    let [before, after] = [old, new].map(|topic| rules(access, false, topic, new));
    beyond(before, &after)
}

/// Whether an ACL allows something on the topic name `new`, and none allows the same on `old`.
pub fn allows_more(access: &AccessControl, old: &str, new: &str) -> bool {
    let [before, after] = [old, new].map(|topic| rules(access, true, topic, new));
    !beyond(after, &before).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::tests::policy;

    #[test]
    fn a_new_name_gets_the_denials_that_it_lacks() {
        for (acls, new, added) in [
            ("deny u all pay", "pay-new", "deny u all pay-new"),
            ("deny u read pa..", "pay-new", ""),
            ("deny * read pa.. ::1", "old", "deny * read old ::1"),
            ("deny u read *; deny v read other", "old", ""),
            ("deny u read pay; deny u all o..", "old", ""),
            ("deny u all pay; deny u read old", "old", "deny u all old"),
            ("deny u read pay; deny v read old", "old", "deny u read old"),
            ("allow u read pay", "old", ""),
        ] {
            let missing = missing_denials(&policy(acls).access, "pay", new);
            assert!(missing.iter().eq(policy(added).access.acls()), "{acls}");
        }
    }

    #[test]
    fn only_a_grant_that_the_old_name_lacks_allows_more() {
        for (acls, expected) in [
            ("allow u read pay-..", true),
            ("allow u read pay-new; allow v read pay", true),
            ("allow u read pay-..; allow u all pay", false),
            ("allow u read pa..; allow v read *; allow w read pay", false),
        ] {
            let access = policy(acls).access;
            assert_eq!(allows_more(&access, "pay", "pay-new"), expected, "{acls}");
        }
    }
}
