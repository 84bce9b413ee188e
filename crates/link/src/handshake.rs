//! The I/O of the handshake: both sides exchange greetings, and accept or refuse each other.
//!
//! Nodes are dialed at their addresses in the cluster file. With TLS, each side proves its id with
//! a certificate ([`crate::tls`]). Without it, both sides refuse other hosts, unless `--insecure`
//! is set. Which callers to trust without a certificate is up to `synod-process`
//! (`network/admission.rs`).

use std::net::SocketAddr;
use std::time::Duration;

use synod_protocol::cluster::Protection;
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::rights::Actor;
use synod_protocol::transport::handshake::{self, Greeting, HandshakeRefusal, Hello, Members, StopOrder};
use synod_protocol::wire::{self, WireError};
use synod_protocol::{ClientId, Cluster, Introduction, NodeId, Profile};
use tokio::net::TcpStream;

use crate::connection::{FrameReader, Link};
use crate::error::{HttpReply, LinkError, UnlistedHost};
use crate::evidence::Evidence;
use crate::local;
use crate::outbox::Outbox;
use crate::socket::{Detached, Socket};
use crate::stream::{self, ByteStream, Outgoing, Reader};
use crate::tls::{self, Credentials, Mismatch, certified_name, credentials, gateway_credentials, holder};
use crate::traffic::Traffic;
use tokio_util::codec::LengthDelimitedCodecError;

/// How an HTTP request for metrics begins.
pub(crate) const HTTP_PREFIX: &[u8; 4] = b"GET ";

/// Connects to `to` at this address, and sends the first greeting.
pub(crate) async fn send_greeting(
    cluster: &Cluster,
    to: NodeId,
    address: &str,
    greeting: &Greeting,
) -> Result<PendingLink, LinkError> {
    send_introduced(cluster, Some(to), address, (greeting, None)).await
}

/// Connects to `address`, and sends the first greeting with a daemon's introduction. Without `to`,
/// any member may answer.
pub async fn send_introduced(
    cluster: &Cluster,
    to: Option<NodeId>,
    address: &str,
    opening: (&Greeting, Option<&Introduction>),
) -> Result<PendingLink, LinkError> {
    let key = if let Greeting::Hello(_) = opening.0 { cluster.identity.member_key() } else { None };
    send_first_frame(cluster, to, address, opening, key.map(Trailer::Key)).await
}

pub(crate) async fn send_first_frame(
    cluster: &Cluster,
    to: Option<NodeId>,
    address: &str,
    (greeting, introduction): (&Greeting, Option<&Introduction>),
    trailer: Option<Trailer>,
) -> Result<PendingLink, LinkError> {
    let credentials = credentials(cluster, &holder(greeting.from().ok_or(LinkError::OutOfTurn)?))?;
    let mut link = if let Some(to) = to
        && let Some(halves) = local::connect(to, address)?
    {
        PendingLink::new(halves)
    } else {
        let tls = credentials.map(|own| match to {
            Some(to) => own.client_session(certified_name(&holder(to), &cluster.name), address),
            None => own.session_with_any_member(&cluster.name, address),
        });
        connect(cluster, address, tls.transpose()?).await?
    };
    if let Greeting::AskRosters { .. } = greeting {
        link.reader.set_max_frame_bytes(wire::CAP_MEMBERS);
    }

    match (introduction, to) {
        (Some(introduction), _) => link.outbox.push_introduced(greeting, introduction),
        (None, Some(to)) => link.outbox.push_greeting_to(to, greeting),
        (None, None) => link.outbox.push_greeting(greeting),
    }
    trailer.inspect(|trailer| link.outbox.append_trailer(trailer));
    link.outbox.drain().await?;
    Ok(link)
}

/// Connects to an address, in this TLS session if there is one.
async fn connect(
    cluster: &Cluster,
    address: &str,
    tls: Option<(rustls::Connection, Credentials)>,
) -> Result<PendingLink, LinkError> {
    let stream = Socket::connect(address).await?;
    stream.set_send_timeout()?;
    Ok(PendingLink::new(open(cluster, stream, tls).await?))
}

