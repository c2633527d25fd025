//! Declares the commands of `ClusterAdmin`, each with its response, permission and size.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admin::cluster::ClusterAdminResponse;

/// One command, as a type that knows its response.
pub trait Command: Clone {
    /// The enum that has it as a variant on the wire.
    type Set;
    type Response: Serialize + DeserializeOwned;

    fn into_variant(self) -> Self::Set;

    fn reply(response: Self::Response) -> ClusterAdminResponse {
        ClusterAdminResponse::of(&Ok::<_, ()>(response))
    }
}

/// What a user needs for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// The response lists only the topics and groups that the user may describe.
    Nothing,
    DescribeTopic(&'a str),
    DescribeCluster,
    AlterCluster,
    /// What lets a Kafka broker read the whole metadata log.
    ClusterAction,
}

/// How a command's response and work compare with its request. The server may cancel or repeat a large one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    Small,
    Large,
    /// Large, and gathered from several sources.
    LargeInParts,
}

/// Defines an enum for the wire, and a module with a [`Command`] for each of its variants.
///
/// A row is `Variant => Response, permission, size;`. Field types need full paths.
macro_rules! commands {
    (
        pub enum $set:ident, pub mod $module:ident {
            $(
                $(#[$doc:meta])*
                $name:ident
                $({ $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? })?
                $(($value:ident: $inner:ty))?
                => $response:ty, $permission:expr, $size:ident;
            )*
        }
        $(nested { $($group:ident($($part:ty),*);)* })?
    ) => {
        #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
        pub enum $set {
            $($(#[$doc])* $name $({ $($(#[$field_doc])* $field: $type),* })? $(($inner))?,)*
            $($($group($($part),*),)*)?
        }

        pub mod $module {
            $(
                #[derive(Clone, Debug)]
                pub struct $name {
                    $($(pub $field: $type,)*)?
                    $(pub $value: $inner,)?
                }
            )*
        }

        $(impl $crate::admin::command::Command for $module::$name {
            type Set = $set;
            type Response = $response;

            fn into_variant(self) -> $set {
                $set::$name $({ $($field: self.$field),* })? $((self.$value))?
            }
        })*

        impl $set {
            pub fn needs(&self) -> ($crate::admin::command::Permission<'_>, $crate::admin::command::Size) {
                use $crate::admin::command::{Permission::*, Size};
                match self {
                    $(Self::$name $({ $($field),* })? $(($value))? => {
                        $($(let _ = $field;)*)?
                        $(let _ = $value;)?
                        ($permission, Size::$size)
                    })*
                    $($(Self::$group(.., inner) => inner.needs(),)*)?
                }
            }
        }
    };
}

pub(crate) use commands;

#[test]
fn commands_keep_their_json() {
    use crate::admin::cluster::{AdminCommand, admin};
    use crate::admin::mirror::{Named, mirror_command};
    use crate::admin::undo::undo_command;

    fn check(
        command: impl Command<Set: Into<AdminCommand>>,
        json: &str,
        permission: Permission<'_>,
    ) {
        let command: AdminCommand = command.into_variant().into();
        assert_eq!(serde_json::to_string(&command).unwrap(), json);
        assert_eq!(command.needs().0, permission);
    }
    check(admin::Status {}, r#""Status""#, Permission::DescribeCluster);
    check(
        admin::Segments {
            topic: "t".into(),
            partition: None,
        },
        r#"{"Segments":{"topic":"t","partition":null}}"#,
        Permission::DescribeTopic("t"),
    );
    check(
        undo_command::List {
            topic: None,
            waits: true,
        },
        r#"{"Undo":{"List":{"topic":null,"waits":true}}}"#,
        Permission::Nothing,
    );
    check(
        Named("m".into(), mirror_command::Finish { id: 7 }),
        r#"{"Mirror":{"Named":["m",{"Finish":7}]}}"#,
        Permission::AlterCluster,
    );
}
