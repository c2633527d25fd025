//! Makes a command that a message suggests reach the same cluster, with the same login.
//!
//! Many of those messages come from the broker, which does not know the user's flags.

/// The commands that take connection flags. `consume`, `produce` and `restore` may be meant for
/// another cluster or for none, so their messages add the flags themselves.
const CLIENT_COMMANDS: [&str; 19] = [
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
    "sq undo",
    "sq upgrade",
];

/// Adds the flags to each command in backticks.
pub(crate) fn with_flags(message: &str, flags: &str) -> String {
    add_to_all(message, flags, &CLIENT_COMMANDS)
}

/// Like [`with_flags`], for a message whose commands are all meant for this cluster.
pub(crate) fn with_flags_on_all(message: &str, flags: &str) -> String {
    add_to_all(message, flags, &["sq "])
}

fn add_to_all(message: &str, flags: &str, names: &[&str]) -> String {
    let mut parts = message.split('`').peekable();
    let mut text = parts.next().unwrap_or_default().to_owned();
    while let Some(part) = parts.next() {
        let is_suggested = parts.peek().is_some() && !is_preview(part);
        text.push('`');
        text += &if is_suggested {
            add_to_one(part, flags, names)
        } else {
            part.to_owned()
        };
    }
    text
}

pub(crate) fn add_flags(command: &str, flags: &str) -> String {
    add_to_one(command, flags, &CLIENT_COMMANDS)
}

fn add_to_one(command: &str, flags: &str, names: &[&str]) -> String {
    let (options, operands) = command.split_at(command.find(" -- ").unwrap_or(command.len()));
    [
        options,
        if lacks(options, flags, names) {
            flags
        } else {
            ""
        },
        operands,
    ]
    .concat()
}

/// A promotion without options only names what an application waits for, whose login could not run it.
fn is_preview(command: &str) -> bool {
    let name = command.strip_prefix("sq mirror promote ");
    name.is_some_and(|name| !name.contains(' '))
}

fn lacks(command: &str, flags: &str, names: &[&str]) -> bool {
    let connections = [flags, " --bootstrap ", " --profile "];
    names.iter().any(|name| command.starts_with(name))
        && !connections.iter().any(|text| command.contains(text))
}

#[test]
fn only_suggested_client_commands_get_the_flags_and_only_once() {
    const FLAGS: &str = " --tls-ca ca.pem";
    for template in [
        "see `sq cluster status@`, then `sq topic unpin@ -- -t`",
        "run `sq upgrade finalize --yes@`",
        "a stray ` before `sq mirror list@`",
        "`sq cluster recover-quorum` or `sq config check` or `ulimit -n`",
        "until `sq mirror promote m` has finished, or run `sq mirror promote m --force@`",
        "`sq backup --bootstrap other:1`",
        "sq topic list, and an unclosed `sq topic list",
    ] {
        let [bare, full] = ["", FLAGS].map(|flags| template.replace('@', flags));
        assert_eq!(with_flags(&bare, FLAGS), full);
        assert_eq!(with_flags(&full, FLAGS), full);
        assert_eq!(with_flags(&bare, ""), bare);
    }
}
