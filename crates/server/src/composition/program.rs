//! Process-level code that `synod-server` and `synod-gateway` share: the async runtime, signal
//! handling, exit codes, and the detection of this host's addresses.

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

/// Runs `work` as the main future of the program `name`. Prints its error, if any, and returns the
/// exit code.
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

/// Returns a future that completes at SIGTERM or SIGINT. If `lifeline` is set, it also completes
/// when standard input is closed. As in a daemon, SIGHUP is ignored.
///
/// # Errors
/// If signals can't be handled.
pub fn stop_request(lifeline: bool) -> Result<Stop> {
    // Install a handler, so that SIGHUP doesn't end the process. The handler stays installed after
    // this value is dropped.
    let _hangups = signal(SignalKind::hangup())?;
    let mut stop = Shutdown::listen()?;
    if lifeline {
        stop.watch_stdin();
    }
    Ok(Box::pin(async move { stop.requested().await }))
}

/// Whether `address`, which has the form `host:port`, resolves to an IP address of this host.
pub fn is_own_address(address: &str) -> bool {
    address.to_socket_addrs().into_iter().flatten().any(|socket| is_own_ip(socket.ip()))
}

pub(crate) fn is_own_ip(ip: IpAddr) -> bool {
    if host::is_virtual() {
        return ip.is_unspecified() || ip == Host::current().address();
    }

    // Binding alone proves nothing: with the sysctl `ip_nonlocal_bind`, a socket can bind any
    // address. So also connect the socket, which works only from an address of this host.
    // Connecting a UDP socket sends no packet.
    let connect = |socket: UdpSocket| socket.connect(socket.local_addr()?);
    UdpSocket::bind((ip, 0)).and_then(connect).is_ok()
}
