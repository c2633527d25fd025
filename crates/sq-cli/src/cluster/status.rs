//! The output of `sq cluster status`.

use std::collections::BTreeMap;

use sq_protocol::admin::cluster::{BrokerStatus, ClusterStatus};

use super::{balance, losses, pins};
use crate::output::{Cell, Format, Table};

pub(super) fn status_table(status: &ClusterStatus, format: Format) -> String {
    let summary = match status.controller {
        _ if status.standalone => "standalone".to_owned(),
        Some(id) => format!(
            "controller {id}, term {}",
            Cell::from(status.term).text(format)
        ),
        None => format!("broker {} cannot reach a controller", status.reported_by),
    };
    // Scripts parse the plain output, so it gains nothing.
    let (level, balancing) = match format {
        Format::Terminal => (
            format!(", {}{}", versions(status), feature_level(status)),
            format!(
                "{}\n{}",
                status
                    .brokers
                    .iter()
                    .flat_map(|broker| slowness(broker)
                        .into_iter()
                        .chain(slow_links(broker))
                        .chain(room(broker)))
                    .collect::<String>(),
                balance::tables(status, format)
            ),
        ),
        _ => Default::default(),
    };
    let rows = status.brokers.iter().map(|broker| {
        let role = broker.voter.map(|is_voter| match is_voter {
            _ if status.controller == Some(broker.id) => "controller",
            true => "voter",
            false => "learner",
        });
        [
            broker.id.into(),
            Cell::from(broker.address.as_deref()),
            Cell::from(broker.peer_address.as_deref()),
            Cell::from(broker.rack.as_deref()),
            broker.state.as_str().into(),
            Cell::from(broker.alive.map(|alive| if alive { "yes" } else { "no" })).readable(|_| {
                let slow = broker.slow.then_some("slow");
                broker
                    .stalled
                    .then_some("stalled")
                    .or(slow)
                    .map(str::to_owned)
            }),
            Cell::from(role),
            Cell::from(broker.metadata_lag),
            broker.leaders.into(),
            broker.segments.into(),
        ]
    });
    let header = [
        "id", "address", "peer", "rack", "state", "alive", "role", "lag", "leaders", "segments",
    ];
    format!(
        "cluster {}: {summary}{level}\n{}{balancing}",
        status.cluster_id,
        Table::new(header).with_rows(rows).render(format)
    )
}

/// A line with the evidence against a broker that is slow or returning.
fn slowness(broker: &BrokerStatus) -> Option<String> {
    let (id, slow) = (broker.id, broker.slowness.as_ref()?);
    let [disk, link, others] = [slow.disk_us, slow.link_us, slow.others_us]
        .map(|micros| Cell::micros(micros).text(Format::Terminal));
    let evidence = match &slow.pauses {
        Some(pauses) => format!(
            "its {} paused {} times within a minute, for about {} each",
            pauses.source,
            pauses.count,
            Cell::micros(pauses.typical_us).text(Format::Terminal)
        ),
        None => format!(
            "a sync took {disk} and a round trip {link}, against {others} for both on the others"
        ),
    };
    let left = slow.seconds_left;
    Some(if broker.slow {
        let age = slow.age_seconds;
        format!(
            "broker {id} has been slow for {age} s: {evidence}. It returns after {left} s of good timings\n"
        )
    } else {
        format!(
            "broker {id} was slow: {evidence}. It gets segments again, and leaderships in {left} s\n"
        )
    })
}

/// A line for each slow link to a broker with a higher id.
fn slow_links(broker: &BrokerStatus) -> impl Iterator<Item = String> {
    let links = broker
        .slow_links
        .iter()
        .filter(|link| link.peer > broker.id);
    links.map(|link| {
        let [direct, detour] = [link.round_trip_us, link.detour_us].map(|micros| Cell::micros(micros).text(Format::Terminal));
        format!(
            "the link between brokers {} and {} is slow: a round trip took {direct}, against {detour} \
             by way of a third broker. It is used again after {} s of good timings\n",
            broker.id, link.peer, link.seconds_left
        )
    })
}

/// A line for a broker that is avoided for lack of room.
fn room(broker: &BrokerStatus) -> Option<String> {
    let id = broker.id;
    if broker.nearly_full {
        return Some(format!(
            "broker {id} is nearly full. Brokers with room are preferred until 15% of its disk is free\n"
        ));
    }
    let left = broker.room_wait_seconds?;
    Some(format!(
        "broker {id} was nearly full. It gets leaderships again if its room lasts for another {left} s\n"
    ))
}

