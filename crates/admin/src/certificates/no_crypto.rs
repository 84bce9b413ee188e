//! A stand-in for `rcgen::KeyPair` in builds that have neither the `aws-lc-rs` nor the `ring`
//! feature. Such a build can't create keys or certificates, so both constructors fail.

use rcgen::{Error, PublicKeyData, SignatureAlgorithm, SigningKey};

pub(super) enum KeyPair {}

impl KeyPair {
    pub(super) fn generate() -> Result<KeyPair, Error> {
        Err(Error::KeyGenerationUnavailable)
    }

    pub(super) fn from_pem(_text: &str) -> Result<KeyPair, Error> {
        Err(Error::UnsupportedSignatureAlgorithm)
    }

    pub(super) fn serialize_pem(&self) -> String {
        match *self {}
    }
}

impl PublicKeyData for KeyPair {
    fn der_bytes(&self) -> &[u8] {
        match *self {}
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match *self {}
    }
}

impl SigningKey for KeyPair {
    fn sign(&self, _message: &[u8]) -> Result<Vec<u8>, Error> {
        match *self {}
    }
}
