//! The types of etcd's flags, each with its parser.
//!
//! A value may arrive with quotation marks around it, because Docker's env files don't remove them.
//! They are stripped only from a boolean. In a name or a path they stay part of the text, as in
//! etcd.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;
use synod_admin::text::excerpt;
use synod_gateway::member_list::Entry;
use synod_gateway::syntax::{duration, interval, url};
use synod_link::ExternalCertificates;

/// The spellings of booleans that Go's flag parser or YAML 1.1 accepts.
const TRUE: [&str; 6] = ["true", "t", "1", "yes", "y", "on"];
const FALSE: [&str; 6] = ["false", "f", "0", "no", "n", "off"];

/// A setting as the user wrote it: an argument, an environment variable, or a line of the config
/// file. Messages quote this text.
#[derive(Clone)]
pub(super) struct Written(String);

impl Written {
    pub(super) fn new(key: &str, separator: &str, value: &str) -> Written {
        let is_secret = ["password", "secret"].iter().any(|word| key.to_lowercase().contains(word));
        let value = if is_secret { "..." } else { value };
        Written(format!("`{key}{separator}{}`", value.replace('\r', "\\r").replace('\n', "\\n")))
    }

    pub(super) fn in_line(self, line: u64) -> Written {
        Written(format!("{self} in line {line} of the config file"))
    }
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Omits the text, so that equivalent settings from different sources have the same debug output.
impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Written").finish_non_exhaustive()
    }
}

/// The error for an invalid value of a flag.
#[derive(Clone, Debug, thiserror::Error)]
#[error("--{flag}: {why} (from {written})")]
pub struct BadValue {
    flag: &'static str,
    why: String,
    written: Written,
}

/// A flag that the user has set, with its unparsed value. The value isn't empty.
#[derive(Clone, Copy)]
pub(super) struct Given<'a> {
    pub(super) flag: &'static str,
    pub(super) text: &'a str,
    /// The items of a list in the config file, if this flag's items may contain commas. They must
    /// not be split again.
    pub(super) items: Option<&'a [String]>,
    pub(super) written: &'a Written,
}

impl Given<'_> {
    fn bad(self, mut why: String) -> BadValue {
        if inside_quotes(self.text).is_some() {
            why += "; remove the quotation marks, which were passed as part of the value";
        }
        BadValue { flag: self.flag, why, written: self.written.clone() }
    }

    fn is_not(self, wanted: &str) -> BadValue {
        self.bad(format!("{:?} is {wanted}", excerpt(self.text)))
    }

    fn choose<T: Copy>(self, choices: &[(&str, T)]) -> Result<T, BadValue> {
        let chosen = choices.iter().find(|(word, _)| *word == self.text);
        chosen.map(|(_, value)| *value).ok_or_else(|| {
            let words = Vec::from_iter(choices.iter().map(|(word, _)| *word));
            self.is_not(&format!("not `{}`", words.join("` or `")))
        })
    }
}

/// The type of a flag's value. A flag that isn't given has the type's default value.
pub(super) trait FlagType: Sized {
    /// The type's name in `--help` and in the manual.
    const NAME: &'static str;

    fn parse(given: Given<'_>) -> Result<Self, BadValue>;
}

impl<T: FlagType> FlagType for Option<T> {
    const NAME: &'static str = T::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        T::parse(given).map(Some)
    }
}

/// A flag whose invalid value is an error only if the member needs that value. This is for flags
/// that only affect tuning, or that matter only together with another flag.
#[derive(Clone, Debug)]
pub struct Tolerated<T>(Option<Result<T, BadValue>>);

impl<T: Clone> Tolerated<T> {
    /// Returns the value, or the error if it is invalid. Use this where the start depends on the
    /// value.
    pub fn checked(&self) -> Result<Option<T>, BadValue> {
        self.0.clone().transpose()
    }

    /// Returns the value. An invalid value is treated as absent, and adds a message to `warnings`.
    pub fn or_warn(&self, warnings: &mut Vec<String>) -> Option<T> {
        self.checked().inspect_err(|bad| warnings.push(format!("ignoring {bad}"))).unwrap_or_default()
    }
}

impl<T> Default for Tolerated<T> {
    fn default() -> Self {
        Tolerated(None)
    }
}

impl<T: FlagType> FlagType for Tolerated<T> {
    const NAME: &'static str = T::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        Ok(Tolerated(Some(T::parse(given))))
    }
}

/// If the whole text is enclosed in quotation marks, returns the part between them.
pub(super) fn inside_quotes(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|mark| text.trim().strip_prefix(mark)?.strip_suffix(mark))
}

/// The text without the spaces and quotation marks around it.
pub(super) fn bare(mut text: &str) -> &str {
    while let Some(inner) = inside_quotes(text) {
        text = inner;
    }
    text.trim()
}