/// What needs an operator. It goes to standard error in every format.
pub(super) fn warnings(status: &ClusterStatus) -> Vec<String> {
    let mut warnings = Vec::from_iter(crate::diagnosis::missing_controller(status));
    if let (Some(count @ 1..), Some(lost)) = (status.unavailable_segments, status.lost_segments) {
        warnings.push(format!(
            "{count} segments have no live replica and cannot be read, of which {lost} are lost \
             with decommissioned brokers; see `sq topic segments TOPIC` and the brokers' logs"
        ));
    }
    if let Some(count @ 1..) = status.segments_waiting_for_room {
        let size = Cell::bytes(status.bytes_waiting_for_room).text(Format::Terminal);
        warnings.push(format!(
            "{count} segments ({size}) lack a replica because no disk has room for the copy; add a \
             broker or disk space, or shorten retention"
        ));
    }
    warnings.extend(losses::warnings(status, 3, "`sq topic recover` lists them"));
    warnings.extend(pins::warnings(&status.pinned));
    warnings
}

/// The versions that the brokers have reported. Brokers are named unless all have the same.
fn versions(status: &ClusterStatus) -> String {
    let mut by_version = BTreeMap::<_, Vec<_>>::new();
    for broker in &status.brokers {
        if let Some(version) = &broker.version {
            by_version
                .entry(version)
                .or_default()
                .push(broker.id.to_string());
        }
    }
    let parts = by_version.iter().map(|(version, ids)| {
        if ids.len() == status.brokers.len() {
            format!("version {version}, ")
        } else {
            format!("version {version} (on {}), ", ids.join(", "))
        }
    });
    parts.collect()
}

