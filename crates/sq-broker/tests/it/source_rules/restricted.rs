//! Calls that only some modules may make. No type can limit them.

/// Where a call may appear, by the start of its path below `crates/`.
enum Allowed {
    OnlyIn(&'static [&'static str]),
    NotIn(&'static [&'static str]),
}

struct Restriction {
    /// Without white space.
    calls: &'static [&'static str],
    allowed: Allowed,
    reason: &'static str,
}

const RESTRICTIONS: [Restriction; 6] = [
    Restriction {
        calls: &[".try_readable(", ".wait_readable("],
        allowed: Allowed::NotIn(&["sq-broker/src/compaction/", "sq-broker/src/tiering/"]),
        reason: "it hides records that can return; use try_stored",
    },
    Restriction {
        calls: &[
            "topics.readable(",
            "current.readable(",
            "current().readable(",
            ".readable_by_id(",
        ],
        allowed: Allowed::OnlyIn(&[
            "sq-broker/src/coordinator/host.rs",
            "sq-broker/src/handlers/authorize/",
            "sq-broker/src/handlers/describe_",
            "sq-broker/src/handlers/fetch/",
            "sq-broker/src/handlers/leader_hints.rs",
            "sq-broker/src/handlers/list_offsets.rs",
            "sq-broker/src/handlers/metadata.rs",
            "sq-broker/src/handlers/offset_for_leader_epoch.rs",
            "sq-broker/src/handlers/share/exchange.rs",
            "sq-broker/src/handlers/topic_ids.rs",
        ]),
        reason: "it also finds the group state log, which must be translated and never written; use by_name or by_id",
    },
    Restriction {
        calls: &[".delete_records("],
        allowed: Allowed::OnlyIn(&[
            "sq-partition/src/partition/deletion/hide.rs",
            "sq-partition/src/partition/handle.rs",
            "sq-broker/src/coordinator/host.rs",
            "sq-broker/src/undo/task.rs",
        ]),
        reason: "it cannot be undone; use hide_records",
    },
    Restriction {
        calls: &[
            "meta.state()",
            "metadata.state()",
            "metadata().state()",
            "cluster.state()",
        ],
        allowed: Allowed::NotIn(&[
            "sq-partition/",
            "sq-replication/",
            "sq-broker/",
            "sq-mirror/",
        ]),
        reason: "Clippy cannot see it held across an await; use applied",
    },
    Restriction {
        calls: &["Connection::open(", "connect_to_any(", "ClusterClient::"],
        allowed: Allowed::NotIn(&["sq-mirror/src/!source.rs"]),
        reason: "its errors may quote provided values, which source.rs hides",
    },
    Restriction {
        calls: &["object_store::Error", "object_store::Result"],
        allowed: Allowed::OnlyIn(&[
            "sq-remote/src/store/error.rs",
            "sq-remote/src/store/cloud/http.rs",
        ]),
        reason: "it may show a session token; use StoreError",
    },
];

/// `folder!file` stands for a folder without that file.
fn is_below(path: &str, place: &str) -> bool {
    let (folder, exception) = place.split_once('!').unwrap_or((place, ""));
    path.strip_prefix(folder)
        .is_some_and(|rest| exception.is_empty() || rest != exception)
}

/// `code` is the file's product code, without white space.
pub(super) fn violations(path: &str, code: &str) -> Vec<String> {
    let is_in = |places: &[&str]| places.iter().any(|place| is_below(path, place));
    let mut found = Vec::new();
    for Restriction {
        calls,
        allowed,
        reason,
    } in &RESTRICTIONS
    {
        let is_allowed = match allowed {
            Allowed::OnlyIn(places) => is_in(places),
            Allowed::NotIn(places) => !is_in(places),
        };
        let made = calls
            .iter()
            .filter(|call| !is_allowed && code.contains(*call));
        found.extend(made.map(|call| format!("{path} may not use {call}: {reason}")));
    }
    found
}

#[test]
fn a_restricted_call_is_found_only_outside_its_modules() {
    for (call, allowed, refused) in [
        (
            "p.try_readable()",
            "sq-broker/src/mirror.rs",
            "sq-broker/src/tiering/upload.rs",
        ),
        (
            "topics.readable(name)",
            "sq-broker/src/handlers/metadata.rs",
            "sq-broker/src/handlers/produce/mod.rs",
        ),
        (
            "p.delete_records(to)",
            "sq-broker/src/undo/task.rs",
            "sq-broker/src/undo/purge.rs",
        ),
        (
            "Connection::open(a)",
            "sq-mirror/src/source.rs",
            "sq-mirror/src/admin.rs",
        ),
    ] {
        assert_eq!(violations(allowed, call), [""; 0]);
        assert_eq!(violations(refused, call).len(), 1);
    }
}