/// Greets `to` at its address in `cluster`. Returns its reply, unless that is a refusal.
async fn request_reply(
    cluster: &Cluster,
    to: NodeId,
    greeting: Greeting,
    timeout: Duration,
) -> Result<(Greeting, PendingLink), LinkError> {
    let address = cluster.address(to).unwrap_or_default();
    match with_timeout(timeout, async {
        send_greeting(cluster, to, address, &greeting).await?.read_greeting().await
    })
    .await?
    {
        (Greeting::Refused(refused), _) => Err(LinkError::Refused(refused)),
        replied => Ok(replied),
    }
}

/// Connects to the node that `hello` is for, in whichever cluster it is.
pub(crate) async fn exchange_hellos(
    cluster: &Cluster,
    hello: &Hello,
    timeout: Duration,
) -> Result<Link, LinkError> {
    let (reply, other) = request_reply(cluster, hello.to, Greeting::Hello(hello.clone()), timeout).await?;
    let Greeting::Hello(theirs) = reply else { return Err(LinkError::OutOfTurn) };
    handshake::check_reply(hello, &theirs).map_err(LinkError::Refused)?;
    Ok(other.establish(theirs, hello.from))
}

/// Connects to the acceptor that `hello` is for, only to order it to stop.
pub async fn send_stop(
    cluster: &Cluster,
    hello: Hello,
    stop: StopOrder,
    timeout: Duration,
) -> Result<(), LinkError> {
    let (to, address) = (hello.to, cluster.address(hello.to).unwrap_or_default());
    with_timeout(timeout, send_greeting(cluster, to, address, &Greeting::Stop(hello, stop))).await.map(drop)
}

/// Asks `to` for the roster in force, as far as it knows.
pub async fn fetch_members(
    cluster: &Cluster,
    from: NodeId,
    to: NodeId,
    timeout: Duration,
) -> Result<Members, LinkError> {
    let address = cluster.address(to).unwrap_or_default();
    Ok(with_timeout(timeout, ask_rosters(cluster, from, Some(to), address)).await?.members)
}

/// What a process says when it is asked for its roster.
pub(crate) struct RosterReply {
    pub(crate) members: Members,
    /// Its cluster, if it has one.
    pub(crate) cluster: Option<Profile>,
    /// As in its introduction.
    pub(crate) has_quorum: bool,
}

/// Asks `to`, or any member at this address, for its roster.
pub(crate) async fn ask_rosters(
    cluster: &Cluster,
    from: NodeId,
    to: Option<NodeId>,
    address: &str,
) -> Result<RosterReply, LinkError> {
    match send_introduced(cluster, to, address, (&Greeting::AskRosters { from }, None))
        .await?
        .read_greeting()
        .await?
    {
        (Greeting::Rosters(members), link) => {
            let profile =
                link.introduction().and_then(Introduction::profile).or(members.cluster.map(Profile::new));
            let cluster = profile.map(|profile| Profile { rosters: members.rosters.in_force(), ..profile });
            Ok(RosterReply {
                members,
                cluster,
                has_quorum: link.introduction().is_some_and(|it| it.has_quorum),
            })
        }
        (Greeting::Refused(refused), _) => Err(LinkError::Refused(refused)),
        _ => Err(LinkError::OutOfTurn),
    }
}

/// What has arrived on an inbound connection.
#[derive(Debug)]
pub enum Accepted {
    /// A Synod process or client, with its greeting.
    Greeted(Greeting, Box<PendingLink>),
    /// An HTTP client.
    Web(ByteStream),
}

/// A connection during its handshake, which has carried only greetings so far.
#[derive(Debug)]
pub struct PendingLink {
    reader: FrameReader,
    outbox: Outbox,
    /// The user named in the peer's certificate.
    user: Option<String>,
    evidence: Evidence,
    /// What has followed the peer's greeting.
    trailer: Option<Trailer>,
    /// What this side's reply will tell.
    own_facts: Option<PublicFacts>,
}

