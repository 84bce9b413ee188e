//! The options for connecting to etcd (TLS, a client certificate and a password), and the code that
//! opens a gRPC channel with them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{FutureExt, TryFutureExt};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use synod_client::rights::Secret;
use synod_gateway::HostExecutor;
use synod_gateway::syntax::{address, host};
use synod_link::Socket;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

/// The connect timeout, and the interval of HTTP/2 keepalive pings.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How to connect and authenticate. The flags are those of `etcdctl`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConnectOptions {
    /// Connect with TLS, and trust the certificate authorities in this file
    #[arg(long, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Present this client certificate to etcd
    #[arg(long, value_name = "FILE", requires = "cacert")]
    pub cert: Option<PathBuf>,
    /// Private key for --cert [default: read from the certificate file]
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub user: Option<String>,
    /// Password for --user. Prefer the variable, because other users of this host can see flags
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    pub password: Option<String>,
}

impl ConnectOptions {
    /// Returns the user name and the password, if `--user` was given.
    pub(super) fn login(&self) -> Result<Option<(String, Secret)>> {
        let Some(user) = &self.user else { return Ok(None) };
        let login = self.password.as_deref().map(|password| (&user[..], password)).or(user.split_once(':'));
        let (name, password) = login.context("--user needs a password\nhint: set ETCDCTL_PASSWORD")?;
        Ok(Some((name.into(), Secret(password.into()))))
    }

    /// Opens a channel to one endpoint. If `is_lazy` is true, the channel doesn't connect until its
    /// first use.
    pub(super) async fn channel(&self, endpoint: &str, is_lazy: bool) -> Result<Channel> {
        let authority = address(endpoint).trim_end_matches('/').to_string();
        let url = format!("{}://{authority}", if self.cacert.is_some() { "https" } else { "http" });
        ensure!(
            !endpoint.contains("://") || endpoint.starts_with(&url),
            "the scheme of {endpoint} doesn't match the TLS flags: use https:// with --cacert, and \
             http:// without it"
        );

        let target = Endpoint::from_shared(url.clone()).with_context(|| {
            format!("invalid endpoint {endpoint:?}: expected an address such as 10.0.0.7:2379")
        })?;
        let target =
            target.connect_timeout(TIMEOUT).http2_keep_alive_interval(TIMEOUT).executor(HostExecutor);
        let connect = |authority: String| async move { Socket::connect(&authority).await?.into_stream() };

        // The h2 crate closes a connection that has too many unread small frames, such as a watch's
        // responses. A larger connection window allows more such frames. A smaller stream window
        // limits how much unread data a watch can have. So make the connection window much larger
        // than the stream window.
        let target = target.initial_stream_window_size(2 << 20).initial_connection_window_size(256 << 20);

        // Without the boxes, Rust 1.90 fails to prove that this future is `Send`.
        let channel = match &self.cacert {
            None => {
                let connect = tower::service_fn(move |_| connect(authority.clone()).map_ok(TokioIo::new));
                if is_lazy {
                    Ok(target.connect_with_connector_lazy(connect))
                } else {
                    target.connect_with_connector(connect).boxed().await
                }
            }
            Some(ca_file) => {
                let tls = self.tls(ca_file)?;
                let name = ServerName::try_from(host(&authority).to_string())?;
                let connect = tower::service_fn(move |_| {
                    let (tls, name, authority) = (tls.clone(), name.clone(), authority.clone());
                    async move { tls.connect(name, connect(authority).await?).await.map(TokioIo::new) }
                });
                if is_lazy {
                    Ok(target.connect_with_connector_lazy(connect))
                } else {
                    target.connect_with_connector(connect).boxed().await
                }
            }
        };

        channel.with_context(|| format!("can't connect to etcd at {url}"))
    }

    fn tls(&self, ca_file: &Path) -> Result<TlsConnector> {
        let own =
            self.cert.as_ref().map(|file| [file, self.key.as_ref().unwrap_or(file)].map(PathBuf::clone));
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let mut config = synod_link::etcd_client_config(ca_file, own, provider.into())
            .context("can't use the files given with --cacert, --cert or --key")?;
        config.alpn_protocols = vec![b"h2".into()];
        Ok(Arc::new(config).into())
    }
}
