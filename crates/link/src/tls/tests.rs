//! Tests with certificates that `openssl` doesn't write, or on which releases of etcd differ.

use std::path::Path;
use std::time::Duration;

use rcgen::{KeyPair, PublicKeyData, SigningKey};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::der::{DateTime, Tag};

use super::der::{EXTENSIONS_TAG, encode};
use super::expiry::Expiry;
use super::fields::Fields;
use super::fuzzing::walk_der;

const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// An item of less than 128 bytes.
fn item(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, content.len() as u8][..], content].concat()
}

fn list(items: &[&[u8]]) -> Vec<u8> {
    encode(Tag::Sequence, &items.concat()).unwrap()
}

/// The extension 2.5.29.`id`.
fn extension(id: u8, is_critical: bool, value: &[u8]) -> Vec<u8> {
    let flag = if is_critical { item(1, &[0xff]) } else { Vec::new() };
    list(&[&item(6, &[0x55, 0x1d, id]), &flag, &item(4, value)])
}

struct Draft {
    name: Vec<u8>,
    key: KeyPair,
    version: u8,
    dates: [String; 2],
    unique_ids: Vec<u8>,
    extensions: Vec<u8>,
}

impl Draft {
    fn new(name: &str, is_authority: bool) -> Draft {
        Draft {
            name: list(&[&item(0x31, &list(&[&item(6, &[0x55, 4, 3]), &item(12, name.as_bytes())]))]),
            key: KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap(),
            version: 3,
            dates: ["000101000000Z", "491231000000Z"].map(String::from),
            unique_ids: Vec::new(),
            extensions: if is_authority {
                extension(19, true, &list(&[&item(1, &[0xff])]))
            } else {
                Vec::new()
            },
        }
    }

    fn signed_by(&self, issuer: &Draft) -> CertificateDer<'static> {
        let bits = |bytes: &[u8]| item(3, &[&[0_u8][..], bytes].concat());
        let extensions = encode(EXTENSIONS_TAG, &list(&[&self.extensions])).filter(|_| self.version == 3);
        let body = list(&[
            &item(0xa0, &item(2, &[self.version - 1])),
            &item(2, &[1]),
            ED25519,
            &issuer.name,
            &list(&[&item(23, self.dates[0].as_bytes()), &item(23, self.dates[1].as_bytes())]),
            &self.name,
            &self.key.subject_public_key_info(),
            &self.unique_ids,
            &extensions.unwrap_or_default(),
        ]);
        list(&[&body, ED25519, &bits(&issuer.key.sign(&body).unwrap())]).into()
    }
}

/// Whether the client `a.b` is served after an edit of its root, its intermediate, or itself.
fn served(edit: impl Fn(&mut Draft)) -> [bool; 3] {
    [0_usize, 1, 2].map(|place| {
        let mut all = [Draft::new("root", true), Draft::new("middle", true), Draft::new("client", false)];
        if place < 2 {
            all[2].extensions = extension(17, false, &list(&[&item(0x82, b"a.b")]));
        }
        edit(&mut all[place]);
        let [root, middle, client] = &all;
        walk_der(&[client.signed_by(middle), middle.signed_by(root)], &root.signed_by(root))
    })
}

fn served_with(id: u8, is_critical: bool, value: &[u8]) -> [bool; 3] {
    served(|it| it.extensions.extend(extension(id, is_critical, value)))
}

#[test]
fn odd_names_match_nothing_and_refuse_nobody() {
    for (tag, name) in [(0x81, "ü@a.b"), (0x82, "ü.b"), (0x87, ""), (0x88, "*")] {
        let names = list(&[&item(tag, name.as_bytes())]);
        assert_eq!(served_with(17, true, &names), [true; 3], "{name}");

        let draft = Draft { extensions: extension(17, false, &names), ..Draft::new("host", false) };
        let certificate = draft.signed_by(&draft);
        let names = Fields::of(&certificate).unwrap().names;
        assert_eq!((names.cover(name), names.has_hosts()), (false, matches!(tag, 0x82 | 0x87)));
    }
}

