//! Translates an etcd transaction into a Synod transaction, and the results back into etcd's
//! responses.
//!
//! The intermediate form is a `Plan`. It is etcd's request, together with any data that the gateway
//! had to read in advance. etcd's operations have more options than Synod's steps, so some
//! operations become several steps. For example, a put with `prev_kv` becomes a read and a put.

use std::vec::IntoIter;

use bytes::Bytes;
use synod_client::txn::{Action, Condition, Step, Txn};
use synod_client::{KeyRange, LeaseId};
use synod_protocol::Revision;
use synod_protocol::selection::Selection;
use synod_protocol::txn::StepResult;

use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeRequest, RangeResponse, ResponseHeader, ResponseOp,
    TxnResponse,
};
use crate::convert::{etcd_revision, key_range, key_value, to_i64};
use crate::error::EtcdError;
use crate::kv::range_options::build_range_response;

/// A transaction's conditions, and the operations of its two branches.
pub(crate) struct Plan {
    pub(crate) when: Vec<Condition<Bytes>>,
    pub(crate) then: Vec<Operation>,
    pub(crate) otherwise: Vec<Operation>,
}

pub(crate) enum Operation {
    /// A read at the current revision. The optional *selection* holds the request's filters, order
    /// and limit, so that the learner can omit the records that the response doesn't need. The
    /// selection is sent as an extra step, directly after the read step to which it applies.
    Range(RangeRequest, Option<Selection>),
    /// A read at an older revision, with its response. History doesn't change, so the gateway has
    /// done this read in advance.
    Historical(RangeResponse),
    Put {
        key: Bytes,
        value: Bytes,
        lease: Option<LeaseId>,
        /// Whether the response includes the key's previous record.
        with_previous: bool,
    },
    Delete {
        keys: KeyRange,
        with_previous: bool,
    },
    Txn(Plan),
    /// An operation that is already known to fail, such as a read of a compacted revision. The
    /// whole transaction fails if it reaches this operation.
    Refused {
        is_put: bool,
        error: EtcdError,
        /// One arbitrary key that the transaction may change, or `None` if it changes no keys.
        /// `push_steps` puts this key twice, which makes the cluster abort the transaction.
        key: Option<Bytes>,
    },
}

/// The result of an executed step.
pub(crate) enum Executed {
    Step(StepResult),
    /// The result of a read step, with the request's options already applied.
    Range(RangeResponse),
}

impl Plan {
    pub(crate) fn branch(&self, succeeded: bool) -> &[Operation] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    /// Whether any branch has a put that must fail.
    pub(crate) fn has_refused_put(&self) -> bool {
        self.then.iter().chain(&self.otherwise).any(|operation| match operation {
            Operation::Refused { is_put, .. } => *is_put,
            Operation::Txn(inner) => inner.has_refused_put(),
            _ => false,
        })
    }

    pub(crate) fn to_txn(&self) -> Txn {
        let steps = |operations: &[Operation]| {
            let mut steps = Vec::with_capacity(operations.len());
            operations.iter().for_each(|operation| operation.push_steps(&mut steps));
            steps
        };
        Txn { when: self.when.clone(), then: steps(&self.then), otherwise: steps(&self.otherwise) }
    }

    /// Returns a transaction with the same conditions and nesting, but without any reads or writes.
    /// Its result shows which branches would run.
    pub(crate) fn branch_probe(&self) -> Txn {
        let inner = |operations: &[Operation]| {
            let txns = operations.iter().filter_map(|operation| match operation {
                Operation::Txn(inner) => Some(Step::Txn(inner.branch_probe())),
                _ => None,
            });
            txns.collect()
        };
        Txn { when: self.when.clone(), then: inner(&self.then), otherwise: inner(&self.otherwise) }
    }
}

