//! `synod admin`: the subcommands that form a cluster, change its members, sites and leader,
//! recover and upgrade it, resolve divergence, scrub its files, set its limits, and create
//! certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use synod_admin::certificates::{self, AUTHORITY_KEY};
use synod_admin::membership::{self, Edit, HostReplacement, MemberAddress, Membership, parse_node};
use synod_admin::{ScopedCluster, bootstrap, status, wait_for_redundancy};
use synod_client::{CallError, Client, Failure, Refusal};
use synod_console::eprintln;
use synod_protocol::membership::redundancy::SpareDisks;
use synod_protocol::{AcceptorId, Cluster, LearnerId, MAX_VALUE_BYTES, NodeId, Rosters};

use super::recover::Recover;
use super::sites::{self, MoveLeader, Place};
use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::{self, Format, print_report};

/// The error for a subcommand that needs the cluster file, but was given member addresses.
pub(crate) const NEEDS_FILE: &str = "this command needs the cluster file; nothing was done\n\
     hint: pass --cluster FILE instead of --endpoints or SYNOD_ENDPOINTS";

/// Form a cluster, change its members, upgrade it, limit its size, or create certificates.
#[derive(Debug, Args)]
pub(crate) struct Admin {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Form (bootstrap) a new cluster: prepare all acceptors, then open them
    ///
    /// Every acceptor of the cluster file must be running; those that are still starting are waited
    /// for. First all of them record on disk that they are prepared; only then are they opened, and
    /// only open acceptors vote. If it is interrupted, run it again to resume. A cluster that is
    /// already formed is left unchanged.
    Form,
    /// Show the members, and any reconfiguration in progress
    Members {
        /// Write the cluster file with the current members to standard output
        #[arg(long)]
        toml: bool,
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table, conflicts_with = "toml")]
        output: Format,
    },
    /// Reconfigure the running cluster: replace, add, remove or move members
    ///
    /// Start new processes first, each with its id, --listen and an empty data directory; a learner
    /// may already be running as an observer. New acceptors catch up, then the old ones vote for
    /// the next roster. Clients are served meanwhile. If it is interrupted, run it again, on any
    /// host. Afterwards removed processes stop, and their directories may be deleted. It gives up
    /// after --deadline-ms without progress; with new processes, after at least 30 seconds.
    Change(Change),
    /// Show or change the members' sites, and the proposers' priorities
    ///
    /// The healthy proposer with the highest priority leads. A change takes effect at once,
    /// overrides the cluster files, and outlasts restarts. It needs a quorum of acceptors.
    Place(Place),
    /// Transfer leadership to another proposer, without failing any request
    ///
    /// Writes pause for about two round trips. If a healthy proposer has a higher priority than the
    /// new leader, it becomes the leader again after a few seconds; see `synod admin place`. A
    /// leader that receives SIGTERM transfers leadership automatically.
    MoveLeader(MoveLeader),
    /// Create a new cluster from the remains of one that has lost its quorum or all its learners
    ///
    /// It takes the newest state among the running processes and the named paths, and applies the
    /// acceptors' votes beyond it. It reports what is certain and what may be missing, and asks
    /// before it goes on. Then it forms the new cluster, whose processes must run with empty data
    /// directories, and restores the state with higher revisions. Survivors are only read. If it is
    /// interrupted, run it again. Afterwards the old data directories must stay out of service: a
    /// quorum of old members would be a second cluster.
    Recover(Recover),
    /// Raise the cluster version to this release's; older releases are refused afterwards
    ///
    /// Run it once every acceptor, proposer and learner runs this release and you no longer need to
    /// roll back, because the version can't be lowered. It checks all members, and changes nothing
    /// if one is older or doesn't answer. Clients are served meanwhile; clients and gateways of
    /// older releases go on working. If it is interrupted, run it again. `synod status` shows what
    /// it waits for.
    Upgrade,
    /// Show how the states of learners differ, or declare one of them right
    ///
    /// Learners compare their states continuously. If they differ and no majority decides, as
    /// between two learners, none of them serves clients. This lists the keys that differ, and
    /// exits with code 1 while a learner suspects divergence.
    Divergence {
        /// Declare this learner's state right: it serves again, and learners that differ from it
        /// halt
        #[arg(long, value_name = "LEARNER", value_parser = learner)]
        trust: Option<LearnerId>,
    },
    /// Check the files of acceptors and learners for corruption now, and repair them
    ///
    /// Each process also does this by itself, soon after its start and then daily. The cluster
    /// keeps serving. This exits with 1 if corruption remains, or a process couldn't be checked.
    Scrub {
        /// The processes, such as a1 l2 [default: all acceptors and learners]
        #[arg(value_name = "NAME", value_parser = membership::parse_node)]
        names: Vec<NodeId>,
        /// How to print the results
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Set a storage quota for all keys and values, allow larger values, or show both limits
    ///
    /// Above the quota, puts are refused; deletes and reads still work. A new cluster has no quota.
    Limit {
        /// The quota, such as 5000000, 500MB or 8GiB; 0 or `off` for none
        #[arg(long, value_name = "BYTES", value_parser = parse_size)]
        total_bytes: Option<u64>,
        /// Raise the limit of one value, up to 4MiB. It can't be lowered again. Leave the cluster
        /// file as it is
        #[arg(long, value_name = "BYTES", value_parser = parse_value_size)]
        value_bytes: Option<u64>,
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Create TLS certificates for all processes and clients
    ///
    /// Each process authenticates with its own file, such as a1.pem. Run this again within a year
    /// to renew all certificates, including those of users. Running processes load the new files
    /// without a restart.
    Certificates {
        /// The output directory; created if it is missing
        directory: PathBuf,
        /// Issue only a certificate for this user, whose roles `synod user give` assigns
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Replace the certificate authority (CA) and its key. Hosts and clients refuse the new
        /// certificates until they have the new ca.pem
        #[arg(long, conflicts_with = "user")]
        new_ca: bool,
    },
}

/// The flags of a reconfiguration.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("what").required(true).multiple(true))]
struct Change {
    /// Replace an acceptor by another one, or its lost disk by an empty one
    #[arg(long, value_name = "OLD[=NEW@HOST:PORT]", value_delimiter = ',', value_parser = replacement, group = "what")]
    replace: Vec<(AcceptorId, Option<MemberAddress>)>,
    /// Replace all roles of a lost host, and its entry of `gateways`, at the same address or on the
    /// host NEW. They keep their ids and ports; HOST:PORT names one server. Returns once the
    /// cluster tolerates a failure again
    #[arg(long, value_name = "HOST[=NEW]", group = "what", conflicts_with_all = ["replace", "add", "remove", "moved", "quorums", "survive"])]
    replace_host: Option<HostReplacement>,
    /// Add members
    #[arg(long, value_name = "NEW@HOST:PORT", value_delimiter = ',', group = "what")]
    add: Vec<MemberAddress>,
    /// Remove members
    #[arg(long, value_name = "OLD", value_delimiter = ',', value_parser = parse_node, group = "what")]
    remove: Vec<NodeId>,
    /// Change a member's address. Start the member there before you move another one
    #[arg(long = "move", value_name = "NODE@HOST:PORT", group = "what")]
    moved: Option<MemberAddress>,
    /// Sizes of Phase-1 and Phase-2 quorums [default: majorities]
    #[arg(long, value_name = "P1,P2", value_parser = quorums, group = "what")]
    quorums: Option<(usize, usize)>,
    /// Accept a lower fault tolerance than before: at least this many failed acceptors or learners
    #[arg(long, value_name = "FAILURES")]
    survive: Option<usize>,
    /// Don't wait until these acceptors answer and have caught up
    #[arg(long, value_name = "ACCEPTORS", value_delimiter = ',', value_parser = acceptor)]
    without: Vec<AcceptorId>,
}

fn acceptor(text: &str) -> Result<AcceptorId, String> {
    match parse_node(text)? {
        NodeId::Acceptor(id) => Ok(id),
        other => Err(format!("{other} is not an acceptor")),
    }
}

fn learner(text: &str) -> Result<LearnerId, String> {
    match parse_node(text)? {
        NodeId::Learner(id) => Ok(id),
        other => Err(format!("{other} is not a learner")),
    }
}

fn replacement(text: &str) -> Result<(AcceptorId, Option<MemberAddress>), String> {
    let (old, new) = text.split_once('=').map_or((text, None), |(old, new)| (old, Some(new)));
    let new = new.map(str::parse::<MemberAddress>).transpose()?;
    if let Some(MemberAddress { node, .. }) = &new {
        acceptor(&node.to_string())?;
    }
    Ok((acceptor(old)?, new))
}

fn quorums(text: &str) -> Result<(usize, usize), String> {
    let sizes = text.split_once(',').and_then(|(one, two)| Some((one.parse().ok()?, two.parse().ok()?)));
    sizes.ok_or_else(|| format!("`{text}` isn't like 3,3"))
}

impl Change {
    async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let Change { replace, replace_host, add, remove, moved, quorums, survive, without } = self;
        let without = without.into_iter().collect();

        // New processes may need a while to start and to catch up.
        let has_newcomers = replace_host.is_some() || !add.is_empty() || !replace.is_empty();
        let timeout =
            invocation.deadline.max(if has_newcomers { bootstrap::STARTUP_TIMEOUT } else { Duration::ZERO });

        let (rosters, changed) = if let Some(host) = replace_host {
            replace_lost_host(&invocation.cluster, &host, without, timeout).await?
        } else {
            let edit = Edit { replace, add, remove, moved, quorums, survive, without };
            membership::reconfigure(&invocation.cluster, &edit, timeout, |line| eprintln!("{line}")).await?
        };

        let cluster = invocation.cluster.with_rosters(&rosters, None);
        sites::report_tolerance(&cluster, &sites::known_placement(invocation, &cluster).await);
        let how = if changed { "done" } else { "nothing to do" };
        eprintln!("{how}: membership version {} is in effect", rosters.now.number);
        Ok(Exit::Ok)
    }
}

