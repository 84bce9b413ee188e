//! Produces the cluster files of new local clusters: reads an existing file or the built-in
//! example, replaces its ports if they are taken, and writes the copy atomically.
//!
//! To *claim* a port is to reserve it with an advisory lock, so that no other local cluster picks
//! it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use synod_console::{cluster, local_cluster, println};
use synod_journal::directory::{Readers, replace};
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;

use super::ports::Ports;
use super::preflight::unavailable_addresses;

/// The path of the example cluster file in a clone of the repository. If that file is missing, a
/// built-in copy is used.
pub const EXAMPLE: &str = local_cluster::EXAMPLE;
const EXAMPLE_TEXT: &str = include_str!("../../local.toml");

/// Reads a cluster file, and returns it both parsed and as text. The paths of certificates in the
/// text are made absolute, so that a copy works in any directory.
pub(crate) fn read_for_copy(original: &Path) -> Result<(Cluster, String)> {
    let (cluster, mut text) = if original == Path::new(EXAMPLE) && !original.exists() {
        (Cluster::parse(EXAMPLE_TEXT, &[])?, EXAMPLE_TEXT.to_string())
    } else {
        cluster::read(original, &[])?
    };

    let certificates = |cluster: &Cluster| match &cluster.protection {
        Protection::Tls(directory) => [Some(directory.clone()), cluster.gateway_tls.clone()],
        Protection::OwnHost | Protection::Insecure => [None, cluster.gateway_tls.clone()],
    };
    for directories in certificates(&Cluster::parse(&text, &[])?).into_iter().zip(certificates(&cluster)) {
        let (Some(written), Some(found)) = directories else { continue };
        text = replace_relative_path(&text, &written, &std::path::absolute(found)?);
    }
    Ok((cluster, text))
}

/// If the path `written` is relative, replaces it with `absolute` wherever it appears in `text` as
/// a TOML string, in double or single quotes.
fn replace_relative_path(text: &str, written: &Path, absolute: &Path) -> String {
    if written.is_absolute() {
        return text.into();
    }
    let new = format!("{absolute:?}");
    text.replace(&format!("{written:?}"), &new).replace(&format!("'{}'", written.display()), &new)
}

/// Returns the text for a copy of the cluster file `original`, and claims the copy's ports in
/// `ports`, which must be empty.
///
/// If any of the original ports is in use, or claimed by another cluster, the copy gets new ports.
pub(super) fn copy_on_free_ports(original: &Path, ports: &mut Ports) -> Result<String> {
    let (cluster, text) = read_for_copy(original)?;
    if ports.try_claim_cluster(&cluster) && unavailable_addresses(&cluster, None).is_empty() {
        return Ok(text);
    }

    // The copy won't use the original ports, so release any claims on them. The cluster that does
    // use those ports may need to claim them.
    *ports = Ports::default();
    println!("some addresses of {} are in use, so this cluster uses other ports", original.display());
    copy_on_new_ports(original, ports)
}

/// Like [`copy_on_free_ports`], but the copy always gets new ports.
pub(crate) fn copy_on_new_ports(original: &Path, ports: &mut Ports) -> Result<String> {
    let (cluster, text) = read_for_copy(original)?;
    let addresses = cluster.nodes().map(|(_, address)| address);
    let addresses: Vec<&str> = addresses.chain(cluster.gateways.iter().map(String::as_str)).collect();

    let free = ports.claim_addresses(addresses.len())?;
    Ok(replace_addresses(&text, addresses.into_iter().zip(free)))
}

/// Replaces addresses in the text of a cluster file. `pairs` contains each old address with its
/// replacement. A new address is never replaced again, even if it equals one of the old ones.
fn replace_addresses<'a>(text: &str, pairs: impl Iterator<Item = (&'a str, String)>) -> String {
    let new: BTreeMap<_, _> = pairs.collect();
    let replace_between = |quote: &str, text: &str| -> String {
        let pieces = text.split(quote).map(|piece| new.get(piece).map_or(piece, String::as_str));
        pieces.collect::<Vec<_>>().join(quote)
    };

    // A TOML string has either double or single quotes.
    let text = replace_between("\"", text);
    replace_between("'", &text)
}

/// Atomically writes `text` as the cluster file in `data_dir`, and returns the file's path.
pub(crate) fn write_cluster_file(text: &str, data_dir: &Path) -> Result<PathBuf> {
    std::fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
    let file = data_dir.join(local_cluster::FILE);
    replace(&file, text.as_bytes(), Readers::All)
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_replaced_once_in_both_kinds_of_string() {
        let pairs = [("h:1", "h:2".to_string()), ("h:2", "h:3".to_string())];
        let text = replace_addresses("# it's\n1 = \"h:1\"\n2 = 'h:2'\n3 = 'h:11'", pairs.into_iter());
        assert_eq!(text, "# it's\n1 = \"h:2\"\n2 = 'h:3'\n3 = 'h:11'", "an address is wrong");
    }

    #[test]
    fn relative_paths_are_replaced_in_both_kinds_of_string() {
        for text in ["tls = \"keys\"", "tls = 'keys'"] {
            let text = replace_relative_path(text, Path::new("keys"), Path::new("/etc/keys"));
            assert_eq!(text, "tls = \"/etc/keys\"", "a path stays relative");
        }
    }
}
