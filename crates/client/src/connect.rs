//! Connects a client without a cluster file, from the addresses of some members. Also connects a
//! client from environment variables.
//!
//! The addresses are called *seeds*. The client queries all seeds, and a member that responds
//! describes its cluster. From then on, the client follows membership changes as it does with a
//! cluster file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::sync::OnceLock;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_link::host;
use synod_link::{
    Affiliation, LinkError, describe_cluster_observed, last_call_for, sockets_of, with_lineage,
};
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::cluster::{Protection, port_of};
use synod_protocol::policy::{Caller, ClientKnowledge, Ground, Reason, Verdict, judge};
use synod_protocol::{ClientId, Cluster, ClusterId, Profile, Sightings};
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::{Client, Options};
use crate::clock::FOREVER;
use crate::connect_error::ConnectError;
use crate::driver::DEFAULT_DEADLINE;

/// The pause before a seed is queried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The addresses of some members of a cluster, and how to connect to them.
///
/// Each address is the `host:port` of an acceptor, a proposer or a learner. It is enough if one of
/// them responds. You can convert a comma-separated string, or a list of strings, into `Endpoints`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    addresses: Vec<String>,
    protection: Protection,
    timeout: Duration,
}

impl Endpoints {
    /// Creates endpoints without encryption, which only allows connections to the local host. To
    /// reach other hosts, set [`Endpoints::protection`].
    pub fn new(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Endpoints {
        let mut all = Vec::new();
        for list in addresses {
            all.extend(
                list.as_ref().split(',').map(str::trim).filter(|one| !one.is_empty()).map(String::from),
            );
        }
        Endpoints { addresses: all, protection: Protection::OwnHost, timeout: DEFAULT_DEADLINE }
    }

    /// Sets how connections are protected: by [TLS](Protection::Tls), using `ca.pem` and
    /// `client.pem` from a directory, or [not at all](Protection::Insecure).
    #[must_use]
    pub fn protection(self, protection: Protection) -> Endpoints {
        Endpoints { protection, ..self }
    }

    /// Sets how long to wait for a member to respond. The default is 5 seconds.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Endpoints {
        Endpoints { timeout: timeout.min(FOREVER), ..self }
    }