/// Replaces a lost host's roles, and waits until the new processes have caught up and the cluster's
/// redundancy is restored. Returns the rosters, and whether anything had to be changed.
async fn replace_lost_host(
    file: &ScopedCluster,
    host: &HostReplacement,
    without: BTreeSet<AcceptorId>,
    timeout: Duration,
) -> anyhow::Result<(Rosters, bool)> {
    let report = |line: &str| eprintln!("{line}");
    let (rosters, changed) = host.admit(file, without, timeout, report).await?;

    let current = file.locate_members(&rosters, membership::RPC_TIMEOUT).await;
    let newcomers = Vec::from_iter(host.roles(&rosters.now)?.into_keys());
    let status = wait_for_redundancy(&current, &newcomers, timeout, report).await?;
    if let Some(trouble) = host.check_gateway(file, &current).await {
        eprintln!("warning: {trouble}");
    }

    eprintln!("the cluster survives the loss of {}", status.spare_disks());
    Ok((rosters, changed))
}

impl Admin {
    /// The output directory, if the subcommand is `certificates`.
    pub(crate) fn makes_certificates(&self) -> Option<PathBuf> {
        match &self.step {
            Step::Certificates { directory, .. } => Some(directory.clone()),
            Step::Form
            | Step::Members { .. }
            | Step::Limit { .. }
            | Step::Change(_)
            | Step::Place(_)
            | Step::MoveLeader(_)
            | Step::Recover(_)
            | Step::Upgrade
            | Step::Scrub { .. }
            | Step::Divergence { .. } => None,
        }
    }