impl Operation {
    fn push_steps(&self, steps: &mut Vec<Step>) {
        let read = |keys| Step::Do(Action::Read(keys));
        match self {
            Operation::Range(range, selection) => {
                steps.push(read(key_range(&range.key, &range.range_end)));
                steps.extend(selection.map(|selection| read(selection.to_step())));
            }
            Operation::Historical(_) => {}
            Operation::Put { key, value, lease, with_previous } => {
                steps.extend(with_previous.then(|| read(KeyRange::one(key.clone()))));
                steps.push(Step::Do(Action::Put { key: key.clone(), value: value.clone(), lease: *lease }));
            }
            Operation::Delete { keys, with_previous } => {
                steps.extend(with_previous.then(|| read(keys.clone())));
                steps.push(Step::Do(Action::Delete(keys.clone())));
            }
            Operation::Txn(inner) => steps.push(Step::Txn(inner.to_txn())),
            // The transaction must abort if it reaches this operation. To force that, put `key`
            // twice: the cluster rejects a transaction that does so. A read-only transaction has no
            // `key`, and gets no puts. It has no writes to abort, and its user may lack write
            // permission.
            Operation::Refused { key, .. } => {
                steps.extend(key.iter().chain(key).map(|key| Step::Do(Action::put(key.clone(), ""))));
            }
        }
    }
}

/// Builds etcd's responses from the results of a transaction.
pub(crate) struct ResponseBuilder {
    steps: IntoIter<Executed>,
    /// The revision before the transaction.
    before: Revision,
    /// Whether any step so far has changed a key.
    has_changed: bool,
}

impl ResponseBuilder {
    pub(crate) fn new(before: Revision, steps: Vec<Executed>) -> ResponseBuilder {
        ResponseBuilder { steps: steps.into_iter(), before, has_changed: false }
    }

    /// Returns the responses of the branch that ran, or the error of its first failing operation.
    pub(crate) fn branch(&mut self, plan: Plan, succeeded: bool) -> Result<Vec<ResponseOp>, EtcdError> {
        let operations = if succeeded { plan.then } else { plan.otherwise };
        operations.into_iter().map(|it| Ok(ResponseOp { response: Some(self.response(it)?) })).collect()
    }

    fn response(&mut self, operation: Operation) -> Result<Response, EtcdError> {
        Ok(match operation {
            Operation::Refused { error, .. } => return Err(error),
            Operation::Historical(response) => {
                Response::ResponseRange(RangeResponse { header: self.header(), ..response })
            }
            Operation::Range(request, selection) => {
                let response = match self.steps.next() {
                    Some(Executed::Range(response)) => response,
                    step => {
                        let mut response = build_range_response(&request, records(step)?);
                        if selection.is_some() {
                            let Some(Executed::Step(result)) = self.steps.next() else {
                                return Err(mismatch());
                            };
                            response.count = Selection::count_in(&result).map_or(response.count, to_i64);
                        }
                        response
                    }
                };
                Response::ResponseRange(RangeResponse { header: self.header(), ..response })
            }
            Operation::Put { with_previous, .. } => {
                let prev_kv = if with_previous { records(self.steps.next())?.pop() } else { None };
                let Some(Executed::Step(StepResult::Put)) = self.steps.next() else { return Err(mismatch()) };
                self.has_changed = true;
                Response::ResponsePut(PutResponse { header: self.header(), prev_kv })
            }
            Operation::Delete { with_previous, .. } => {
                let prev_kvs = if with_previous { records(self.steps.next())? } else { Vec::new() };
                let Some(Executed::Step(StepResult::Deleted(count))) = self.steps.next() else {
                    return Err(mismatch());
                };
                self.has_changed |= count > 0;
                let header = self.header();
                let deleted = to_i64(count);
                Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            Operation::Txn(inner) => {
                let Some(Executed::Step(StepResult::Txn(succeeded))) = self.steps.next() else {
                    return Err(mismatch());
                };
                let header = Some(ResponseHeader::default());
                let responses = self.branch(inner, succeeded)?;
                Response::ResponseTxn(TxnResponse { header, succeeded, responses })
            }
        })
    }

    /// Returns the header for the response of a single operation. Such a header contains only the
    /// revision.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = etcd_revision(self.before) + i64::from(self.has_changed);
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}

/// Returns the records in the result of a read step.
fn records(step: Option<Executed>) -> Result<Vec<KeyValue>, EtcdError> {
    match step {
        Some(Executed::Step(StepResult::Read(found))) => Ok(found.into_iter().map(key_value).collect()),
        Some(Executed::Range(response)) => Ok(response.kvs),
        Some(Executed::Step(_)) | None => Err(mismatch()),
    }
}

#[track_caller]
fn mismatch() -> EtcdError {
    EtcdError::internal("a transaction's results don't match its plan")
}