/// Accepts an inbound connection to `own`. If it is encrypted, the caller has proved its id.
pub async fn accept_socket(
    cluster: &Cluster,
    own: NodeId,
    mut stream: Socket,
) -> Result<Accepted, LinkError> {
    // Read as a frame length, these bytes would exceed the limit before the hello.
    let is_http = stream.starts_with(HTTP_PREFIX).await?;
    let tls = if is_http { None } else { credentials(cluster, &holder(own))? };
    let session = tls.as_ref().map(Credentials::server_session).transpose()?;

    stream.set_send_timeout()?;
    let caller = stream.peer_address()?;
    let dialed = stream.local_address()?.ip();
    let (incoming, outgoing) = open(cluster, stream, session).await?;

    let external = tls.filter(Credentials::is_external);
    if is_http || incoming.is_http() {
        let operator = ClientId(0).into();
        if let Some(own) = external.filter(Credentials::verifies_callers)
            && incoming.certificate().and_then(|it| own.peers_rights(&it, cluster, operator)).is_none()
        {
            return Err(LinkError::OtherName(operator));
        }
        return Ok(Accepted::Web(tokio::io::join(incoming, outgoing)));
    }

    let mut pending = PendingLink::new((incoming, outgoing));
    pending.evidence.dialed = Some(dialed);
    let (greeting, pending) = pending.authenticate(cluster, own, caller, external).await?;
    Ok(Accepted::Greeted(greeting, Box::new(pending)))
}

/// [`accept_socket`], for a connection that another thread has accepted.
pub async fn accept_detached(
    cluster: &Cluster,
    own: NodeId,
    socket: Detached,
) -> Result<Accepted, LinkError> {
    let socket = match socket {
        Detached::Tcp(stream) => Socket::Tcp(TcpStream::from_std(stream)?),
        Detached::Memory(socket) => Socket::Memory(socket),
        Detached::Pipe(pipe) => return accept_local(cluster, stream::piped(pipe)).await,
    };
    accept_socket(cluster, own, socket).await
}

async fn accept_local(cluster: &Cluster, halves: (Reader, Outgoing)) -> Result<Accepted, LinkError> {
    let (greeting, mut pending) = PendingLink::new(halves).read_greeting().await?;
    // A client in this process has the rights of its certificate, as over the network.
    if let Some(NodeId::Client(_)) = greeting.from() {
        pending.user = tls::own_user(cluster)?;
    }
    Ok(Accepted::Greeted(greeting, Box::new(pending)))
}

impl PendingLink {
    /// What the peer has said of its cluster, once it has greeted.
    pub fn introduction(&self) -> Option<&Introduction> {
        self.reader.introduction()
    }

    /// What the caller has shown.
    pub fn evidence(&self) -> &Evidence {
        &self.evidence
    }

    /// Leaves the caller only the rights of a client that hasn't logged in.
    pub fn set_anonymous(&mut self) {
        self.reader.set_anonymous();
    }

    /// Lets [`PendingLink::reply_introduced`] tell these facts.
    pub fn tell(&mut self, facts: PublicFacts) {
        self.own_facts = Some(facts);
    }

    /// What has followed the peer's greeting.
    pub fn trailer(&self) -> Option<&Trailer> {
        self.trailer.as_ref()
    }

    /// Like [`PendingLink::reply`], with a daemon's introduction.
    pub async fn reply_introduced(
        mut self,
        greeting: &Greeting,
        introduction: &Introduction,
    ) -> Result<(), LinkError> {
        self.outbox.push_introduced(greeting, introduction);
        if let Some(facts) = self.own_facts {
            self.outbox.append_trailer(&Trailer::Facts(facts));
        }
        Ok(self.outbox.drain().await?)
    }

    /// Like [`accept_socket`], but refuses HTTP clients.
    pub async fn accept(
        cluster: &Cluster,
        own: NodeId,
        stream: TcpStream,
    ) -> Result<(Greeting, PendingLink), LinkError> {
        match accept_socket(cluster, own, Socket::Tcp(stream)).await? {
            Accepted::Greeted(greeting, pending) => Ok((greeting, *pending)),
            Accepted::Web(_) => Err(LinkError::OutOfTurn),
        }
    }

    fn new((incoming, outgoing): (Reader, Outgoing)) -> PendingLink {
        PendingLink {
            evidence: Evidence { dialed: None, key: None, named: Vec::new(), socket: outgoing.socket() },
            reader: FrameReader::new(incoming),
            outbox: Outbox::new(outgoing),
            user: None,
            trailer: None,
            own_facts: None,
        }
    }