    /// Whether the subcommand needs the cluster file. For these subcommands, member addresses
    /// aren't enough, because the members don't report everything that the file contains.
    pub(crate) fn needs_file(&self) -> bool {
        matches!(
            self.step,
            Step::Form | Step::Recover(_) | Step::Members { toml: true, .. } | Step::Certificates { .. }
        )
    }

    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        if self.needs_file() && invocation.file.is_none() {
            anyhow::bail!(crate::exit::Usage(NEEDS_FILE.into()));
        }

        match self.step {
            Step::Form => {
                if let Some(loss) = status::status(&invocation.cluster).await.loss_of_acceptors() {
                    anyhow::bail!("refusing to form a new cluster: {loss}");
                }
                let mut states = BTreeMap::new();
                let report = |acceptor, line: &str| drop(states.insert(acceptor, line.to_string()));
                let formed = bootstrap::form(&invocation.cluster, bootstrap::STARTUP_TIMEOUT, report).await;
                let formed =
                    formed.inspect_err(|_| states.iter().for_each(|(id, line)| eprintln!("{id}: {line}")))?;

                let how = if formed.already { "already formed" } else { "formed" };
                eprintln!("{how}: cluster {}", formed.cluster);
                report_spare_disks(&invocation.cluster, formed.already).await;
                sites::report_tolerance(
                    &invocation.cluster,
                    &sites::known_placement(invocation, &invocation.cluster).await,
                );
                Ok(Exit::Ok)
            }
            Step::Members { toml: true, .. } => {
                let file = invocation.file.as_deref().unwrap_or_else(|| Path::new(""));
                let text = std::fs::read_to_string(file)?;
                let present = membership::discover(&invocation.cluster, membership::RPC_TIMEOUT).await?;
                let placement = sites::known_placement(invocation, &present.cluster).await;
                let mut cluster = invocation.cluster.with_rosters(&present.rosters, None).to_cluster();
                cluster.gateways = membership::current_gateways(&invocation.cluster, &cluster).await;
                for entry in
                    cluster.gateways.iter().filter(|entry| !invocation.cluster.gateways.contains(entry))
                {
                    eprintln!(
                        "note: {entry} is new in `gateways`, so a synod-server on that host will listen there; if it \
                         is a separate gateway or a proxy, start that server with --gateway"
                    );
                }

                cluster.settings.placement = placement;
                let file = membership::cluster_file(&text, &cluster)?;
                output::print(format!("{file}\n").as_bytes());
                Ok(Exit::Ok)
            }
            Step::Members { toml: false, output } => {
                let present = membership::discover(&invocation.cluster, membership::RPC_TIMEOUT).await?;
                let next_roster = status::status(&present.cluster).await.next_roster;
                output.result(
                    &members_object(&present, next_roster),
                    membership::describe(&present, next_roster),
                );
                Ok(Exit::Ok)
            }
            Step::Recover(recover) => recover.run(invocation).await,
            Step::Upgrade => {
                let timeout = invocation.deadline.max(bootstrap::STARTUP_TIMEOUT);
                let version =
                    synod_admin::upgrade(&invocation.cluster, timeout, |line| eprintln!("{line}")).await?;
                eprintln!("done: cluster version {version}");
                Ok(Exit::Ok)
            }
            Step::Scrub { names, output } => {
                let scrubbed =
                    synod_admin::scrub(&invocation.cluster, &names, |line| eprintln!("{line}")).await;
                let scrubbed = scrubbed.map_err(|error| crate::exit::Usage(error.to_string()))?;
                output.report(&scrubbed)?;
                Ok(if scrubbed.is_clean() { Exit::Ok } else { Exit::Failed })
            }
            Step::Divergence { trust: None } => {
                let divergence = synod_admin::divergence(&invocation.cluster).await?;
                print_report(&divergence);
                anyhow::ensure!(
                    divergence.has_answers(),
                    "no learner answered\nhint: run `synod status` to see which processes are down"
                );
                Ok(if divergence.is_suspected() { Exit::Failed } else { Exit::Ok })
            }
            Step::Divergence { trust: Some(right) } => {
                for wrong in synod_admin::trust(&invocation.cluster, right).await? {
                    eprintln!(
                        "{wrong} has a different state, and won't serve clients\n\
                         hint: move its data directory away and start it again, so that it fetches a \
                         snapshot"
                    );
                }
                eprintln!("done: the state of {right} is now trusted");
                Ok(Exit::Ok)
            }
            Step::Place(place) => place.run(invocation).await,
            Step::MoveLeader(step) => step.run(invocation).await,
            Step::Limit { total_bytes, value_bytes, output } => {
                limit(invocation, total_bytes, value_bytes, output).await
            }
            Step::Change(change) => change.run(invocation).await,
            Step::Certificates { directory, user: Some(user), .. } => {
                let now = SystemTime::now();
                // `make_for_user` checks that the running cluster trusts the CA in the output
                // directory. For that, it needs the certificate directory that the cluster file
                // names, so read the file again. In `invocation.cluster`, that setting was
                // overridden with the output directory.
                let cluster = Cluster::read(invocation.file.clone().unwrap_or_default())?;
                let own = certificates::make_for_user(&cluster, &directory, &user, now)?;
                let own = own.display();
                eprintln!("created {own}; give it to the user, who passes it with --tls");
                Ok(Exit::Ok)
            }
            Step::Certificates { directory, user: None, new_ca } => {
                if let Some(name) = certificates::foreign_name(&invocation.cluster, &directory) {
                    anyhow::bail!(
                        "{} has the certificates of another cluster, such as {name:?}; nothing was changed\n\
                         hint: use a separate directory for each cluster. To share a CA, copy ca.pem and \
                         {AUTHORITY_KEY} into it",
                        directory.display()
                    );
                }

                let is_new = new_ca || !directory.join(AUTHORITY_KEY).exists();
                let make = if new_ca { certificates::make_with_new_authority } else { certificates::make };
                let files = make(&invocation.cluster, &directory, SystemTime::now())?;

                let names: Vec<_> = files
                    .iter()
                    .filter_map(|file| Some(file.strip_prefix(&directory).ok()?.to_string_lossy()))
                    .collect();
                eprintln!("created {} in {}", names.join(", "), directory.display());
                let kept = certificates::unlisted_hosts(&invocation.cluster, &directory);
                if !kept.is_empty() {
                    eprintln!(
                        "gateway.pem keeps these hosts, although `gateways` in the cluster file doesn't list them: {}. To remove \
                         them, delete gateway.pem and run this command again",
                        kept.join(", ")
                    );
                }

                if is_new {
                    eprintln!(
                        "created a new certificate authority (CA); if the cluster is already running, \
                         give its processes the new ca.pem first"
                    );
                }

                eprintln!(
                    "copy ca.pem to every host, together with the files of the host's own processes; to \
                     use `synod` there, add client.pem"
                );
                eprintln!(
                    "{AUTHORITY_KEY} can sign a certificate for any name, so keep it secret and don't \
                     copy it to the hosts"
                );
                Ok(Exit::Ok)
            }
        }
    }
}