#[test]
fn malformed_policies_matter_only_if_they_are_critical_or_constrain() {
    let policy = list(&[&item(6, &[0x2a, 3])]);
    for policies in [list(&[&policy, &policy]), item(5, &[])] {
        assert_eq!(served_with(32, false, &policies), [true; 3]);
        assert_eq!(served_with(32, true, &policies), [false; 3]);
    }
    assert_eq!(served_with(36, false, &item(5, &[])), [true, false, false]);
    assert_eq!(served_with(36, true, &list(&[&item(0x80, &[0xff])])), [true; 3], "a negative limit");
    assert_eq!(served_with(54, true, &item(2, &[0xff])), [true; 3], "a negative limit");
}

#[test]
fn constraints_on_other_names_are_ignored_unless_they_are_critical() {
    for other in [item(0xa4, &list(&[])), item(0x88, &[0x2a, 3])] {
        let beside =
            |dns: &[u8]| list(&[&item(0xa0, &[list(&[&other]), list(&[&item(0x82, dns)])].concat())]);
        assert_eq!(served_with(30, false, &list(&[&item(0xa1, &list(&[&other]))])), [true; 3]);
        assert_eq!(served_with(30, false, &beside(b"a.b")), [true; 3]);
        assert_eq!(served_with(30, false, &beside(b"c.d")), [false, false, true]);
        assert_eq!(served_with(30, true, &beside(b"a.b")), [false; 3]);
    }
    assert_eq!(served_with(30, true, &list(&[])), [false; 3]);
}

#[test]
fn rare_forms_are_judged_as_by_go() {
    assert_eq!(served(|it| it.version = 1), [true, false, true]);
    assert_eq!(served(|it| it.version = 2), [true, false, true]);
    assert_eq!(served(|it| it.version = 4), [false; 3]);
    assert_eq!(served(|it| it.unique_ids = [item(0x81, b"\0a"), item(0x82, b"\0b")].concat()), [true; 3]);
    assert_eq!(served_with(37, false, &list(&[])), [true; 3], "an empty extended key usage");

    for (first, fits) in [(0x87, true), (0x88, false)] {
        let vendors = list(&[&item(6, &[0x69, first, 0x80, 0x80, 0x80, 0]), &item(4, &[])]);
        assert_eq!(served(|it| it.extensions.extend(&vendors)), [fits; 3]);
    }
}

#[test]
fn dates_are_read_as_by_go() {
    for (text, seconds) in [
        ("600229000000Z", Some(0)),
        ("7001010001Z", Some(60)),
        ("700101020001+0130", Some(1_801)),
        ("700101000000-0100", Some(3_600)),
        ("601301000000Z", None),
        ("700101000000", None),
        ("70010100000Z", None),
    ] {
        let mut draft = Draft::new("root", true);
        draft.dates[0] = text.into();
        assert_eq!(Fields::of(&draft.signed_by(&draft)).map(|it| it.not_before), seconds, "{text}");
        assert_eq!(served(|it| it.dates[0] = text.into()), [seconds.is_some(); 3], "{text}");
    }
    assert_eq!(served(|it| it.dates[0] = "490101000000+0100".into()), [false; 3]);
}

#[test]
fn only_a_namesake_with_the_same_key_prolongs_a_signer() {
    let [mut signer, rekeyed] = ["root"; 2].map(|name| Draft::new(name, true));
    let renewed = signer.signed_by(&signer);
    signer.dates[1] = "010101000000Z".into();
    let chain = [Draft::new("host", false).signed_by(&signer), signer.signed_by(&signer)];

    let has_ended = [renewed, rekeyed.signed_by(&rekeyed)].map(|trusted| {
        Expiry::of_chain(Path::new(""), &chain, &[trusted]).unwrap().at < UnixTime::now().as_secs()
    });
    assert_eq!(has_ended, [false, true]);
}

#[test]
fn an_authority_that_ends_while_the_process_runs_counts_after_a_reload() {
    let [lasting, mut ending] = ["lasting", "ending"].map(|name| Draft::new(name, true));
    Expiry::of_authorities(Path::new(""), &[lasting.signed_by(&lasting)]).unwrap();

    let end = UnixTime::now().as_secs();
    let text = DateTime::from_unix_duration(Duration::from_secs(end)).unwrap().to_string();
    ending.dates[1] = text[2..].replace(['-', 'T', ':'], "");
    while UnixTime::now().as_secs() <= end {
        std::thread::sleep(Duration::from_millis(50));
    }
    let both = [lasting, ending].map(|one| one.signed_by(&one));
    assert_eq!(Expiry::of_authorities(Path::new(""), &both).unwrap().at, end);
}
