//! Parses and formats recovery targets: revisions, and times in this host's time zone.

use anyhow::bail;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use synod_backup::archive::Moment;
use synod_protocol::Revision;

use crate::exit::Usage;

/// `1234`, `etcd:1235` for the same revision, `2026-12-24 09:30`, or a time with its offset.
pub(crate) fn parse(text: &str) -> Result<Moment, String> {
    let text = text.trim();
    if let Ok(revision) = text.parse() {
        return Ok(Moment::Revision(Revision(revision)));
    }
    if let Some(number) = text.to_lowercase().strip_prefix("etcd:") {
        let own = number.trim().parse::<u64>().ok().and_then(|etcds| etcds.checked_sub(1));
        return Ok(Moment::Revision(Revision(
            own.ok_or("an etcd revision must be a positive integer, as in etcd:7")?,
        )));
    }
    let text = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-");
    let time = text.parse::<Timestamp>().or_else(|_| {
        let local = text.parse::<DateTime>().or(Err(
            "expected a revision, an etcd revision such as etcd:7, or a time such as '2026-12-24 \
                 09:30' or 2026-12-24T08:30:15Z",
        ))?;
        TimeZone::system()
            .to_ambiguous_timestamp(local)
            .unambiguous()
            .or(Err("this local time is ambiguous or doesn't exist, because the clocks were changed; add a \
                 UTC offset such as +01:00"))
    })?;
    Ok(Moment::Time(u64::try_from(time.as_microsecond()).unwrap_or(0)))
}

/// The revision at which a running cluster is read.
pub(crate) fn revision(moment: Option<Moment>) -> anyhow::Result<Option<Revision>> {
    match moment {
        None | Some(Moment::Latest) => Ok(None),
        Some(Moment::Revision(revision)) => Ok(Some(revision)),
        Some(Moment::Time(_)) => bail!(Usage(
            "only an archive can be read at a point in time\n\
             hint: add --backup DIR, or give a revision from `synod log KEY`"
                .into()
        )),
    }
}

/// Formats a time as [`parse`] reads it. Returns `None` if the time is unknown.
pub(crate) fn show(time_us: u64) -> Option<String> {
    let time = Timestamp::from_microsecond(i64::try_from(time_us).ok().filter(|us| *us > 0)?).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%.6f%:z").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them_and_as_they_are_shown() {
        let time_us = 1_798_104_600_000_000;
        for text in ["2026-12-24T09:30Z", " 2026-12-24 09:30:00 UTC\r\n", "2026-12-24 10:30:00 +0100"] {
            assert_eq!(parse(text), Ok(Moment::Time(time_us)), "{text}");
        }
        assert_eq!(parse(&show(time_us + 1).unwrap()), Ok(Moment::Time(time_us + 1)));
        assert_eq!(parse("2026-12-24").unwrap(), parse("2026-12-24 00:00").unwrap());
        for text in ["", "-1", "yesterday", "09:30", "2026-02-30 09:30", "24.12.2026"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
