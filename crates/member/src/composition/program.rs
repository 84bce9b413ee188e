//! What the programs around a gateway share: their runtime, signals and exit codes.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::process::ExitCode;

use anyhow::Result;
use synod_console::cluster::ClusterFileError;
use synod_console::{Shutdown, fail, log};
use synod_daemon::Failure;
use synod_journal::io_errors::is_transient;
use synod_link::CredentialsError;
use synod_link::host::{self, Host};
use tokio::signal::unix::{SignalKind, signal};

/// The exit code for a configuration error: restarting won't help.
const EXIT_CONFIG_ERROR: u8 = 2;

/// Completes when a server is asked to stop.
pub type Stop = futures::future::BoxFuture<'static, ()>;

/// Runs the whole of the program `name`, and reports its error.
pub fn run_program(name: &str, work: impl Future<Output = Result<()>>) -> ExitCode {
    synod_console::randomize_caps();
    synod_console::memory::fit_allocator();
    synod_console::reuse_large_buffers();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let result = runtime.block_on(work);
        host::shut_down(runtime);
        result
    });

    let code = result.err().map_or(0, |error| {
        fail(name, error.as_ref());
        let is_config_error = error.is::<ClusterFileError>() || error.is::<CredentialsError>();
        match error.downcast_ref::<Failure>() {
            Some(failure) => failure.exit_code(),
            None if is_config_error && !is_transient(error.as_ref()) => EXIT_CONFIG_ERROR,
            None => 1,
        }
    });

    log::flush();
    code.into()
}

/// Completes at SIGTERM or SIGINT, and with `lifeline` at the end of standard input. As in a
/// daemon, SIGHUP is ignored.
///
/// # Errors
/// If signals can't be handled.
pub fn stop_request(lifeline: bool) -> Result<Stop> {
    // The handler outlives this value.
    let _hangups = signal(SignalKind::hangup())?;
    let mut stop = Shutdown::listen()?;
    if lifeline {
        stop.watch_stdin();
    }
    Ok(Box::pin(async move { stop.requested().await }))
}

/// Whether the host of `host:port` is this one.
pub fn is_own_address(address: &str) -> bool {
    address.to_socket_addrs().into_iter().flatten().any(|socket| is_own_ip(socket.ip()))
}

pub(crate) fn is_own_ip(ip: IpAddr) -> bool {
    if host::is_virtual() {
        return ip.is_unspecified() || ip == Host::current().address();
    }

    // With `ip_nonlocal_bind`, any address can be bound, but only the host's own can connect.
    // Connecting a UDP socket sends nothing.
    let connect = |socket: UdpSocket| socket.connect(socket.local_addr()?);
    UdpSocket::bind((ip, 0)).and_then(connect).is_ok()
}