/// The members as JSON. `next` is the number of the next roster, if there is one.
fn members_object(present: &Membership, next: Option<u64>) -> Value {
    let roster = &present.rosters.now;
    let members = roster.nodes().map(|(node, address)| {
        let disk = if let NodeId::Acceptor(id) = node { roster.disks.get(id) } else { None };
        json!({ "id": node.to_string(), "address": address, "disk": disk.map(ToString::to_string) })
    });

    json!({
        "cluster": present.id.to_string(),
        "number": roster.number,
        "next_number": next,
        "quorums": { "phase1": roster.quorums.phase1(), "phase2": roster.quorums.phase2() },
        "failures_survived": roster.quorums.failures_survived(),
        "members": Vec::from_iter(members),
    })
}

/// Prints how many disks the cluster can lose. If `has_data` is set, the number comes from the
/// members' status. Otherwise the cluster has just been formed, and its learners may not be running
/// yet, so the number is computed from the cluster file.
async fn report_spare_disks(cluster: &Cluster, has_data: bool) {
    let (acceptors, learners) = (cluster.quorums.count(), cluster.learners.len());
    let spare = match has_data {
        true => status::status(cluster).await.spare_disks(),
        false => SpareDisks::new(&cluster.quorums, acceptors, acceptors, learners).describe(learners),
    };
    eprintln!("the cluster survives the loss of {spare}");
}