    /// Waits for the other side's greeting.
    pub async fn read_greeting(mut self) -> Result<(Greeting, PendingLink), LinkError> {
        let body = self.reader.next_body().await.ok_or(LinkError::ClosedEarly)?;
        // A TLS alert, or the start of a TLS handshake.
        if body.is_err() && matches!(self.reader.buffered(), [0x15 | 0x16, 3, ..]) {
            // Any greeting shows the other side that this one doesn't encrypt.
            let _ = self.greet(&Greeting::Made(Vec::new())).await;
            let why = "the other side uses TLS, but this process doesn't; both need the same `tls` in their cluster \
                file";
            return Err(LinkError::Io(Mismatch(why.into()).into()));
        }

        // Read as a frame length, the first bytes of another protocol exceed the limit.
        if let Err(error) = &body
            && error.get_ref().is_some_and(|cause| cause.is::<LengthDelimitedCodecError>())
        {
            return Err(match self.reader.buffered() {
                // An HTTP/1 response, or the SETTINGS frame with which an HTTP/2 server begins.
                [b'H', b'T', b'T', b'P', ..] | [0, 0, _, 4, ..] => std::io::Error::other(HttpReply).into(),
                _ => WireError::NotSynod.into(),
            });
        }

        let body = body?;
        let decoded = wire::decode_greeting(&body);
        if let Err(WireError::Older { .. } | WireError::Newer { .. }) = decoded {
            // Any greeting names this side's versions, so the other side can say what to upgrade.
            let _ = self.greet(&Greeting::Made(Vec::new())).await;
        }

        let (greeting, release) = decoded?;
        self.reader.set_peer(
            release,
            wire::protocol_of_greeting(&body).ok_or(WireError::NotSynod)?,
            wire::introduction_of_greeting(&body),
        );

        self.trailer = wire::trailer_of_greeting(&body);
        if let Some(Trailer::Key(key)) = self.trailer {
            self.evidence.key = Some(key);
        }
        Ok((greeting, self))
    }

    async fn authenticate(
        self,
        cluster: &Cluster,
        own: NodeId,
        caller: SocketAddr,
        external: Option<Credentials>,
    ) -> Result<(Greeting, PendingLink), LinkError> {
        let (greeting, mut pending) = self.read_greeting().await?;
        let is_external = external.is_some();
        let mut proves = |certificate: &_, from| {
            let Some(external) = &external else {
                return tls::has_name(certificate, &certified_name(&holder(from), &cluster.name));
            };
            let named = external.peers_rights(certificate, cluster, from);
            pending.evidence.named = named.clone().unwrap_or_default();
            // As any user may, a host that was removed or never added may ask who the members are.
            named.is_some() || matches!(greeting, Greeting::AskRosters { .. })
        };

        if let Some(from) = greeting.from()
            && let Some(certificate) = pending.reader.incoming().certificate()
            && !proves(&certificate, from)
        {
            if matches!(from, NodeId::Client(_))
                && !is_external
                && let Some(user) = tls::user(&certificate, &cluster.name)
            {
                pending.user = Some(user);
                return Ok((greeting, pending));
            }

            let refused = HandshakeRefusal::Certificate { refused_by: own, from };
            pending.greet(&Greeting::Refused(refused)).await?;
            if is_external
                && let Greeting::Hello(hello) = greeting
                && tls::has_name(&certificate, &caller.ip().to_canonical().to_string())
            {
                return Err(
                    std::io::Error::other(UnlistedHost(hello, pending.introduction().cloned())).into()
                );
            }
            return Err(LinkError::OtherName(from));
        }

        Ok((greeting, pending))
    }

    /// Accepts the hello `theirs`, and replies with `ours`.
    pub async fn accept_hello(mut self, theirs: Hello, ours: Hello) -> Result<Link, LinkError> {
        let own = ours.from;
        self.greet(&Greeting::Hello(ours)).await?;
        Ok(self.establish(theirs, own))
    }

    /// Answers any other greeting, and ends the connection.
    pub async fn reply(mut self, greeting: &Greeting) -> Result<(), LinkError> {
        self.greet(greeting).await
    }

    /// The newest protocol version that the peer supports, once it has greeted.
    pub fn protocol(&self) -> u32 {
        self.reader.protocol()
    }

