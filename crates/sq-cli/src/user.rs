//! `sq user`: SASL users and their passwords.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use kafka_protocol::ResponseError::ResourceNotFound;
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::describe_user_scram_credentials_response::DescribeUserScramCredentialsResult;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest,
};
use sq_security::Mechanism;
use sq_security::sasl::scram::{DEFAULT_ITERATIONS, SALT_BYTES, ScramHash};
use sq_security::sasl::{MAX_PASSWORD_BYTES, password_from_file, secure_random};

use super::cluster_client::{Broker, ClusterClient, Route, check, first, text};
use super::output::{Format, FormatFlag, Table};

/// The arguments of `sq user`.
#[derive(Debug, Args)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create a user, or replace its password.
    #[command(aliases = ["create", "passwd"])]
    Add {
        /// The user name. Its principal is User:NAME.
        name: String,
        /// A file with the new password [default: a prompt, or standard input].
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// PBKDF2 iterations.
        #[arg(long, value_name = "N", default_value_t = DEFAULT_ITERATIONS,
            value_parser = clap::value_parser!(u32).range(4_096..=16_384))]
        iterations: u32,
        /// Leave the password of an existing user as it is.
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        broker: Broker,
    },
    /// List the stored users and their mechanisms.
    List {
        #[command(flatten)]
        format: FormatFlag,
        #[command(flatten)]
        broker: Broker,
    },
    /// Delete a user and close its connections. Its ACLs remain.
    #[command(alias = "remove")]
    Delete {
        /// The user name.
        name: String,
        /// Succeed if the user does not exist.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        broker: Broker,
    },
}

impl UserArgs {
    fn broker(&self) -> &Broker {
        let (UserCommand::Add { broker, .. }
        | UserCommand::List { broker, .. }
        | UserCommand::Delete { broker, .. }) = &self.command;
        broker
    }

    /// Runs the command and returns its exit code.
    pub async fn run(self) -> ExitCode {
        let context = self.broker().context();
        let output = match &self.command {
            UserCommand::Add {
                name,
                password_file,
                iterations,
                if_not_exists,
                broker,
            } => {
                add(
                    broker,
                    name,
                    password_file.as_deref(),
                    *iterations,
                    *if_not_exists,
                )
                .await
            }
            UserCommand::List { format, broker } => {
                list(broker).await.map(|table| table.render(format.get()))
            }
            UserCommand::Delete {
                name,
                if_exists,
                broker,
            } => delete(broker, name, *if_exists).await,
        };
        context.finish_with(output).await
    }
}

#[expect(clippy::disallowed_methods, reason = "the file may be a pipe")]
fn new_password(file: Option<&Path>) -> Result<String> {
    let source: Box<dyn Read> = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => Box::new(
            std::fs::File::open(path)
                .map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?,
        ),
        None if io::stdin().is_terminal() => {
            let password = rpassword::prompt_password("New password: ")?;
            ensure!(
                password == rpassword::prompt_password("Repeat it: ")?,
                "the passwords differ"
            );
            Box::new(io::Cursor::new(password))
        }
        None => Box::new(io::stdin()),
    };
    let mut content = Vec::new();
    source
        .take(4 * MAX_PASSWORD_BYTES as u64)
        .read_to_end(&mut content)?;
    ensure!(
        file.is_some() || !content.is_empty(),
        "the password is empty; pass it on standard input, or with --password-file"
    );
    let name = file.map_or("standard input".into(), Path::to_string_lossy);
    password_from_file(&content).map_err(|error| anyhow::anyhow!("{name}: {error}"))
}

async fn add(
    broker: &Broker,
    name: &str,
    file: Option<&Path>,
    iterations: u32,
    if_not_exists: bool,
) -> Result<String> {
    ensure!(
        !name.starts_with("User:"),
        "give the user name without \"User:\""
    );
    let client = &mut ClusterClient::connect(broker).await?;
    if if_not_exists {
        let user = first(name, describe(client, Some(name)).await?)?;
        if user.error_code != ResourceNotFound.code() {
            check(name, user.error_code, user.error_message.as_deref())?;
            return Ok(Format::Plain.exists("user", name));
        }
    }
    let password = new_password(file)?;
    let mut request = AlterUserScramCredentialsRequest::default();
    for hash in ScramHash::ALL {
        let salt = secure_random::<SALT_BYTES>()?.to_vec();
        request.upsertions.push(
            ScramCredentialUpsertion::default()
                .with_name(text(name))
                .with_mechanism(hash as i8)
                .with_iterations(iterations.cast_signed())
                .with_salted_password(hash.salted_password(&password, &salt, iterations).into())
                .with_salt(salt.into()),
        );
    }
    alter(client, name, &request).await?;
    Ok(format!("set the password of {}\n", name.escape_debug()))
}

async fn list(broker: &Broker) -> Result<Table<3>> {
    let mut table = Table::new(["user", "mechanism", "iterations"]);
    for user in describe(&mut ClusterClient::connect(broker).await?, None).await? {
        for info in user.credential_infos {
            let mechanism = Mechanism::ALL
                .iter()
                .find(|m| ScramHash::of(**m).is_some_and(|hash| hash as i8 == info.mechanism));
            let mechanism = mechanism.context("unknown SCRAM mechanism")?.name();
            table.row([
                user.user.as_str().into(),
                mechanism.into(),
                info.iterations.into(),
            ]);
        }
    }
    Ok(table)
}

async fn delete(broker: &Broker, name: &str, if_exists: bool) -> Result<String> {
    let client = &mut ClusterClient::connect(broker).await?;
    let user = first(name, describe(client, Some(name)).await?)?;
    if if_exists && user.error_code == ResourceNotFound.code() {
        return Ok(Format::Plain.missing("user", name));
    }
    check(name, user.error_code, user.error_message.as_deref())?;
    let deletions = user.credential_infos.iter().map(|info| {
        ScramCredentialDeletion::default()
            .with_name(text(name))
            .with_mechanism(info.mechanism)
    });
    let request = AlterUserScramCredentialsRequest::default().with_deletions(deletions.collect());
    alter(client, name, &request).await?;
    Ok(format!("deleted {}\n", name.escape_debug()))
}

async fn describe(
    client: &mut ClusterClient,
    name: Option<&str>,
) -> Result<Vec<DescribeUserScramCredentialsResult>> {
    let users = name.map(|name| vec![UserName::default().with_name(text(name))]);
    let request = DescribeUserScramCredentialsRequest::default().with_users(users);
    let response = client
        .call(Route::Any, 0, &request, |r| r.error_code)
        .await?;
    check(
        "users",
        response.error_code,
        response.error_message.as_deref(),
    )?;
    Ok(response.results)
}

async fn alter(
    client: &mut ClusterClient,
    name: &str,
    request: &AlterUserScramCredentialsRequest,
) -> Result<()> {
    let response = client
        .call(Route::Controller, 0, request, |r| {
            r.results.first().map_or(0, |r| r.error_code)
        })
        .await?;
    let result = first(name, response.results)?;
    check(name, result.error_code, result.error_message.as_deref())
}
