//! Codecs, which convert the typed values of a namespace to bytes and back.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::BoxError;

/// The format of a [`Namespace`](crate::Namespace)'s values. Implement it and [`Encode`] for a
/// format of your own, and choose it with [`Namespace::with_codec`](crate::Namespace::with_codec).
pub trait Codec: 'static {
    /// The type that reads return.
    type Value;

    /// Decodes a stored value.
    fn decode(bytes: Bytes) -> Result<Self::Value, BoxError>;
}

/// A [`Codec`] that can write values of the type `V`.
pub trait Encode<V>: Codec {
    /// Encodes a value.
    fn encode(value: V) -> Result<Bytes, BoxError>;
}

/// The default codec, whose values are plain bytes. Writes accept `&str`, `&String`, `&[u8; N]` and
/// any other type that implements `AsRef<[u8]>`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Raw;

impl Codec for Raw {
    type Value = Bytes;

    fn decode(bytes: Bytes) -> Result<Bytes, BoxError> {
        Ok(bytes)
    }
}

impl<V: AsRef<[u8]>> Encode<V> for Raw {
    fn encode(value: V) -> Result<Bytes, BoxError> {
        Ok(Bytes::copy_from_slice(value.as_ref()))
    }
}

/// A codec that stores values of type `T` as JSON. Writes accept `T` or `&T`, as well as `&str` for
/// a `String` and a slice for a `Vec`.
#[derive(Debug)]
pub struct Json<T>(PhantomData<fn() -> T>);

impl<T: DeserializeOwned + 'static> Codec for Json<T> {
    type Value = T;

    fn decode(bytes: Bytes) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(&bytes)?)
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Encode<T> for Json<T> {
    fn encode(value: T) -> Result<Bytes, BoxError> {
        to_json::<T>(&value)
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Encode<&T> for Json<T> {
    fn encode(value: &T) -> Result<Bytes, BoxError> {
        to_json::<T>(value)
    }
}

impl Encode<&str> for Json<String> {
    fn encode(value: &str) -> Result<Bytes, BoxError> {
        to_json::<String>(&value)
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Encode<&[T]> for Json<Vec<T>> {
    fn encode(value: &[T]) -> Result<Bytes, BoxError> {
        to_json::<Vec<T>>(&value)
    }
}

/// Encodes `value` as JSON. `T` is the type that readers will decode it as.
fn to_json<T: DeserializeOwned>(value: &impl Serialize) -> Result<Bytes, BoxError> {
    let bytes = serde_json::to_vec(value)?;
    // An infinite or NaN float is encoded as `null`, which readers couldn't decode. So if the
    // output contains `null`, decode it once, and fail the write if that doesn't work.
    if bytes.windows(4).any(|word| word == b"null") {
        serde_json::from_slice::<T>(&bytes)?;
    }
    Ok(bytes.into())
}
