//! `synod admin place`, which shows and sets the members' sites and the proposers' priorities, and
//! `synod admin move-leader`, which transfers leadership.

use clap::Args;
use serde_json::json;
use synod_admin::membership::{self, parse_node};
use synod_admin::{MoveError, PlaceError, SiteTolerance};
use synod_console::{eprintln, println};
use synod_protocol::{Cluster, Location, NodeId, Placement, ProposerId, Site, printable};

use crate::exit::{Exit, Usage};
use crate::invocation::Invocation;
use crate::output::{Format, print_json};

/// The arguments of `synod admin place`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("how").multiple(true).requires("members"))]
pub(super) struct Place {
    /// The members to change, such as a1,p1,l1 [default: show all, and change none]
    #[arg(value_delimiter = ',', value_parser = parse_node, requires = "how")]
    members: Vec<NodeId>,
    /// Their site: a group of hosts that may fail together
    #[arg(long, value_name = "NAME", value_parser = |name: &str| Site::try_from(name.to_string()), group = "how")]
    site: Option<Site>,
    /// The priority of these proposers; a higher number is preferred, and the default is 0
    #[arg(long, value_name = "N", group = "how")]
    priority: Option<u32>,
    /// Undo earlier changes, so that the settings in the cluster files apply again
    #[arg(long, group = "how", conflicts_with_all = ["site", "priority"])]
    reset: bool,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Place {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let cluster = membership::discover(&invocation.cluster, membership::RPC_TIMEOUT).await?.cluster;
        let location = if self.reset { Location::default() } else { Location::new(self.site, self.priority) };
        let placement = match self.members.as_slice() {
            [] => known_placement(invocation, &cluster).await,
            members => match synod_admin::place(&cluster, members, &location).await {
                Err(error @ (PlaceError::NoMember(_) | PlaceError::NoProposer(_))) => {
                    anyhow::bail!(Usage(error.to_string()))
                }
                placed => placed?,
            },
        };
        print_placement(&cluster, &placement, self.output);
        report_tolerance(&cluster, &placement);
        Ok(Exit::Ok)
    }
}

fn print_placement(cluster: &Cluster, placement: &Placement, output: Format) {
    if output != Format::Json {
        println!("{:<4} {:<8} SITE", "NODE", "PRIORITY");
    }

    for (node, _) in cluster.nodes().chain(cluster.observers()) {
        let priority = if let NodeId::Proposer(id) = node { Some(placement.priority(id)) } else { None };
        let site = placement.site(node).map(Site::to_string);
        if output == Format::Json {
            print_json(&json!({ "id": node.to_string(), "priority": priority, "site": site }));
        } else {
            let priority = priority.map(|priority| priority.to_string()).unwrap_or_default();
            println!("{node:<4} {priority:<8} {}", printable(site.as_deref().unwrap_or("-")));
        }
    }
}

/// The sites and priorities that the members of `cluster` report. If a member's site isn't
/// reported, it is taken from the cluster file. If nothing is reported at all, both sites and
/// priorities come from the file.
pub(super) async fn known_placement(invocation: &Invocation, cluster: &Cluster) -> Placement {
    let file = &invocation.cluster.settings.placement;
    let Some(reported) = synod_admin::placement(cluster).await else { return file.clone() };
    let location =
        |(node, _)| (node, reported.location(node).or(&Location::new(file.site(node).cloned(), None)));
    cluster.nodes().chain(cluster.observers()).map(location).collect()
}

/// Prints which sites `cluster` can lose and still keep serving, assuming that all its members are
/// up. Prints a warning if it can't afford to lose any site, and nothing if no member has a site.
pub(super) fn report_tolerance(cluster: &Cluster, placement: &Placement) {
    match SiteTolerance::new(cluster, placement, |_| true) {
        Some(sites) if sites.may_lose.is_empty() => eprintln!("warning: {sites}"),
        Some(sites) => eprintln!("sites: {sites}"),
        None => {}
    }
}

/// The arguments of `synod admin move-leader`.
#[derive(Debug, Args)]
pub(super) struct MoveLeader {
    /// The new leader, such as p2 [default: the healthy proposer with the highest priority]
    #[arg(value_parser = proposer)]
    to: Option<ProposerId>,
}

fn proposer(text: &str) -> Result<ProposerId, String> {
    match parse_node(text)? {
        NodeId::Proposer(id) => Ok(id),
        other => Err(format!("{other} is not a proposer, and only a proposer can be the leader")),
    }
}

impl MoveLeader {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let cluster = membership::current_cluster(&invocation.cluster).await;
        let (before, after) = match synod_admin::move_leader(&cluster, self.to, invocation.deadline).await {
            Err(error @ MoveError::NoMember(_)) => anyhow::bail!(Usage(error.to_string())),
            moved => moved?,
        };
        match before == after {
            true => eprintln!("nothing to do: {after} is already the leader"),
            false => eprintln!("done: {after} has taken over from {before}"),
        }

        let placement = known_placement(invocation, &cluster).await;
        let best = cluster.proposers.keys().max_by_key(|id| placement.priority(**id));
        if let Some(best) = best.filter(|best| placement.priority(**best) > placement.priority(after)) {
            eprintln!(
                "{best} has a higher priority, and will become the leader again while it is healthy; \
                 change priorities with `synod admin place`"
            );
        }
        Ok(Exit::Ok)
    }
}
