//! Transactions. Etcd's have more kinds of steps than ours, so some become several: to tell what a
//! key had before a put, a step reads it first. [`Expected`] says what the results belong to.

use std::vec::IntoIter;

use bytes::Bytes;
use synod_client::txn::{Action, Is, Step, Test, Txn};
use synod_client::{CallError, Failure, Found, Keys, LeaseId, Results};
use synod_protocol::Revision;
use synod_protocol::command::{Record, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::txn::Done;
use tonic::Code;

use crate::Gateway;
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::check::check;
use crate::compare::condition;
use crate::convert::{key_value, keys, lease, named, told};
use crate::failed::Failed;
use crate::range;
use crate::replay::Came;

/// How often a transaction is tried whose keys others change meanwhile.
const TRIES: usize = 1_000;
/// Refusals without a reason that one sees, until it is sure that it isn't others' changes.
const SURE: usize = 3;

/// What the results of some steps become.
enum Expected {
    Range(RangeRequest),
    /// An older revision was read before: it doesn't change.
    Past(RangeResponse),
    Put {
        /// Whether the key is told as it was before.
        with_previous: bool,
        lease: Option<LeaseId>,
    },
    Delete(bool),
    Txn(Branches),
    /// It can't be done, so nor can a transaction that comes to it.
    Refused {
        is_put: bool,
        failed: Failed,
    },
}

struct Branches {
    then: Vec<Expected>,
    otherwise: Vec<Expected>,
}

/// What must be known before a transaction can be written.
enum Needed {
    Past(RangeResponse),
    /// The key of a put that keeps its value or lease.
    Kept(Record),
    /// With a key that the transaction may change, if there is any.
    Refused(Failed, Option<Bytes>),
}

impl Gateway {
    pub(crate) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failed> {
        check(&request, self.members.settings.max_txn_ops)?;
        for tries in 0..TRIES {
            let (known, unchanged) = self.learn(&request).await?;
            let (txn, branches) = write(&request, &mut known.into_iter())?;
            let is_guarded = !unchanged.is_empty();
            let txn = if is_guarded {
                unchanged
                    .into_iter()
                    .fold(Txn { then: vec![Step::Txn(txn)], ..Txn::default() }, |txn, (key, revision)| {
                        txn.when(Keys::one(key), Test::Modified(Is::Equal, revision))
                    })
            } else {
                txn
            };
            let Came { mut held, before, results } = match self.commit(&txn).await {
                Err(CallError::Failed(Failure::Refused(
                    why @ (Refusal::DuplicateKey | Refusal::NoLease),
                ))) => {
                    match self.refusal(&request, branches).await? {
                        Some(failed) => return Err(failed),
                        // It puts a key and deletes it. Etcd lets inner transactions do that.
                        None if tries >= SURE => return Err(why.into()),
                        // Since then it has come to another branch.
                        None => continue,
                    }
                }
                came => came?,
            };
            // A key has changed since it was read.
            if is_guarded && !held {
                continue;
            }
            let Results { revision: now, steps } = results;
            let mut steps = steps.into_iter();
            if is_guarded {
                held = matches!(steps.next(), Some(Done::Txn(true)));
            }
            let mut reader = Reader { steps, before, has_changed: false, failed: None };
            let responses =
                reader.branch(branches, held).ok_or_else(|| reader.failed.unwrap_or_else(Failed::lost))?;
            return Ok(TxnResponse { header: self.header(now), succeeded: held, responses });
        }
        // Nothing was done.
        Err(Failed::busy())
    }

    /// Why the branches that would be done can't be. Etcd looks at all puts first.
    async fn refusal(&self, request: &TxnRequest, branches: Branches) -> Result<Option<Failed>, Failed> {
        let steps = self.commit(&path(request)).await?;
        let mut path = steps.results.steps.into_iter();
        let mut done = Vec::new();
        if !come_to(branches, steps.held, &mut path, &mut done) {
            return Ok(None);
        }
        let mut later = None;
        for one in done {
            match one {
                Expected::Refused { is_put: true, failed } => return Ok(Some(failed)),
                Expected::Refused { is_put: false, failed } => later = later.or(Some(failed)),
                Expected::Put { lease: Some(id), .. } if self.client.granted(id).await?.is_none() => {
                    return Ok(Some(Failed::no_lease()));
                }
                _ => {}
            }
        }
        Ok(later)
    }

    /// Reads what the transaction needs. Returns that, and the keys that mustn't change until the
    /// transaction is done, with their revisions.
    async fn learn(&self, request: &TxnRequest) -> Result<(Vec<Needed>, Vec<(Bytes, Revision)>), Failed> {
        let (mut known, mut unchanged) = (Vec::new(), Vec::new());
        let (mut held, mut changed) = (self.share.nothing(), None);
        for operation in all(request) {
            match operation {
                Request::RequestRange(range) if named(range.revision).is_some() => {
                    known.push(match self.range(range.clone()).await {
                        Ok(past) => Needed::Past(past),
                        Err(failed) if failed.0.code() == Code::OutOfRange => Needed::Refused(
                            failed,
                            changed.get_or_insert_with(|| changed_key(request)).clone(),
                        ),
                        Err(failed) => return Err(failed),
                    });
                }
                Request::RequestPut(put) if put.ignore_value || put.ignore_lease => {
                    let found = self.client.record(put.key.clone(), Consistency::Linearizable).await?;
                    let modified = found.value.record.as_ref().map(|record| record.stamp.modified);
                    unchanged.push((put.key.clone(), modified.unwrap_or_default()));
                    let missing = || Needed::Refused(Failed::invalid("key not found"), Some(put.key.clone()));
                    known.push(found.value.record.map_or_else(missing, Needed::Kept));
                }
                _ => continue,
            }
            let bytes = match known.last() {
                Some(Needed::Past(past)) => prost::Message::encoded_len(past),
                Some(Needed::Kept(record)) => record.value.len(),
                Some(Needed::Refused(..)) | None => 0,
            };
            held.gather(bytes)?;
            self.share.pace(bytes).await;
        }
        Ok((known, unchanged))
    }
}

/// All operations, also those of inner transactions, in the order in which they are written.
fn all(request: &TxnRequest) -> Vec<&Request> {
    let mut found = Vec::new();
    for operation in request.success.iter().chain(&request.failure).filter_map(|one| one.request.as_ref()) {
        found.push(operation);
        if let Request::RequestTxn(inner) = operation {
            found.extend(all(inner));
        }
    }
    found
}

/// Any key that the transaction may change.
fn changed_key(request: &TxnRequest) -> Option<Bytes> {
    all(request).into_iter().find_map(|operation| match operation {
        Request::RequestPut(put) => Some(put.key.clone()),
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
            (!keys(key, range_end).is_empty()).then(|| key.clone())
        }
        Request::RequestRange(_) | Request::RequestTxn(_) => None,
    })
}