    /// Fetches the parts of the cluster file that a client needs: the cluster's members, name and
    /// limits.
    ///
    /// A client that is created from the result uses only the cluster that responded. If members of
    /// several clusters respond, it uses the cluster to which most of these addresses belong.
    ///
    /// This needs a tokio runtime, and is cancel-safe.
    pub async fn discover(&self) -> Result<Cluster, ConnectError> {
        if self.addresses.is_empty() {
            return Err(ConnectError::Invalid(
                "no address was given\nhint: give the address of a member as host:port".into(),
            ));
        }
        for address in &self.addresses {
            port_of(address)
                .map_err(|why| ConnectError::Invalid(format!("the address {address:?} {why}")))?;
        }

        // The first roster that any seed returns, with the index of that seed. If connecting fails
        // anyway, the error message lists this roster's members.
        let roster = &OnceLock::new();
        let ask = |index: usize, pause| async move {
            sleep(pause).await;
            let address = &self.addresses[index];
            let own_id = ClientId(host::random());
            let on_roster = |cluster: &Cluster| _ = roster.get_or_init(|| (cluster.clone(), index));
            (
                index,
                describe_cluster_observed(address, &self.protection, own_id, DEFAULT_DEADLINE, on_roster)
                    .await,
            )
        };
        let mut pending_seeds: FuturesUnordered<_> =
            (0..self.addresses.len()).map(|index| ask(index, Duration::ZERO)).collect();
        let mut seeds = Vec::from_iter(self.addresses.iter().map(|_| Seed::Silent));
        let mut looked_up = BTreeSet::from_iter(self.addresses.iter().cloned());
        let mut lookups = FuturesUnordered::from_iter(looked_up.iter().cloned().map(sockets_of));

        let known = ClientKnowledge::of_endpoints(&self.addresses);
        let mut seen = Sightings::default();
        let mut found = BTreeMap::new();
        let mut lineage_requested = BTreeSet::new();
        let mut lineages = FuturesUnordered::new();
        let began = Instant::now();
        let mut end = began + self.timeout;

        while !pending_seeds.is_empty() || !found.is_empty() && !lookups.is_empty() {
            tokio::select! {
                biased;
                Some((address, sockets)) = lookups.next() => seen.record_sockets(&address, sockets),
                Some((index, reply)) = pending_seeds.next() => {
                    if let Some((cluster, id)) = seeds[index].record(&self.addresses[index], reply, &mut seen)? {
                        // Resolve the roster's addresses too. The roster may name a seed
                        // differently, for example by a host name instead of an IP address.
                        let listed = cluster.addresses().into_iter().map(String::from);
                        lookups.extend(listed.filter(|it| looked_up.insert(it.clone())).map(sockets_of));
                        found.insert(id, cluster);
                    }
                    pending_seeds.extend((found.is_empty() && !seeds[index].is_final()).then(|| ask(index, RETRY_PAUSE)));
                }
                Some(cluster) = lineages.next() => seen.describe(cluster),
                () = sleep_until(end) => break,
            }

            // Record all address lookups that have finished, so that `judge` can match seeds with
            // members when it chooses a cluster. The lookup of an IP address has always finished by
            // now, because it needs no DNS.
            while let Some(Some((address, sockets))) = lookups.next().now_or_never() {
                seen.record_sockets(&address, sockets);
            }
            let verdict = judge(Caller::Client(&known), &seen);

            // `judge` may pass over a cluster only because that cluster's origin is unknown. Fetch
            // the lineage of each such cluster, because `judge` may accept it if it turns out to be
            // restored or recovered.
            for other in verdict.lacking_sources().into_iter().filter(|it| lineage_requested.insert(it.id)) {
                lineages.push(with_lineage(found[&other.id].clone(), other, self.timeout));
            }

            match verdict {
                Verdict::Move(_, Ground::MostAddresses) if !seen.are_mixed() => break,
                // A cluster was chosen, but it has few of the seeds, or other clusters have
                // responded too. Keep waiting briefly, because the remaining seeds may change the
                // choice. Use at most half of the timeout, to leave time for the first request.
                Verdict::Move(id, _) => {
                    let chosen = seen.profile(id).expect("a verdict names a cluster that was seen");
                    end = end.min(last_call_for(chosen, began)).min(began + self.timeout / 2);
                }
                Verdict::Stay | Verdict::Wait(_) | Verdict::Refuse(_) => end = began + self.timeout,
            }
        }

        match judge(Caller::Client(&known), &seen) {
            Verdict::Move(id, _) => {
                let cluster = &found[&id];
                Ok(Affiliation::of_endpoints(&self.addresses, &cluster.name, &seen).attached_to(cluster))
            }
            Verdict::Stay | Verdict::Wait(Reason::TooFewAnswers) => {
                let why = self.explain(&seeds, roster.get());
                Err(if pending_seeds.is_empty() {
                    ConnectError::Mismatch(why)
                } else {
                    ConnectError::Unreachable(why)
                })
            }
            Verdict::Wait(reason) => Err(ConnectError::Unreachable(reason.to_string())),
            Verdict::Refuse(reason) => Err(ConnectError::Mismatch(reason.to_string())),
        }
    }