    /// Refuses `from`, whose release is too old to connect to `own`, and ends the connection.
    pub async fn refuse_release(
        mut self,
        own: NodeId,
        from: NodeId,
        min_protocol: u32,
    ) -> Result<(), LinkError> {
        let refusal = Greeting::Refused(HandshakeRefusal::NotServed { refused_by: own, from });
        self.outbox.push_greeting_from(min_protocol, &refusal);
        Ok(self.outbox.drain().await?)
    }

    /// Completes the handshake after the peer's `hello` to `own`, and raises the frame size limit
    /// to that for messages.
    pub fn establish(mut self, hello: Hello, _own: NodeId) -> Link {
        // A daemon's reply may be larger than any request: an event has two values, and a page has
        // up to `chunk_bytes`.
        let cap = if matches!(hello.from, NodeId::Client(_)) { wire::CAP_CLIENT } else { wire::CAP_PEER };
        self.reader.set_max_frame_bytes(cap);

        let traffic = Traffic::of(hello.from);
        self.reader.count_in(traffic.clone());
        self.outbox.count_in(traffic);
        Link { hello, user: self.user, reader: self.reader, outbox: self.outbox }
    }

    async fn greet(&mut self, greeting: &Greeting) -> Result<(), LinkError> {
        self.outbox.push_greeting(greeting);
        Ok(self.outbox.drain().await?)
    }
}

/// Accepts a connection to a gateway, which speaks etcd's protocol. Also returns the actor that the
/// client's certificate names. For a certificate that is neither this cluster's `client.pem` nor
/// one of its users', that is a user with the empty name, who may do nothing.
pub async fn accept_gateway_socket(
    cluster: &Cluster,
    stream: Socket,
) -> Result<(ByteStream, Option<Actor>), LinkError> {
    let tls = gateway_credentials(cluster)?.as_ref().map(Credentials::server_session).transpose()?;
    Ok(with_actor(cluster, open(cluster, stream, tls).await?))
}

/// Like [`accept_gateway_socket`], for a non-blocking Unix socket.
pub async fn accept_gateway_unix_socket(
    cluster: &Cluster,
    stream: std::os::unix::net::UnixStream,
) -> Result<(ByteStream, Option<Actor>), LinkError> {
    let stream = Socket::from_unix(stream)?;
    let halves = match gateway_credentials(cluster)? {
        None => stream::plain(stream),
        Some(credentials) => stream::encrypted(stream, credentials.server_session()?).await?,
    };
    Ok(with_actor(cluster, halves))
}

fn with_actor(cluster: &Cluster, (incoming, outgoing): (Reader, Outgoing)) -> (ByteStream, Option<Actor>) {
    let actor = incoming.client_identity(cluster).actor();
    (tokio::io::join(incoming, outgoing), actor)
}

/// Runs a handshake. Fails after `timeout`.
pub async fn with_timeout<T>(
    timeout: Duration,
    handshake: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    tokio::time::timeout(timeout, handshake).await.map_err(|_| LinkError::NoHello(timeout))?
}

async fn open(
    cluster: &Cluster,
    stream: Socket,
    tls: Option<(rustls::Connection, Credentials)>,
) -> Result<(Reader, Outgoing), LinkError> {
    let other = stream.peer_address()?;
    if tls.is_none() && needs_encryption(cluster.protection == Protection::OwnHost, other) {
        return Err(LinkError::OtherHost(other));
    }
    stream.tune()?;
    Ok(match tls {
        None => stream::plain(stream),
        Some(tls) => stream::encrypted(stream, tls).await?,
    })
}

/// Whether a connection with this host must be encrypted.
fn needs_encryption(is_loopback_only: bool, other: SocketAddr) -> bool {
    is_loopback_only && !other.ip().to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::needs_encryption;

    #[test]
    fn only_this_host_may_connect_without_encryption() {
        let other = |address: &str| needs_encryption(true, address.parse().unwrap());
        assert!(
            ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"].iter().all(|own| !other(own))
        );
        assert!(
            ["10.0.0.7:1", "0.0.0.0:1", "[fe80::1]:1", "[::ffff:10.0.0.7]:1"].iter().all(|far| other(far))
        );
        assert!(!needs_encryption(false, "10.0.0.7:1".parse().unwrap()), "unless --insecure is set");
    }
}