/// A transaction that does nothing: it tells which branches would be done.
fn path(request: &TxnRequest) -> Txn {
    let inner = |operations: &[RequestOp]| {
        let requests = operations.iter().filter_map(|operation| operation.request.as_ref());
        let txns = requests.filter_map(|request| match request {
            Request::RequestTxn(inner) => Some(Step::Txn(path(inner))),
            _ => None,
        });
        txns.collect()
    };
    let (then, otherwise) = (inner(&request.success), inner(&request.failure));
    let when = request.compare.iter().map(condition).collect();
    Txn { when, then, otherwise }
}

/// Adds what would be done, in order. False if the path doesn't fit.
fn come_to(branches: Branches, held: bool, path: &mut IntoIter<Done>, done: &mut Vec<Expected>) -> bool {
    let expected = if held { branches.then } else { branches.otherwise };
    expected.into_iter().all(|one| match one {
        Expected::Txn(inner) => match path.next() {
            Some(Done::Txn(held)) => come_to(inner, held, path, done),
            _ => false,
        },
        one => {
            done.push(one);
            true
        }
    })
}

/// Writes a transaction as one of ours, with what its results become.
fn write(request: &TxnRequest, known: &mut IntoIter<Needed>) -> Result<(Txn, Branches), Failed> {
    let mut txn = Txn { when: request.compare.iter().map(condition).collect(), ..Txn::default() };
    let (mut then, mut otherwise) = (Vec::new(), Vec::new());
    for operation in &request.success {
        then.push(step(operation, known, &mut txn.then)?);
    }
    for operation in &request.failure {
        otherwise.push(step(operation, known, &mut txn.otherwise)?);
    }
    Ok((txn, Branches { then, otherwise }))
}