    /// Builds the error message for the case that no cluster was found. The seeds may have failed
    /// at different stages, and the advice is for the seed that got furthest.
    fn explain(&self, seeds: &[Seed], roster: Option<&(Cluster, usize)>) -> String {
        let all = self.addresses.iter().zip(seeds).map(|(address, seed)| format!("{address}: {seed}"));
        let all = Vec::from_iter(all).join("; ");
        if seeds.iter().any(|seed| matches!(seed, Seed::Failed(error) if error.is_lasting())) {
            format!(
                "the cluster rejected this client ({all})\n\
                 hint: if the cluster uses TLS, set SYNOD_TLS to the certificate directory; if it runs \
                 an earlier release with custom [limits], connect with its cluster file"
            )
        } else if let Some((cluster, index)) = roster {
            let members =
                Vec::from_iter(cluster.nodes().map(|(node, address)| format!("{node} at {address}")));
            format!(
                "{} has answered and lists the members {}, but connecting to them failed ({})\n\
                 hint: make these addresses reachable from this client, or use a cluster file with \
                 addresses that it can reach",
                self.addresses[*index],
                members.join(", "),
                seeds[*index]
            )
        } else if seeds.iter().any(|seed| matches!(seed, Seed::Unformed)) {
            // The advice is worded differently in etcd mode, which is recognized by the cluster's
            // name. An unformed member reports no name, so use the default wording.
            let remedy = Remedy::Form.worded(Deployment::default());
            format!(
                "the members that answered haven't joined a cluster yet ({all})\n\
                 hint: check that the acceptors are running; {remedy}"
            )
        } else if seeds.iter().any(|seed| matches!(seed, Seed::Failed(error) if error.is_http_reply())) {
            format!(
                "no member of a cluster answered ({all})\n\
                 hint: use the address of a learner, proposer or acceptor from the cluster file (in a \
                 local cluster, usually 127.0.0.1:7301); a gateway's address is for etcd clients such \
                 as `etcdctl`"
            )
        } else if seeds.iter().all(Seed::is_final) {
            all
        } else if seeds.iter().all(|seed| matches!(seed, Seed::Silent)) {
            format!(
                "timed out after {:.1?} while connecting to the cluster ({all})\n\
                 hint: check the addresses and the network, or allow more time",
                self.timeout
            )
        } else {
            format!(
                "no member of a cluster answered ({all})\n\
                 hint: check that the cluster is running, and that these are addresses of acceptors, \
                 proposers or learners, not of a gateway"
            )
        }
    }
}

/// The latest result of querying one seed address.
enum Seed {
    Silent,
    Unformed,
    Failed(LinkError),
}

impl Seed {
    /// Records the reply of this seed at `address`. Returns the cluster that the reply describes,
    /// if any.
    fn record(
        &mut self,
        address: &str,
        reply: Result<Option<(Cluster, Profile)>, LinkError>,
        seen: &mut Sightings,
    ) -> Result<Option<(Cluster, ClusterId)>, ConnectError> {
        *self = match reply {
            Ok(Some((cluster, profile))) => {
                let id = profile.id;
                seen.record(ClientKnowledge::ANY_MEMBER, address, Some(profile));
                return Ok(Some((cluster, id)));
            }
            Ok(None) => Seed::Unformed,
            Err(LinkError::Keys(error)) => return Err(ConnectError::Invalid(error.to_string())),
            Err(error) => Seed::Failed(error),
        };

        if !matches!(self, Seed::Failed(LinkError::NoHello(_))) {
            seen.record(ClientKnowledge::ANY_MEMBER, address, None);
        }
        Ok(None)
    }

    /// Whether the failure is permanent, so that a retry won't help.
    fn is_final(&self) -> bool {
        matches!(self, Seed::Failed(error) if error.is_lasting() || matches!(error, LinkError::OtherHost(_)))
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Seed::Silent => f.write_str("no answer"),
            Seed::Unformed => f.write_str("not part of a cluster yet"),
            Seed::Failed(error) => error.fmt(f),
        }
    }
}

impl From<&str> for Endpoints {
    fn from(addresses: &str) -> Endpoints {
        Endpoints::new([addresses])
    }
}

impl From<&String> for Endpoints {
    fn from(addresses: &String) -> Endpoints {
        Endpoints::new([addresses])
    }
}

impl From<String> for Endpoints {
    fn from(addresses: String) -> Endpoints {
        Endpoints::new([addresses])
    }
}

impl<S: AsRef<str>, const N: usize> From<[S; N]> for Endpoints {
    fn from(addresses: [S; N]) -> Endpoints {
        Endpoints::new(addresses)
    }
}

impl<S: AsRef<str>> From<&[S]> for Endpoints {
    fn from(addresses: &[S]) -> Endpoints {
        Endpoints::new(addresses)
    }
}

impl<S: AsRef<str>> From<Vec<S>> for Endpoints {
    fn from(addresses: Vec<S>) -> Endpoints {
        Endpoints::new(addresses)
    }
}