/// Whether the text is a spelling of false, without quotation marks or spaces around it.
pub(super) fn is_plain_false(text: &str) -> bool {
    FALSE.iter().any(|word| text.eq_ignore_ascii_case(word))
}

pub(super) fn is_true(text: &str) -> bool {
    TRUE.iter().any(|word| bare(text).eq_ignore_ascii_case(word))
}

/// Whether a value of any type leaves its feature disabled, because it is empty or false.
pub(super) fn is_off(text: &str) -> bool {
    bare(text).is_empty() || is_plain_false(bare(text))
}

/// A boolean flag. It has the value `DEFAULT` if it isn't set.
#[derive(Clone, Copy, Debug, Default)]
pub struct Switch<const DEFAULT: bool = false>(Option<bool>);

impl<const DEFAULT: bool> Switch<DEFAULT> {
    /// Whether the flag is true.
    pub fn is_on(self) -> bool {
        self.0.unwrap_or(DEFAULT)
    }
}

impl<const DEFAULT: bool> FlagType for Switch<DEFAULT> {
    const NAME: &'static str = "boolean";

    fn parse(Given { flag, text, written, .. }: Given<'_>) -> Result<Self, BadValue> {
        match bare(text) {
            "" => Ok(Switch(None)),
            word if is_plain_false(word) => Ok(Switch(Some(false))),
            word if is_true(word) => Ok(Switch(Some(true))),
            _ => {
                let why = format!("{:?} is not a boolean: write true or false", excerpt(text));
                Err(BadValue { flag, why, written: written.clone() })
            }
        }
    }
}

impl FlagType for String {
    const NAME: &'static str = "text";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        Ok(given.text.into())
    }
}

/// The items of a comma-separated list. Empty items are skipped, so a trailing comma is allowed.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

impl FlagType for Vec<String> {
    const NAME: &'static str = "list";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        Ok(given.items.map_or_else(|| items(given.text).map(Into::into).collect(), <[String]>::to_vec))
    }
}

impl FlagType for usize {
    const NAME: &'static str = "number";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        given.text.parse().map_err(|_| given.is_not("not a non-negative integer"))
    }
}

/// A storage quota in bytes, or 0 for none. A negative value of the flag also means none.
#[derive(Clone, Copy, Debug)]
pub struct QuotaBytes(pub u64);

impl FlagType for QuotaBytes {
    const NAME: &'static str = usize::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        let is_negative = given.text.parse().is_ok_and(|bytes: i64| bytes < 0);
        Ok(QuotaBytes(if is_negative { 0 } else { usize::parse(given)? as u64 }))
    }
}

impl FlagType for Duration {
    const NAME: &'static str = "duration";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        duration(given.text).map_err(|why| given.bad(why))
    }
}

/// A duration that is parsed by [`interval`]: 0 means ten minutes, and the minimum is 0.1 s.
#[derive(Clone, Copy, Debug)]
pub struct Interval(pub Duration);

impl FlagType for Interval {
    const NAME: &'static str = Duration::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        interval(given.text).map(Interval).map_err(|why| given.bad(why))
    }
}

/// Any number of normalized URLs.
#[derive(Clone, Debug, Default)]
pub struct Urls(pub Vec<String>);

impl FlagType for Urls {
    const NAME: &'static str = "URLs";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        items(given.text).map(url).collect::<Result<_, _>>().map(Urls).map_err(|why| given.bad(why))
    }
}

/// A list of URLs that must not be empty. If the flag isn't set, the code that reads it supplies a
/// default.
#[derive(Clone, Debug, Default)]
pub struct NeededUrls(Option<Vec<String>>);

impl NeededUrls {
    /// The given URLs, or the comma-separated URLs in `default` if the flag isn't set.
    pub fn or(&self, default: &str) -> Vec<String> {
        let normalized = |text: &str| url(text).unwrap_or_else(|_| text.to_string());
        self.0.clone().unwrap_or_else(|| items(default).map(normalized).collect())
    }
}

impl FlagType for NeededUrls {
    const NAME: &'static str = Urls::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        let Urls(urls) = Urls::parse(given)?;
        if urls.is_empty() {
            Err(given.bad("the value names no URL".into()))
        } else {
            Ok(NeededUrls(Some(urls)))
        }
    }
}