/// The cluster's level, and the brokers that hold it back.
fn feature_level(status: &ClusterStatus) -> String {
    let newest = status.brokers.iter().map(|b| b.feature_level).max();
    let old = status
        .brokers
        .iter()
        .filter(|b| Some(b.feature_level) < newest);
    let old: Vec<_> = old.map(|broker| broker.id.to_string()).collect();
    let level = status.feature_level;
    if status.upgrade.is_some() {
        format!("feature level {level} (not finalized; see `sq upgrade`)")
    } else if old.is_empty() {
        format!("feature level {level}")
    } else {
        format!("feature level {level} (not upgraded: {})", old.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// What a broker of version 0.1.0 answers.
    fn old_answer() -> serde_json::Value {
        json!({
            "cluster_id": "c", "standalone": false, "reported_by": 1, "controller": 1, "term": 2,
            "brokers": [{
                "id": 1, "address": "a:1", "peer_address": "a:2", "rack": null, "state": "active",
                "alive": true, "voter": true, "metadata_lag": 0, "leaders": 3, "segments": 4,
            }],
        })
    }

    fn new_answer() -> ClusterStatus {
        let mut answer = old_answer();
        answer["balancing_paused"] = true.into();
        answer["moves"] = json!([{
            "topic": "t", "partition": 0, "segment": "ab", "copied_bytes": 2048, "from": 2,
            "to": 1, "reason": "drain",
        }]);
        for (field, bytes) in [
            ("stored_bytes", 1024),
            ("disk_free_bytes", 3072),
            ("disk_total_bytes", 8192),
            ("write_bytes_per_second", 100),
        ] {
            answer["brokers"][0][field] = bytes.into();
        }
        serde_json::from_value(answer).unwrap()
    }

    fn words(text: &str) -> Vec<String> {
        let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        text.lines().map(line).collect()
    }

    #[test]
    fn only_a_terminal_shows_disks_and_moves() {
        let old = serde_json::from_value(old_answer()).unwrap();
        assert_eq!(
            status_table(&new_answer(), Format::Plain),
            status_table(&old, Format::Plain)
        );
        assert_eq!(status_table(&old, Format::Plain).lines().count(), 3);
        let shown = words(&status_table(&new_answer(), Format::Terminal));
        assert_eq!(shown[4], "balancing is paused");
        assert_eq!(shown[6], "1 1.0 KiB 3.0 KiB 8.0 KiB 25 100 B");
        assert_eq!(shown[9], "t 0 ab 2.0 KiB 2 1 drain");
    }

    #[test]
    fn only_a_terminal_shows_the_versions() {
        let mut status = new_answer();
        status.brokers[0].version = Some("0.1.4".into());
        assert!(status_table(&status, Format::Terminal).contains(", version 0.1.4, feature"));
        status.brokers.extend(new_answer().brokers);
        assert!(status_table(&status, Format::Terminal).contains(", version 0.1.4 (on 1), "));
        assert!(!status_table(&status, Format::Plain).contains("0.1.4"));
    }

    #[test]
    fn only_a_terminal_names_a_slow_broker_and_the_evidence() {
        let mut status = new_answer();
        let slowness = json!({
            "stage": "slow", "disk_us": 302_000, "link_us": 900, "others_us": 3000,
            "age_seconds": 12, "seconds_left": 30,
        });
        status.brokers[0].slow = true;
        status.brokers[0].slowness = serde_json::from_value(slowness).unwrap();
        assert_eq!(
            status_table(&status, Format::Plain),
            status_table(&new_answer(), Format::Plain)
        );
        let shown = words(&status_table(&status, Format::Terminal));
        assert!(shown[2].contains("active slow controller"), "{shown:?}");
        assert!(
            shown[3].starts_with("broker 1 has been slow for 12 s: a sync took 302"),
            "{shown:?}"
        );
    }

    #[test]
    fn a_terminal_explains_pauses_slow_links_and_a_wait_for_room() {
        let mut status = new_answer();
        let slowness = json!({
            "stage": "slow", "disk_us": 0, "link_us": 0, "others_us": 0, "age_seconds": 1,
            "seconds_left": 30, "pauses": {"source": "disk", "count": 6, "typical_us": 700_000},
        });
        let links =
            json!([{"peer": 2, "round_trip_us": 90_000, "detour_us": 1, "seconds_left": 9}]);
        status.brokers[0].slowness = serde_json::from_value(slowness).unwrap();
        status.brokers[0].slow_links = serde_json::from_value(links).unwrap();
        status.brokers[0].room_wait_seconds = Some(25);
        let shown = status_table(&status, Format::Terminal);
        for part in [
            "its disk paused 6 times within a minute, for about 700",
            "brokers 1 and 2 is slow: a round trip took 90",
            "room lasts for another 25 s",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn losses_are_named_newest_first() {
        let mut status = new_answer();
        let losses = ["a", "hidden", "b", "c", "d"].map(|topic| {
            json!({"topic": topic, "partition": 2, "offsets": {"start": 5, "end": 9}, "time_ms": 0})
        });
        status.possible_losses = serde_json::from_value(json!(losses)).unwrap();
        status.possible_loss_count = losses.len();
        status.hide_topics(|name| name != "hidden");
        let shown = warnings(&status);
        assert!(shown[1].starts_with("b/2 skipped offsets 5..9 at 1970-01-01T"));
        assert!(shown[3].starts_with("other ranges that may be lost: 2; "));
    }

    #[test]
    fn a_lack_of_room_is_a_warning() {
        let mut status = new_answer();
        assert_eq!(warnings(&status), [""; 0]);
        (
            status.segments_waiting_for_room,
            status.bytes_waiting_for_room,
        ) = (Some(7), Some(2048));
        assert!(warnings(&status)[0].starts_with("7 segments (2.0 KiB) lack a replica"));
    }

    #[test]
    fn a_move_of_a_hidden_topic_is_shown_without_its_partition() {
        let mut status = new_answer();
        for (visible, line) in [
            ("t", "t 0 ab 2048 2 1 drain"),
            ("u", "- - ab 2048 2 1 drain"),
        ] {
            status.hide_topics(|name| name == visible);
            assert_eq!(words(&balance::tables(&status, Format::Plain))[5], line);
        }
    }

    #[test]
    fn balance_tables_have_one_word_in_each_column() {
        assert_eq!(
            words(&balance::tables(&new_answer(), Format::Plain)),
            [
                "balancing is paused",
                "ID STORED DISK-FREE DISK-TOTAL USED-PERCENT WRITE-BYTES-PER-SECOND",
                "1 1024 3072 8192 25 100",
                "",
                "TOPIC PARTITION SEGMENT COPIED FROM TO REASON",
                "t 0 ab 2048 2 1 drain",
            ]
        );
        let old = serde_json::from_value(old_answer()).unwrap();
        let shown = words(&balance::tables(&old, Format::Plain));
        assert_eq!(shown[0], "balancing is unavailable");
        assert_eq!(shown[2], "1 - - - - -");
    }
}