impl Client {
    /// Creates a client of the cluster that has a member at one of these addresses. This needs a
    /// tokio runtime, as [`Client::connect`] does, and is cancel-safe.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), synod_client::ConnectError> {
    /// use synod_client::{Client, Endpoints, Protection};
    ///
    /// let local = Client::connect_to("127.0.0.1:7301").await?;
    /// let hosts = Endpoints::new(["s1.example:7301", "s2.example:7301"]);
    /// let tls = Protection::Tls("keys/app".into());
    /// let remote = Client::connect_to(hosts.protection(tls)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_to(endpoints: impl Into<Endpoints>) -> Result<Client, ConnectError> {
        let endpoints = endpoints.into();
        Ok(Client::connect(endpoints.discover().await?, Options::default()))
    }

    /// Creates a client from the same environment variables as the `synod` command uses. An empty
    /// variable counts as unset. This needs a tokio runtime, as [`Client::connect`] does, and is
    /// cancel-safe.
    ///
    /// | variable | meaning |
    /// |---|---|
    /// | `SYNOD_ENDPOINTS` | comma-separated addresses of members |
    /// | `SYNOD_CLUSTER` | the cluster file, which is used if `SYNOD_ENDPOINTS` is unset |
    /// | `SYNOD_TLS` | the directory with `ca.pem` and `client.pem` |
    /// | `SYNOD_INSECURE` | `true` allows connections to other hosts without encryption |
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), synod_client::ConnectError> {
    /// let client = synod_client::Client::from_env().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn from_env() -> Result<Client, ConnectError> {
        let cluster = cluster_from(|name| std::env::var_os(name).filter(|value| !value.is_empty())).await?;
        Ok(Client::connect(cluster, Options::default()))
    }
}

/// Finds the cluster that the environment specifies. `variable` looks up an environment variable.
async fn cluster_from(variable: impl Fn(&str) -> Option<OsString>) -> Result<Cluster, ConnectError> {
    let invalid = |why: &str| ConnectError::Invalid(why.into());
    let is_insecure = match variable("SYNOD_INSECURE") {
        Some(value) if value != "true" && value != "false" => {
            return Err(invalid("SYNOD_INSECURE must be true or false"));
        }
        value => value.is_some_and(|value| value == "true"),
    };
    let protect =
        |configured| match variable("SYNOD_TLS").map_or(configured, |tls| Protection::Tls(tls.into())) {
            Protection::Tls(_) if is_insecure => Err(invalid(
                "SYNOD_INSECURE can't be combined with TLS\n\
                     hint: unset SYNOD_INSECURE, or remove the TLS setting",
            )),
            _ if is_insecure => Ok(Protection::Insecure),
            protection => Ok(protection),
        };

    if let Some(addresses) = variable("SYNOD_ENDPOINTS") {
        let endpoints =
            Endpoints::new([addresses.to_string_lossy()]).protection(protect(Protection::OwnHost)?);
        return endpoints.discover().await;
    }

    let unnamed = "no cluster is specified\n\
         hint: set SYNOD_ENDPOINTS to the host:port of a member, or SYNOD_CLUSTER to the cluster file";
    let cluster = Cluster::read(variable("SYNOD_CLUSTER").ok_or_else(|| invalid(unnamed))?)?;
    Ok(Cluster { protection: protect(cluster.protection)?, ..cluster })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(variables: &[(&str, &str)]) -> Result<Protection, String> {
        let variable = |name: &str| Some(variables.iter().find(|(known, _)| *known == name)?.1.into());
        cluster_from(variable).await.map(|cluster| cluster.protection).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn the_environment_names_a_cluster_or_gets_advice() {
        let file = ("SYNOD_CLUSTER", concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/local.toml"));
        let (tls, insecure) = (("SYNOD_TLS", "keys"), ("SYNOD_INSECURE", "true"));
        assert_eq!(read(&[file]).await, Ok(Protection::OwnHost));
        assert_eq!(read(&[file, tls]).await, Ok(Protection::Tls("keys".into())));
        assert_eq!(read(&[file, insecure]).await, Ok(Protection::Insecure));
        for (variables, advice) in [
            (&[][..], "no cluster is specified"),
            (&[file, tls, insecure], "unset SYNOD_INSECURE"),
            (&[file, ("SYNOD_INSECURE", "yes")], "true or false"),
            (&[file, ("SYNOD_ENDPOINTS", "http://127.0.0.1:1")], "without http://"),
            (&[("SYNOD_ENDPOINTS", " , ")], "no address"),
        ] {
            let error = read(variables).await.unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }
}