/// Parses a size such as `5000000`, `500MB` or `8GiB` into bytes. `off` means 0.
fn parse_size(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase().replace('_', "");
    let (number, unit) = lower.split_at(lower.find(|it: char| !it.is_ascii_digit()).unwrap_or(lower.len()));
    let power =
        |units: [&str; 5], base: u64| Some(base.pow(units.iter().position(|it| *it == unit.trim())? as u32));
    let factor =
        power(["", "kb", "mb", "gb", "tb"], 1_000).or(power(["b", "kib", "mib", "gib", "tib"], 1_024));
    let bytes = factor.and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor));
    bytes
        .or((lower == "off").then_some(0))
        .ok_or_else(|| "expected a size such as 5000000, 500MB or 8GiB, or `off`".into())
}

fn parse_value_size(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text).ok().filter(|bytes| (1..=MAX_VALUE_BYTES).contains(bytes));
    bytes.ok_or_else(|| "expected a size such as 2000000, 1536KiB or 3MB, up to 4MiB".into())
}

async fn raise_value_limit(client: &Client, bytes: u64) -> anyhow::Result<()> {
    let raised = client.raise_value_limit(bytes).await;
    ensure!(
        raised != Err(Failure::Refused(Refusal::Unsound).into()),
        "--value-bytes needs cluster version 6; nothing was changed\n\
         hint: raise the cluster version with `synod admin upgrade`"
    );

    let in_force = raised?;
    ensure!(
        in_force == bytes,
        "the limit for a value is already {in_force} bytes, and can't be lowered; nothing was changed"
    );
    Ok(())
}

