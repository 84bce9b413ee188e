//! Namespaces: handles for the keys under one prefix, with typed values. They correspond to the
//! `namespace` package of etcd's client.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Bound;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use synod_protocol::message::{KeyRange, WatchEvent};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Revision};

use crate::client::Client;
use crate::codec::{Codec, Encode, Json, Raw};
use crate::error::Error;
use crate::key_bounds::KeyBounds;
use crate::recipes::Counter;

/// A handle for the keys under one prefix, created by [`Client::namespace`]. Cloning is cheap.
///
/// All keys that its methods accept and return are relative to the prefix. A key can be a `&str`,
/// `&String`, `&[u8; N]`, or any other type that implements `AsRef<[u8]>`. Values are bytes, unless
/// [`Namespace::json`] gives them a type.
pub struct Namespace<C = Raw> {
    client: Client,
    prefix: Bytes,
    codec: PhantomData<fn() -> C>,
}

/// A key of a [`Namespace`], with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<V> {
    /// The key, without the prefix.
    pub key: Bytes,
    /// The value. In a watch it is an `Option`, which is `None` if the key was deleted.
    pub value: V,
    /// The revision of the key's latest change.
    pub revision: Revision,
}

/// The stream of a [watch](Namespace::watch): each item is a changed key with its new value.
pub type Changes<V> = BoxStream<'static, Result<Entry<Option<V>>, Error>>;

impl<V> Entry<V> {
    /// Returns the key as text. Invalid UTF-8 is replaced with U+FFFD.
    pub fn key_str(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.key)
    }
}

impl Client {
    /// Returns a handle for the keys that begin with `prefix`. An empty prefix covers all keys. No
    /// separator is added, so a prefix usually ends with `/`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// let ages = client.namespace("ages/").json::<u8>();
    /// ages.put("ada", 36).await?;
    /// assert_eq!(ages.get("ada").await?, Some(36));
    /// # Ok(())
    /// # }
    /// ```
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Namespace {
        Namespace {
            client: self.clone(),
            prefix: Bytes::copy_from_slice(prefix.as_ref()),
            codec: PhantomData,
        }
    }
}

impl<C: Codec> Namespace<C> {
    /// Returns a handle for the same keys, whose values have the type `T` and are stored as JSON.
    pub fn json<T>(&self) -> Namespace<Json<T>> {
        self.with_codec()
    }

    /// Returns a handle for the same keys, whose values are encoded with the codec `D`.
    pub fn with_codec<D>(&self) -> Namespace<D> {
        Namespace { client: self.client.clone(), prefix: self.prefix.clone(), codec: PhantomData }
    }

    /// Returns a nested namespace, with the keys of this namespace that begin with `prefix`.
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Namespace<C> {
        Namespace { prefix: self.key(prefix), ..self.clone() }
    }

