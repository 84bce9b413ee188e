//! Checks that a gateway's certificate is meant for a server, and names the hosts of the URLs that
//! the gateway advertises.
//!
//! A missing host isn't always a mistake: a load balancer may present its own certificate there, or
//! clients may use another name. So it counts as a fault only if an earlier certificate of the
//! running process had that host, or if the certificate names none of the configured hosts, which
//! also fails `--check-config`. Otherwise it causes a warning.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::Cluster;

use super::external::usage_defect;
use super::{ExternalCertificates, Source, certificates, has_name};

/// The hosts that a running gateway advertises. They are checked until this value is dropped.
#[derive(Debug)]
pub struct AdvertisedHosts {
    source: Source,
    /// Each host, and whether one of this process's certificates has named it.
    hosts: Mutex<BTreeMap<String, bool>>,
    /// Whether the operator has configured the URLs. Otherwise the gateway has derived them from
    /// its listen address, and clients may not use them at all.
    is_configured: bool,
}

/// The advertised hosts that a certificate lacks.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the certificate {} doesn't name the advertised host {}", file.display(), hosts.join(" or "))]
pub struct MissingHosts {
    file: PathBuf,
    hosts: Vec<String>,
    /// Whether the certificate names none of the advertised hosts.
    pub are_all_missing: bool,
}

fn registered() -> MutexGuard<'static, Vec<Weak<AdvertisedHosts>>> {
    static ALL: Mutex<Vec<Weak<AdvertisedHosts>>> = Mutex::new(Vec::new());
    let mut all = ALL.lock();
    all.retain(|hosts| hosts.strong_count() > 0);
    all
}

/// The hosts of the `https` URLs, without wildcard addresses.
fn hosts_of(urls: &[String]) -> impl Iterator<Item = &str> {
    let addresses = urls.iter().filter_map(|url| url.strip_prefix("https://")?.split('/').next());
    let hosts = addresses.filter_map(|address| match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => address.split(':').next(),
    });
    hosts.filter(|host| !["", "0.0.0.0", "::"].contains(host))
}

/// The file with the certificate that a gateway presents. `None` for the self-signed certificate of
/// `--auto-tls`, which clients can't verify anyway.
fn certificate_file(source: &Source) -> Option<PathBuf> {
    let directory = source.file.parent()?;
    match ExternalCertificates::read(directory).ok()? {
        Some(ExternalCertificates { identity: [file, _], .. }) => {
            (!file.starts_with(directory)).then_some(file)
        }
        None => Some(source.file.clone()),
    }
}

/// Explains why clients refuse the gateway certificate of `cluster`, if it isn't meant for a
/// server.
pub fn gateway_usage_defect(cluster: &Cluster) -> Option<String> {
    usage_defect(&certificate_file(&Source::of_gateway(cluster)?)?)
}

impl MissingHosts {
    /// Checks the certificate in `file` against the advertised `urls`. `None` if no host is
    /// missing, or if the file can't be read.
    pub fn in_file(file: &Path, urls: &[String]) -> Option<MissingHosts> {
        MissingHosts::among(file, &Vec::from_iter(hosts_of(urls)))
    }

    /// Like [`MissingHosts::in_file`], for the gateway certificate of a cluster file.
    pub fn of_gateway(cluster: &Cluster, urls: &[String]) -> Option<MissingHosts> {
        MissingHosts::in_file(&certificate_file(&Source::of_gateway(cluster)?)?, urls)
    }

    fn among(file: &Path, advertised: &[&str]) -> Option<MissingHosts> {
        let chain = certificates(file).ok()?;
        let missing = advertised.iter().filter(|host| !has_name(&chain[0], host));
        let hosts = Vec::from_iter(missing.map(ToString::to_string));
        let are_all_missing = hosts.len() == advertised.len();
        (!hosts.is_empty()).then(|| MissingHosts { file: file.into(), hosts, are_all_missing })
    }
}

impl AdvertisedHosts {
    /// Registers the `urls` of a gateway that uses the certificate of `cluster`. Returns `None` if
    /// that gateway doesn't use TLS.
    pub fn register(cluster: &Cluster, urls: &[String], is_configured: bool) -> Option<Arc<AdvertisedHosts>> {
        let source = Source::of_gateway(cluster)?;
        let hosts = Mutex::new(hosts_of(urls).map(|host| (host.into(), false)).collect());
        let advertised = Arc::new(AdvertisedHosts { source, hosts, is_configured });

        // The first check records which hosts the original certificate names.
        advertised.missing(true);
        registered().push(Arc::downgrade(&advertised));
        Some(advertised)
    }

    /// Among the hosts that an earlier certificate has named, or else among the others, those that
    /// the current certificate lacks.
    fn missing(&self, was_named: bool) -> Option<MissingHosts> {
        let file = certificate_file(&self.source)?;
        let chain = certificates(&file).ok()?;

        let mut hosts = self.hosts.lock();
        for (host, named) in hosts.iter_mut() {
            *named |= has_name(&chain[0], host);
        }
        let selected = hosts.iter().filter(|(_, named)| **named == was_named).map(|(host, _)| host.as_str());
        let missing = MissingHosts::among(&file, &Vec::from_iter(selected))?;
        Some(MissingHosts { are_all_missing: missing.hosts.len() == hosts.len(), ..missing })
    }

    fn fault(&self) -> Option<MissingHosts> {
        self.missing(true)
            .or_else(|| self.missing(false).filter(|it| self.is_configured && it.are_all_missing))
    }
}

fn of_cluster(cluster: &Cluster) -> Vec<Arc<AdvertisedHosts>> {
    let source = Source::of_gateway(cluster);
    registered().iter().filter_map(Weak::upgrade).filter(|it| Some(&it.source) == source.as_ref()).collect()
}

/// The advertised hosts that a renewal has dropped from the certificate of this process's gateway.
/// A restart forgets the earlier certificates, so all configured hosts count if all are missing.
pub(super) fn lost_hosts(cluster: &Cluster) -> Option<MissingHosts> {
    of_cluster(cluster).iter().find_map(|advertised| advertised.fault())
}

/// A warning, if this process's gateway is configured to advertise a host that its certificate has
/// never named, and that isn't a fault.
pub fn advertised_host_warning(cluster: &Cluster) -> Option<String> {
    let all = of_cluster(cluster);
    let mut configured = all.iter().filter(|it| it.is_configured);
    let missing = configured.find_map(|it| it.missing(false).filter(|it| !it.are_all_missing))?;
    Some(format!("{missing}, so clients that connect there will refuse it; add the host to the certificate"))
}
