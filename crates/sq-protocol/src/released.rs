//! Version 0 of `ClusterAdmin`, whose errors are only sentences.
//!
//! Commands up to version 0.1.3 decide on these sentences, and brokers up to that version send nothing else.
//! They must never change, and no other module may depend on them.

use crate::admin_failure::{Failure, Kind};
use crate::cluster_admin::ClusterAdminResponse;
use crate::mirror::PromotionStep;

const UNKNOWN_COMMAND: &str = "unknown variant";
const NOT_AUTHORIZED: &str = "not authorized";
const STANDALONE: &str = "--bootstrap-cluster";
const NOT_LEADER: &str = "the broker does not lead the partition";
const TOO_FEW_BROKERS: &str = "cannot drain broker";
const COPY_DIFFERS: &str = "the copy differs from the source";

pub(crate) fn write(failure: &Failure) -> ClusterAdminResponse {
    let text = failure.to_string();
    let starting_with = |words: &str| match text.strip_prefix(words) {
        Some(_) => text.clone(),
        None => format!("{words}: {text}"),
    };
    ClusterAdminResponse::of(&match failure.kind {
        Kind::CopyDiffers => Ok(PromotionStep::Failed(starting_with(COPY_DIFFERS))),
        Kind::TooFewBrokers => Err(starting_with(TOO_FEW_BROKERS)),
        Kind::NotLeader => Err(NOT_LEADER.to_owned()),
        _ => Err(text),
    })
}

pub(crate) fn read_error(sentence: String) -> Failure {
    let kind = match &sentence {
        text if text.starts_with(UNKNOWN_COMMAND) => Kind::UnknownCommand,
        text if text.starts_with(NOT_AUTHORIZED) => Kind::NotAuthorized,
        text if text.starts_with(TOO_FEW_BROKERS) => Kind::TooFewBrokers,
        text if text == NOT_LEADER => Kind::NotLeader,
        text if text.contains(STANDALONE) => Kind::Standalone,
        _ => Kind::Other,
    };
    Failure::new(kind, sentence)
}

/// The one failure that version 0 reports as a success.
pub(crate) fn read_success(json: &[u8]) -> Option<Failure> {
    match serde_json::from_slice::<Result<PromotionStep, ()>>(json).ok()? {
        Ok(PromotionStep::Failed(text)) if text.starts_with(COPY_DIFFERS) => {
            Some(Failure::new(Kind::CopyDiffers, text))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(json: &str) -> ClusterAdminResponse {
        crate::cluster_admin::JsonBody(json.to_owned().into())
    }

    #[test]
    fn version_0_keeps_the_released_sentences() {
        for (kind, json) in [
            (Kind::Other, r#"{"Err":"no; see `sq topic undo`"}"#),
            (
                Kind::NotLeader,
                r#"{"Err":"the broker does not lead the partition"}"#,
            ),
            (
                Kind::TooFewBrokers,
                r#"{"Err":"cannot drain broker: no; see `sq topic undo`"}"#,
            ),
            (
                Kind::CopyDiffers,
                r#"{"Ok":{"Failed":"the copy differs from the source: no; see `sq topic undo`"}}"#,
            ),
        ] {
            let failure = Failure::new(kind, "no").suggest("see", "sq topic undo");
            let written = ClusterAdminResponse::failed(&failure, 0);
            assert_eq!(written, response(json));
            assert_eq!(written.failure().unwrap().kind, kind);
        }
    }

    #[test]
    fn released_sentences_are_read() {
        for (sentence, kind) in [
            ("unknown variant `Undo`, expected", Kind::UnknownCommand),
            ("not authorized: requires Alter", Kind::NotAuthorized),
            (
                "the broker is standalone; restart it with --bootstrap-cluster to form a cluster",
                Kind::Standalone,
            ),
            ("cannot drain broker 2: the number", Kind::TooFewBrokers),
            ("the manifest is too old", Kind::Other),
        ] {
            let failure = response(&format!(r#"{{"Err":"{sentence}"}}"#)).failure();
            assert_eq!(failure, Some(Failure::new(kind, sentence)));
        }
        let step = response(r#"{"Ok":{"Failed":"the mirror was paused"}}"#);
        assert_eq!(step.failure(), None);
    }

    #[test]
    fn version_1_carries_the_kind_in_any_wording() {
        for failure in [
            Failure::other(NOT_LEADER),
            Failure::other(UNKNOWN_COMMAND),
            Failure::new(Kind::CopyDiffers, "no").suggest("see", "sq mirror status m"),
            Failure::new(Kind::NotLeader, ""),
        ] {
            let error = ClusterAdminResponse::failed(&failure, 1).result::<()>();
            assert_eq!(Failure::of(&error.unwrap_err()), failure);
        }
        let newer = response(r#"{"Err":{"kind":"new","message":"no","more":1}}"#);
        assert_eq!(newer.failure(), Some(Failure::other("no")));
    }
}