/// Parses `--initial-cluster`. The members keep the flag's order. Their `number` fields aren't
/// assigned yet.
impl FlagType for Vec<Entry> {
    const NAME: &'static str = "list of NAME=URL";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        let mut members: Vec<Entry> = Vec::new();
        for member in items(given.text) {
            let malformed =
                || given.bad(format!("{:?} is not of the form name=http://127.0.0.1:2380", excerpt(member)));
            let (name, raw_url) = member.split_once('=').ok_or_else(malformed)?;
            let url = url(raw_url).map_err(|_| malformed())?;

            match members.iter_mut().find(|known| known.name == name) {
                Some(known) => known.peer_urls.push(url),
                None => members.push(Entry { name: name.into(), peer_urls: vec![url], ..Entry::default() }),
            }
        }
        Ok(members)
    }
}

/// Defines an enum for a flag with a fixed set of values. Each variant lists the words that select
/// it.
macro_rules! choice {
    ($name:ident { $($variant:ident: $($word:literal)|+),* }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the variants are named after the flag's values")]
        pub enum $name {
            $($variant),*
        }

        impl FlagType for $name {
            const NAME: &'static str = "choice";

            fn parse(given: Given<'_>) -> Result<Self, BadValue> {
                given.choose(&[$($(($word, $name::$variant)),+),*])
            }
        }
    };
}

choice!(ClusterState { New: "new", Existing: "existing" });
choice!(CompactionMode { Periodic: "periodic", Revision: "revision" });
choice!(TlsVersion { Tls12: "TLS1.2", Tls13: "TLS1.3" });
choice!(LogStyle { Text: "console" | "text", Json: "json" });
// `debug` maps to `Info`. Synod's own debug level logs every protocol message, which is far more
// than etcd's users expect.
choice!(LogLevel { Info: "debug" | "info", Warn: "warn", Error: "error" | "panic" | "fatal" });

/// A list of cipher suites, by their names in Go.
#[derive(Clone, Debug, Default)]
pub struct CipherSuites(pub Vec<String>);

impl FlagType for CipherSuites {
    const NAME: &'static str = Vec::<String>::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        match items(given.text).find(|name| !ExternalCertificates::is_cipher_suite(name)) {
            Some(unknown) => Err(given.bad(format!("unknown cipher suite {:?}", excerpt(unknown)))),
            None => FlagType::parse(given).map(CipherSuites),
        }
    }
}

/// How much history automatic compaction retains.
#[derive(Clone, Copy, Debug, Default)]
pub enum Retention {
    /// All of it.
    #[default]
    All,
    /// A number of hours or revisions, depending on `--auto-compaction-mode`.
    Count(u64),
    /// The changes of this long.
    Time(Duration),
}

impl FlagType for Retention {
    const NAME: &'static str = "number or duration";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        // As in etcd, zero in any unit disables compaction.
        if given.text.starts_with('0') && !given.text.contains(|digit| ('1'..='9').contains(&digit)) {
            return Ok(Retention::All);
        }

        match given.text.parse() {
            Ok(count) => Ok(Retention::Count(count)),
            Err(_) => Interval::parse(given).map(|Interval(time)| Retention::Time(time)),
        }
    }
}

/// The kind of authentication tokens (`--auth-token`), with the options that Synod supports.
#[derive(Clone, Debug, Default)]
pub enum AuthToken {
    /// A token expires when it has been unused for some time.
    #[default]
    Simple,
    /// A token expires a fixed time after the login.
    Jwt {
        /// The option `priv-key`.
        key_file: Option<String>,
        /// Whether the option `pub-key` is set.
        has_public_key: bool,
        /// The option `ttl`.
        ttl: Option<Duration>,
    },
}

impl FlagType for AuthToken {
    const NAME: &'static str = Vec::<String>::NAME;

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        let option = |prefix: &str| {
            items(given.text).find_map(|option| option.strip_prefix(prefix)).filter(|value| !value.is_empty())
        };
        match items(given.text).next() {
            Some("simple") => Ok(AuthToken::Simple),
            Some("jwt") => Ok(AuthToken::Jwt {
                key_file: option("priv-key=").map(Into::into),
                has_public_key: option("pub-key=").is_some(),
                ttl: option("ttl=").map(duration).transpose().map_err(|why| given.bad(why))?,
            }),
            Some(_) | None => Err(given.is_not("not `simple` or `jwt,...`")),
        }
    }
}

/// The settings of `--log-rotation-config-json`: when log files are rotated, and which old files
/// are kept.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The size at which a file is rotated, in MiB. 0 selects the default.
    pub(super) maxsize: u64,
    /// The maximum age of a rotated file, in days. 0 means no limit.
    pub(super) maxage: u32,
    /// The maximum number of rotated files. 0 means no limit.
    pub(super) maxbackups: usize,
    pub(super) compress: bool,
}

impl FlagType for Rotation {
    const NAME: &'static str = "JSON";

    fn parse(given: Given<'_>) -> Result<Self, BadValue> {
        serde_json::from_str(&given.text.to_lowercase()).map_err(|error| given.bad(error.to_string()))
    }
}
