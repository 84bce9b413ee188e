//! The exit codes of `synod`, and the mapping from errors to exit codes.

use std::process::ExitCode;

use rustix::process::Signal;
use synod_admin::ScopedCluster;
use synod_admin::rpc::RpcError;
use synod_admin::status::{Problem, ProblemKind, explain_timeout};
use synod_admin::text::EscapeError;
use synod_client::{CallError, Failure, RecipeError};
use synod_console::stopped_cluster::is_nothing_running;
use synod_console::{eprintln, fail};

/// The message for a write whose outcome is unknown.
const UNKNOWN: &str = "the write timed out, and its outcome is unknown: it may have taken effect, or may still take effect later";
/// The advice for such a write. A read wouldn't settle the matter, since the write may come later.
const RETRY_ADVICE: &str =
    "retry the write only if it is safe to apply twice, or with a condition such as --if-revision";

/// An error in the command line or its input, which leads to exit code 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// How the command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok,
    /// The key wasn't found, or the command definitely failed.
    Failed,
    Usage,
    NoQuorum,
    /// A write may or may not have taken effect.
    Unknown,
    /// The exit code of a child process.
    Of(u8),
    /// A signal ended the command. This also ends a prompt or script.
    Signal(Signal),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        exit.code().into()
    }
}

impl Exit {
    pub(crate) fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NoQuorum => 3,
            Exit::Unknown => 4,
            Exit::Of(code) => code,
            Exit::Signal(signal) => 128 + signal.as_raw() as u8,
        }
    }
}

/// Prints the error, if there is one, and returns the exit code.
pub(crate) fn report_exit(ended: anyhow::Result<Exit>) -> Exit {
    ended.unwrap_or_else(|error| {
        match describe_timeout(&error) {
            Some(text) => eprintln!("synod: {text}"),
            None => fail("synod", error.as_ref()),
        }
        exit_of(&error)
    })
}

/// The outage that explains a timeout.
#[derive(Debug)]
pub(crate) struct Outage {
    problem: Problem,
    /// Whether a warning has already given the cause and the remedy.
    is_reported: bool,
}

impl Outage {
    pub(crate) async fn find(file: &ScopedCluster, has_warned_stopped: bool) -> Option<Outage> {
        // A user's certificate doesn't allow status requests, so all members would seem to be down.
        if !matches!(synod_link::own_user(file), Ok(None)) && !is_nothing_running(file) {
            return None;
        }
        let problem = explain_timeout(file).await?;
        Some(Outage { is_reported: has_warned_stopped && problem.kind == ProblemKind::NoAnswer, problem })
    }

    fn remedy(&self) -> &str {
        self.problem.remedy.as_deref().unwrap_or("run `synod status`")
    }
}

impl std::fmt::Display for Outage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.problem.kind {
            ProblemKind::NoQuorum => write!(f, "the cluster has no quorum ({})", self.problem.text),
            _ => f.write_str(&self.problem.text),
        }
    }
}

/// Returns the message for a timeout, if the client library's own message doesn't suit. That is so
/// if an [`Outage`] was found, and for an unknown outcome, where the library recommends calling a
/// Rust function.
fn describe_timeout(error: &anyhow::Error) -> Option<String> {
    let outage = error.downcast_ref::<Outage>();
    let mut context = String::new();

    // An outage is the first link of the chain.
    for cause in error.chain().skip(outage.iter().len()) {
        let call = match cause.downcast_ref() {
            Some(synod_client::Error::Call(call)) => Some(call),
            _ => call_error(cause),
        };
        match (call, outage) {
            (Some(CallError::Unknown), None) => {
                return Some(format!("{context}{UNKNOWN}\nhint: {RETRY_ADVICE}"));
            }
            (Some(CallError::Unknown), Some(outage)) => {
                return Some(format!(
                    "{context}{UNKNOWN}\ncause: {outage}\nhint: {}; {RETRY_ADVICE}",
                    outage.remedy()
                ));
            }
            (Some(CallError::Failed(Failure::NoQuorum { .. })), Some(outage)) => {
                let failure = format!("{context}the request timed out and had no effect");
                if outage.is_reported {
                    return Some(failure);
                }
                return Some(format!("{failure}: {outage}\nhint: {}, then try again", outage.remedy()));
            }
            _ => {}
        }

        context += &format!("{cause}: ");
    }
    None
}

/// Whether the error is that of a request which has reached its deadline.
pub(crate) fn is_timeout(error: &anyhow::Error) -> bool {
    matches!(exit_of(error), Exit::NoQuorum | Exit::Unknown)
}

fn call_error<'a>(cause: &'a (dyn std::error::Error + 'static)) -> Option<&'a CallError> {
    match cause.downcast_ref() {
        Some(RecipeError::Call(call)) => Some(call),
        _ => cause.downcast_ref::<CallError>(),
    }
}

fn exit_of(error: &anyhow::Error) -> Exit {
    let rpc_error = error.chain().find_map(|cause| cause.downcast_ref::<RpcError>());
    if rpc_error.is_some_and(RpcError::is_mismatch) || error.is::<Usage>() || error.is::<EscapeError>() {
        return Exit::Usage;
    }
    match error.chain().find_map(call_error) {
        Some(CallError::Unknown) => Exit::Unknown,
        Some(CallError::Failed(Failure::NoQuorum { .. })) => Exit::NoQuorum,
        Some(CallError::Failed(Failure::Mismatch { .. })) => Exit::Usage,
        Some(CallError::Failed(
            Failure::Busy
            | Failure::TooManySessions
            | Failure::Refused(_)
            | Failure::Compacted { .. }
            | Failure::Future
            | Failure::Closed,
        ))
        | None => Exit::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_known_by_its_type() {
        let wrapped = anyhow::Error::new(RecipeError::Call(CallError::Unknown)).context("line 3");
        assert_eq!(describe_timeout(&wrapped), Some(format!("line 3: {UNKNOWN}\nhint: {RETRY_ADVICE}")));

        let words = CallError::Unknown.to_string();
        assert_eq!(describe_timeout(&Usage(words).into()), None);
    }
}
