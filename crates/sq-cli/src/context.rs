//! What one command has learned by connecting, and the messages that depend on it.

use std::any::Any;
use std::fmt::{self, Display};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::BoxFuture;
use sq_protocol::admin::failure::Failure;

use crate::diagnosis::Contact;
use crate::{output, suggestion};

/// Clones share their state, so a command can hand its options on and still report through them.
#[derive(Clone, Default)]
pub struct Context(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The connection flags, each after a space.
    flags: String,
    /// The outcome of the last attempt to connect.
    contact: Option<Contact>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

impl Context {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, flags: String, contact: Option<Contact>) {
        *self.state() = State { flags, contact };
    }

    /// Adds the connection flags to each command in backticks.
    pub(crate) fn complete(&self, message: impl Display) -> String {
        suggestion::with_flags(&message.to_string(), &self.state().flags)
    }

    /// Like [`Self::complete`], and also adds the flags to the command that a broker has sent as data.
    fn describe(&self, error: &(impl Display + Any)) -> String {
        let Some(error) = (error as &dyn Any).downcast_ref::<anyhow::Error>() else {
            return self.complete(error);
        };
        let mut failure = Failure::of(error);
        if let Some(suggested) = &mut failure.suggestion {
            suggested.command = suggestion::add_flags(&suggested.command, &self.state().flags);
        }
        self.complete(failure)
    }

    /// Like [`output::note`], for a message that may suggest a command.
    pub(crate) fn note(&self, message: impl Display) {
        output::note(self.complete(message));
    }

    /// Like [`crate::finish`]. It also explains a failure whose cause lies in the broker's state.
    pub fn finish<E: Display + Any>(
        &self,
        output: &[u8],
        result: Result<(), E>,
    ) -> BoxFuture<'_, ExitCode> {
        let result = result.map_err(|error| self.describe(&error));
        self.explain(crate::finish(output, result))
    }

    /// Like [`Self::finish`], for a command that prints nothing if it fails.
    pub fn finish_with<E: Display + Any>(
        &self,
        output: Result<String, E>,
    ) -> BoxFuture<'_, ExitCode> {
        match output {
            Ok(output) => self.finish::<E>(output.as_bytes(), Ok(())),
            Err(error) => self.finish(&[], Err(error)),
        }
    }

    /// Follows the errors of a failed command with their cause, and returns `code`.
    pub(crate) fn explain(&self, code: ExitCode) -> BoxFuture<'_, ExitCode> {
        Box::pin(async move {
            let contact = self.state().contact.take();
            if let Some(contact) = contact.filter(|_| code != ExitCode::SUCCESS)
                && let Some(cause) = contact.cause().await
            {
                self.note(cause);
            }
            code
        })
    }
}

#[test]
fn each_command_has_its_own_flags() {
    let first = Context::default();
    let second = Context::default();
    first.clone().record(" --profile a".into(), None);
    let message = "see `sq topic list`";
    assert_eq!(first.complete(message), "see `sq topic list --profile a`");
    assert_eq!(second.complete(message), message);
}

#[test]
fn a_command_that_is_sent_as_data_always_gets_the_flags() {
    let context = Context::default();
    context.record(" --profile a".into(), None);
    let failure = Failure::other("no").suggest("run", "sq mirror promote m");
    assert_eq!(
        context.describe(&anyhow::Error::new(failure)),
        "no; run `sq mirror promote m --profile a`"
    );
}
