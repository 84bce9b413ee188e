//! In etcd mode, each `SYNOD_` variable has an effect, or the log names it.

use std::time::Duration;

use synod_tests::says;
use tokio::time::sleep;

use super::etcds::{found, hosts};
use crate::for_seeds;

#[test]
fn variables_configure_scrubs_and_only_those_without_effect_are_named() {
    for_seeds(async || {
        let all = hosts::<1>();
        let [member] = &all;
        member.tuning.set(&[
            ("SYNOD_SCRUB_INTERVAL_S", "1"),
            ("SYNOD_SCRUB_BYTES_PER_S", "65536"),
            ("SYNOD_AUDIT_LOG", "false"),
            ("SYNOD_INSECURE", "true"),
            ("SYNOD_LOG", "info"),
            ("SYNOD_LOG_FORMAT", "text"),
            ("SYNOD_HEAL_AFTER", "1h"),
            ("SYNOD_DATA_DIR", "a-secret"),
            ("SYNOD_SCRUB_INTERVAL", "a-secret"),
        ]);
        found(&all, "--heal-after off").await;
        sleep(Duration::from_secs(10)).await;

        let log = member.log();
        says(&log, &[r#"["SYNOD_DATA_DIR", "SYNOD_SCRUB_INTERVAL", "SYNOD_HEAL_AFTER"]"#]);
        assert!(!log.contains("a-secret"), "a value is logged");
        assert!(log.matches("scrub completed").count() > 2, "the interval is ignored");
    });
}
