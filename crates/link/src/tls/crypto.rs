//! Selects the cryptography provider for TLS, according to this crate's Cargo features.
//!
//! Cargo features apply to a whole program. If this crate enabled one provider and the program
//! another, rustls would have no default provider, and the program's own TLS code would panic. So
//! the program can choose which provider this crate uses. This crate never installs a default
//! provider.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, NamedGroup};

/// The key exchanges, in order of preference. `ring` lacks the first.
const KEY_EXCHANGES: [NamedGroup; 2] = [NamedGroup::X25519MLKEM768, NamedGroup::X25519];
/// The cipher suites, in order of preference.
const CIPHER_SUITES: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS13_AES_256_GCM_SHA384,
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
];
/// The providers that the features enable.
#[allow(deprecated, reason = "rustls discourages `ring`, which only a program that asks for it gets")]
const BUILT_IN: &[fn() -> CryptoProvider] = &[
    #[cfg(feature = "aws-lc-rs")]
    rustls::crypto::aws_lc_rs::default_provider,
    #[cfg(feature = "ring")]
    rustls::crypto::ring::default_provider,
];

/// The first provider that is built in, or else the one that the program has installed.
pub(super) fn provider() -> Result<Arc<CryptoProvider>, String> {
    let built_in = BUILT_IN.first().map(|provider| Arc::new(provider()));
    built_in.or_else(|| CryptoProvider::get_default().cloned()).ok_or_else(|| {
        "this program was built without a TLS crypto provider: enable the feature `aws-lc-rs` or `ring` \
         of synod-client"
            .into()
    })
}

/// Restricts the provider `all` to the fast key exchanges and cipher suites that Synod's processes
/// use with each other.
pub(super) fn fastest_of(all: &CryptoProvider) -> Arc<CryptoProvider> {
    let group = |name| all.kx_groups.iter().copied().find(|group| group.name() == name);
    let suite = |name| all.cipher_suites.iter().copied().find(|suite| suite.suite() == name);
    Arc::new(CryptoProvider {
        kx_groups: KEY_EXCHANGES.into_iter().filter_map(group).collect(),
        cipher_suites: CIPHER_SUITES.into_iter().filter_map(suite).collect(),
        ..all.clone()
    })
}

#[cfg(all(test, feature = "aws-lc-rs"))]
mod tests {
    use super::*;

    #[test]
    fn the_default_build_prefers_the_post_quantum_key_exchange() {
        let chosen = fastest_of(&provider().unwrap());
        assert!(chosen.kx_groups.iter().map(|group| group.name()).eq(KEY_EXCHANGES));
        assert!(chosen.cipher_suites.iter().map(|suite| suite.suite()).eq(CIPHER_SUITES));
    }
}