fn step(
    operation: &RequestOp,
    known: &mut IntoIter<Needed>,
    steps: &mut Vec<Step>,
) -> Result<Expected, Failed> {
    Ok(match &operation.request {
        Some(Request::RequestRange(range)) if named(range.revision).is_some() => match known.next() {
            Some(Needed::Past(past)) => Expected::Past(past),
            Some(Needed::Refused(failed, key)) => refuse(false, failed, key, steps),
            Some(Needed::Kept(_)) | None => return Err(Failed::lost()),
        },
        Some(Request::RequestRange(range)) => {
            steps.push(Step::Do(Action::Read(keys(&range.key, &range.range_end))));
            Expected::Range(range.clone())
        }
        Some(Request::RequestPut(put)) => {
            let (mut value, mut its) = (put.value.clone(), lease(put.lease));
            if put.ignore_value || put.ignore_lease {
                let kept = match known.next() {
                    Some(Needed::Kept(kept)) => kept,
                    Some(Needed::Refused(failed, key)) => return Ok(refuse(true, failed, key, steps)),
                    Some(Needed::Past(_)) | None => return Err(Failed::lost()),
                };
                value = if put.ignore_value { kept.value } else { value };
                its = if put.ignore_lease { kept.lease } else { its };
            }
            if put.prev_kv {
                steps.push(Step::Do(Action::Read(Keys::one(put.key.clone()))));
            }
            steps.push(Step::Do(Action::Put { key: put.key.clone(), value, lease: its }));
            Expected::Put { with_previous: put.prev_kv, lease: its }
        }
        Some(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })) => {
            let keys = keys(key, range_end);
            if *prev_kv {
                steps.push(Step::Do(Action::Read(keys.clone())));
            }
            steps.push(Step::Do(Action::Delete(keys)));
            Expected::Delete(*prev_kv)
        }
        Some(Request::RequestTxn(inner)) => {
            let (txn, branches) = write(inner, known)?;
            steps.push(Step::Txn(txn));
            Expected::Txn(branches)
        }
        None => return Err(Failed::invalid("key not found")),
    })
}

/// Two puts of one key: a transaction that comes to them is refused as a whole. One that changes no
/// key needs no such steps, and its user may have no right to them.
fn refuse(is_put: bool, failed: Failed, key: Option<Bytes>, steps: &mut Vec<Step>) -> Expected {
    steps.extend(key.iter().chain(&key).map(|key| Step::Do(Action::put(key.clone(), ""))));
    Expected::Refused { is_put, failed }
}

/// Reads the results of a transaction.
struct Reader {
    steps: IntoIter<Done>,
    /// The revision before the transaction.
    before: Revision,
    /// Whether a step so far has changed anything.
    has_changed: bool,
    /// Why a step that it came to can't be done.
    failed: Option<Failed>,
}

impl Reader {
    /// Nothing if the results don't fit.
    fn branch(&mut self, branches: Branches, held: bool) -> Option<Vec<ResponseOp>> {
        let expected = if held { branches.then } else { branches.otherwise };
        let response = |one| Some(ResponseOp { response: Some(self.response(one)?) });
        expected.into_iter().map(response).collect()
    }

    fn response(&mut self, expected: Expected) -> Option<Response> {
        Some(match expected {
            Expected::Refused { failed, .. } => {
                self.failed = Some(failed);
                return None;
            }
            Expected::Past(past) => Response::ResponseRange(RangeResponse { header: self.header(), ..past }),
            Expected::Range(request) => {
                let kvs = self.read()?;
                let header = self.header();
                Response::ResponseRange(RangeResponse { header, ..range::shape(&request, kvs) })
            }
            Expected::Put { with_previous, .. } => {
                let prev_kv = if with_previous { self.read()?.pop() } else { None };
                let Done::Put = self.steps.next()? else { return None };
                self.has_changed = true;
                Response::ResponsePut(PutResponse { header: self.header(), prev_kv })
            }
            Expected::Delete(with_previous) => {
                let prev_kvs = if with_previous { self.read()? } else { Vec::new() };
                let Done::Deleted(count) = self.steps.next()? else { return None };
                self.has_changed |= count > 0;
                let deleted = i64::try_from(count).unwrap_or(i64::MAX);
                let header = self.header();
                Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            Expected::Txn(branches) => {
                let Done::Txn(succeeded) = self.steps.next()? else { return None };
                let responses = self.branch(branches, succeeded)?;
                let header = Some(ResponseHeader::default());
                Response::ResponseTxn(TxnResponse { header, succeeded, responses })
            }
        })
    }

    fn read(&mut self) -> Option<Vec<KeyValue>> {
        let Done::Read(found) = self.steps.next()? else { return None };
        Some(found.into_iter().map(|found: Found| key_value(found)).collect())
    }

    /// Inner headers tell the revision alone.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = told(self.before) + i64::from(self.has_changed);
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}
