//! Measures how a server's CPU time per request grows with the amount of data or the number of
//! clients. Each *shape* (a kind of request, with its setup) is measured at a size N and at 10 N.
//!
//! Each measurement starts a new cluster of one member, which is configured with etcd's flags.
//! Three servers are compared: Synod with the memory engine, Synod with the disk engine, and etcd.

mod member;
mod requests;
mod shapes;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::remove_data_on_success;
use member::{Cost, Member, Server};
use shapes::{SHAPES, Shape};

/// The timeout of one measurement, including its preparation.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The costs of one shape at N and 10 N. A measurement that failed is `None`.
#[derive(Debug, Serialize)]
pub(crate) struct Costs {
    shape: &'static str,
    n: usize,
    unit: &'static str,
    memory: [Option<Cost>; 2],
    disk: [Option<Cost>; 2],
    etcd: [Option<Cost>; 2],
}

impl Costs {
    /// The header of a Markdown table of costs.
    pub(crate) const HEADER: &str = "| shape | N | CPU ms per call: memory | disk | etcd | wall ms per call: memory | disk | etcd |\n|---|---|---|---|---|---|---|---|";

    /// One row of the table that begins with `HEADER`.
    pub(crate) fn row(&self) -> String {
        let cells = |pick: fn(Cost) -> f64| {
            let text = |cost: Option<Cost>| cost.map_or("failed".into(), |cost| format!("{:.2}", pick(cost)));
            [self.memory, self.disk, self.etcd].map(|both| both.map(text).join(" → ")).join(" | ")
        };
        let Costs { shape, n, unit, .. } = self;
        format!("| {shape} | {n} {unit} | {} | {} |", cells(|cost| cost.cpu_ms), cells(|cost| cost.wall_ms))
    }
}

/// The names of all shapes.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    SHAPES.iter().map(|shape| shape.name)
}

/// Measures the named shapes, or all if none is named.
///
/// # Errors
/// Fails at once if a server doesn't start. If a measurement fails, the remaining measurements
/// still run, and the error is returned at the end.
pub(crate) async fn run(
    names: &[String],
    bin_dir: &Path,
    dir: &Path,
    report: impl Fn(&Costs) -> Result<()>,
) -> Result<()> {
    let mut failures = Vec::new();
    for &Shape { name, n, unit, run } in SHAPES {
        if !names.is_empty() && !names.iter().any(|wanted| wanted == name) {
            continue;
        }

        let mut measure = async |server: Server| {
            let mut costs = [None; 2];
            for (cost, size) in costs.iter_mut().zip([n, 10 * n]) {
                let dir = dir.join(format!("{name}-{server:?}-{size}"));
                let member = Member::start(server, bin_dir, &dir).await?;
                let outcome =
                    tokio::time::timeout(TIMEOUT, run(&member, size)).await.context("timed out").flatten();
                drop(member);

                match remove_data_on_success(outcome, &dir) {
                    Ok(measured) => *cost = Some(measured),
                    Err(error) => failures.push(format!("{error:#}")),
                }
            }
            anyhow::Ok(costs)
        };
        let memory = measure(Server::Memory).await?;
        let disk = measure(Server::Disk).await?;
        let etcd = measure(Server::Etcd).await?;
        report(&Costs { shape: name, n, unit, memory, disk, etcd })?;
    }

    ensure!(failures.is_empty(), "some measurements failed:\n{}", failures.join("\n"));
    remove_data_on_success(Ok(()), dir)
}