/// In etcd mode, warns if the members' flags will replace the new quota of `bytes`.
async fn warn_if_flags_override(cluster: &Cluster, bytes: u64) {
    // The quota has been set, so a failure to read the roster doesn't fail the command.
    let Ok(present) = membership::discover(cluster, membership::RPC_TIMEOUT).await else { return };

    if let Some(flag) = status::quota_of_flags(&present.rosters.now).filter(|flag| *flag != bytes) {
        eprintln!(
            "warning: this quota lasts only until a member restarts, because all voting members have \
             --quota-backend-bytes {flag}\n\
             hint: to keep it, change that flag to {bytes} on all members before you restart any"
        );
    }
}

/// Runs `synod admin limit`: sets the limits that are given, and prints the current limits.
async fn limit(
    invocation: &Invocation,
    total_bytes: Option<u64>,
    value_bytes: Option<u64>,
    output: Format,
) -> anyhow::Result<Exit> {
    let client = invocation.client();
    if let Some(bytes) = value_bytes {
        raise_value_limit(&client, bytes).await?;
    }

    if let Some(bytes) = total_bytes {
        let done = client.limit_total_bytes(bytes).await;
        if done == Err(CallError::Unknown) {
            eprintln!(
                "a storage quota needs cluster version 2 or higher\n\
                 hint: raise the cluster version with `synod admin upgrade`"
            );
        }
        done?;
        warn_if_flags_override(&invocation.cluster, bytes).await;
    }

    // The order of these two reads matters. The value limit is read with a quorum read, so
    // afterwards at least one learner has applied the newest quota. The status takes the quota from
    // the learner that has applied the most, and is therefore up to date.
    let value_limit = client.value_limit().await?;
    let quota = status::status(&invocation.cluster).await.total;
    let object = json!({
        "limit_bytes": quota.map(|quota| quota.most_bytes),
        "used_bytes": quota.filter(|quota| quota.is_counted).map(|quota| quota.bytes),
        "value_bytes": value_limit,
    });

    // Scripts expect a single line, with the quota. So add a line for the value limit only if
    // `--value-bytes` was given, or if the limit was raised earlier.
    let text = if value_bytes.is_some() || value_limit > invocation.cluster.limits.value_bytes {
        let total = quota.map_or("no storage quota".into(), status::quota_usage);
        format!("{total}\nthe value size limit is {value_limit} bytes")
    } else {
        quota.map_or("no limit".into(), status::quota_usage)
    };
    output.result(&object, text);
    Ok(Exit::Ok)
}
