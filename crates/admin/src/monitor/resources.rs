//! The dashboard's figures for the use of the storage quota, disk space and memory. The disk figure
//! is that of the process with the least free space. The memory figure is that of the process that
//! is closest to its limit.

use serde::Serialize;
use synod_protocol::message::Status;

use super::samples::Samples;

/// The current use of each resource. A resource is absent if none of the answering processes
/// reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Resources {
    quota: Option<Usage>,
    disk: Option<FreeSpace>,
    memory: Option<Usage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Usage {
    id: String,
    used_bytes: u64,
    limit_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct FreeSpace {
    id: String,
    free_bytes: u64,
    /// The size of the disk, which releases before 0.1.5 don't report.
    total_bytes: Option<u64>,
}

impl Resources {
    pub(super) fn of(all: &Samples) -> Resources {
        let samples = || {
            all.processes.iter().filter_map(|(node, process)| {
                Some((node.to_string(), process.latest.as_ref()?.as_ref().ok()?))
            })
        };

        // The quota is part of the replicated state, so the learner with the newest state has the
        // most recent figure.
        let learners = samples().filter_map(|(id, sample)| match &sample.status {
            Status::Learner(learner) => Some((id, learner)),
            Status::Acceptor(_) | Status::Proposer(_) => None,
        });
        let quota = learners.max_by_key(|(_, learner)| learner.applied).map(|(id, learner)| Usage {
            id,
            used_bytes: learner.total.map_or(learner.bytes, |quota| quota.bytes),
            limit_bytes: learner.total.map(|quota| quota.most_bytes),
        });

        let disks = samples().filter_map(|(id, sample)| {
            let total_bytes = sample.report.as_ref().and_then(|report| Some(report.disk?.total_bytes));
            Some(FreeSpace { id, free_bytes: sample.free_bytes?, total_bytes })
        });
        let disk = disks.min_by_key(|disk| disk.free_bytes >> 20);

        let memories =
            samples().filter_map(|(id, sample)| Some((id, sample.report.as_ref()?.memory.as_ref()?)));
        let fullest = memories
            .max_by_key(|(_, memory)| memory.used_bytes.saturating_mul(100) / memory.limit_bytes.max(1));
        let memory = fullest.map(|(id, memory)| Usage {
            id,
            used_bytes: memory.used_bytes,
            limit_bytes: Some(memory.limit_bytes),
        });
        Resources { quota, disk, memory }
    }
}
