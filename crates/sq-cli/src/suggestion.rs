//! Makes a command that a message suggests reach the same cluster, with the same login.
//!
//! Many of those messages come from the broker, which does not know the user's flags.

use std::sync::{Mutex, PoisonError};

/// The commands that take connection flags. `consume`, `produce` and `restore` may be meant for
/// another cluster or for none, so their messages add the flags themselves.
const CLIENT_COMMANDS: [&str; 17] = [
    "sq acl",
    "sq backup",
    "sq cluster balance",
    "sq cluster decommission",
    "sq cluster drain",
    "sq cluster resize",
    "sq cluster safe-to-stop",
    "sq cluster status",
    "sq config list",
    "sq config set",
    "sq config unset",
    "sq group",
    "sq mirror",
    "sq quota",
    "sq roll",
    "sq topic",
    "sq transaction",
];

/// The flags of the process's last connection, each after a space.
static FLAGS: Mutex<String> = Mutex::new(String::new());

pub(crate) fn set_flags(flags: String) {
    *FLAGS.lock().unwrap_or_else(PoisonError::into_inner) = flags;
}

/// Adds the connection flags to each command in backticks.
pub(crate) fn complete(message: &str) -> String {
    let flags = FLAGS.lock().unwrap_or_else(PoisonError::into_inner);
    with_flags(message, &flags)
}

fn with_flags(message: &str, flags: &str) -> String {
    let mut parts = message.split('`').peekable();
    let mut text = parts.next().unwrap_or_default().to_owned();
    while let Some(part) = parts.next() {
        // Some messages only say that they hold until a command has finished.
        let is_suggested = parts
            .peek()
            .is_some_and(|rest| !rest.starts_with(" has finished"));
        let (options, operands) = part.split_at(part.find(" -- ").unwrap_or(part.len()));
        let is_missing = is_suggested && lacks(options, flags);
        text.extend(["`", options, if is_missing { flags } else { "" }, operands]);
    }
    text
}

fn lacks(command: &str, flags: &str) -> bool {
    let connections = [flags, " --bootstrap ", " --profile "];
    CLIENT_COMMANDS.iter().any(|name| command.starts_with(name))
        && !connections.iter().any(|text| command.contains(text))
}

#[test]
fn only_suggested_client_commands_get_the_flags_and_only_once() {
    const FLAGS: &str = " --tls-ca ca.pem";
    for template in [
        "see `sq cluster status@`, then `sq topic unpin@ -- -t`",
        "a stray ` before `sq mirror list@`",
        "`sq cluster recover-quorum` or `sq config check` or `ulimit -n`",
        "until `sq mirror promote m` has finished",
        "`sq backup --bootstrap other:1`",
        "sq topic list, and an unclosed `sq topic list",
    ] {
        let [bare, full] = ["", FLAGS].map(|flags| template.replace('@', flags));
        assert_eq!(with_flags(&bare, FLAGS), full);
        assert_eq!(with_flags(&full, FLAGS), full);
        assert_eq!(with_flags(&bare, ""), bare);
    }
}