    /// Returns the full key, including the prefix, as the methods of [`Client`] expect it.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Bytes {
        [&self.prefix[..], key.as_ref()].concat().into()
    }

    /// Returns the client that sends this namespace's requests.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Reads a key's value. The read is linearizable, and cancel-safe.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error> {
        let key = self.key(key);
        let value = self.client.get(key.clone()).await?.value;
        value.map(|value| self.decode(&key, value)).transpose()
    }

    /// Returns the [counter](Client::counter) that is stored at this key. Its value is a decimal
    /// number, whatever the codec is.
    ///
    /// ```no_run
    /// use synod_client::{Client, Error};
    ///
    /// async fn count_a_visit(client: &Client, page: &str) -> Result<i64, Error> {
    ///     Ok(client.namespace("visits/").counter(page).add(1).await?)
    /// }
    /// ```
    pub fn counter(&self, key: impl AsRef<[u8]>) -> Counter {
        self.client().counter(self.key(key))
    }

    /// Sets a key, and returns the revision of this put. If the key has a lease, it is detached
    /// from that lease.
    pub async fn put<V>(&self, key: impl AsRef<[u8]>, value: V) -> Result<Revision, Error>
    where
        C: Encode<V>,
    {
        let (key, value) = self.encode(key, value)?;
        Ok(self.client.put(key, value).await?.value)
    }

    /// Sets a key that is deleted when the lease ends, and returns the revision of this put.
    pub async fn put_leased<V>(
        &self,
        key: impl AsRef<[u8]>,
        value: V,
        lease: LeaseId,
    ) -> Result<Revision, Error>
    where
        C: Encode<V>,
    {
        let (key, value) = self.encode(key, value)?;
        Ok(self.client.put_leased(key, value, lease).await?.value)
    }

    /// Deletes a key. Returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.client.delete(self.key(key)).await?.value.is_some())
    }

    /// Deletes all keys of this namespace atomically.
    pub async fn clear(&self) -> Result<(), Error> {
        self.client.txn(Txn::new().then(Action::Delete(self.keys()))).await?;
        Ok(())
    }

    /// Lists all entries in key order, at one revision. The stream ends after a failed request, but
    /// continues after a value that can't be decoded. Its `next` is cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(ages: synod_client::Namespace) -> Result<(), synod_client::Error> {
    /// use synod_client::futures::TryStreamExt;
    ///
    /// let all: Vec<_> = ages.list().try_collect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn list(&self) -> BoxStream<'static, Result<Entry<C::Value>, Error>> {
        let (namespace, found) = (self.clone(), self.client.list(self.keys()).into_stream());
        found
            .map(move |found| {
                let found = found?;
                namespace.entry(&found.key, found.record.value, found.record.stamp.modified)
            })
            .boxed()
    }

    /// Watches all keys of this namespace. The stream delivers every change that any client makes
    /// after this method returns, exactly once and in order. If you also need the current keys, use
    /// [`Namespace::cache`].
    ///
    /// The stream continues through outages, and after a value that can't be decoded. It ends with
    /// an error that isn't retryable, for example if the changes that it needs are no longer in the
    /// history, or if the client is closed. This method and the stream's `next` are cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(jobs: synod_client::Namespace) -> Result<(), synod_client::Error> {
    /// use synod_client::futures::TryStreamExt;
    ///
    /// let mut changes = jobs.watch().await?;
    /// while let Some(change) = changes.try_next().await? {
    ///     println!("{} is {:?}", change.key_str(), change.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn watch(&self) -> Result<Changes<C::Value>, Error> {
        Ok(self.watch_after(self.client.watch(self.keys()).begin().await?))
    }

    /// Like [`Namespace::watch`], but delivers the changes after `revision`. For example, pass the
    /// revision of a put or of a cache. All changes of one transaction have the same revision.
    pub fn watch_after(&self, revision: Revision) -> Changes<C::Value> {
        let (namespace, events) =
            (self.clone(), self.client.watch(self.keys()).without_old_values().after(revision).into_stream());
        events
            .map(move |event| {
                let WatchEvent { revision, key, after, .. } = event?;
                let value = after.map(|record| namespace.decode(&key, record.value)).transpose()?;
                Ok(Entry { key: key.slice(namespace.prefix.len()..), value, revision })
            })
            .boxed()
    }

    /// The range of all keys of this namespace.
    pub(crate) fn keys(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    /// The range of this namespace's keys within these bounds.
    pub(crate) fn keys_within(&self, bounds: &impl KeyBounds) -> KeyRange {
        let after = |key: &[u8]| self.key([key, &[0]].concat());
        let (start, end) = bounds.key_bounds();
        let first = match start {
            Bound::Included(key) => self.key(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => self.prefix.clone(),
        };
        let end = match end {
            Bound::Included(key) => Some(after(key)),
            Bound::Excluded(key) => Some(self.key(key)),
            Bound::Unbounded => self.keys().end,
        };
        KeyRange { first, end }
    }

    /// Returns the full key and the encoded value.
    pub(crate) fn encode<V>(&self, key: impl AsRef<[u8]>, value: V) -> Result<(Bytes, Bytes), Error>
    where
        C: Encode<V>,
    {
        let key = self.key(key);
        match C::encode(value) {
            Ok(value) => Ok((key, value)),
            Err(cause) => Err(Error::Codec { key, cause }),
        }
    }

    /// Decodes a value. `key` is the full key, which is used in the error.
    pub(crate) fn decode(&self, key: &Bytes, value: Bytes) -> Result<C::Value, Error> {
        C::decode(value).map_err(|cause| Error::Codec { key: key.clone(), cause })
    }

    /// Builds an entry from a full key and its stored value.
    pub(crate) fn entry(
        &self,
        key: &Bytes,
        value: Bytes,
        revision: Revision,
    ) -> Result<Entry<C::Value>, Error> {
        Ok(Entry { value: self.decode(key, value)?, key: key.slice(self.prefix.len()..), revision })
    }
}

impl<C> Clone for Namespace<C> {
    fn clone(&self) -> Self {
        Namespace { client: self.client.clone(), prefix: self.prefix.clone(), codec: PhantomData }
    }
}

impl<C> fmt::Debug for Namespace<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Namespace").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
